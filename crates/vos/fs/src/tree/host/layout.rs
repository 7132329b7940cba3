//! Building a tree from its configuration: layers, hidden places, generated files, shared folders.

use super::checksums::Checksums;
use super::kept;
use super::nodes::{Key, Lower, New, Side, Table};
use super::places::Places;
use super::recover::Recovered;
use super::regions::Regions;
use super::succession::Succession;
use super::{HostTree, Layers, Region, Upper, write};
use crate::config::{ConfigError, Image, LayoutOptions, MAX_LAYERS, Share, ShareMode, TreeConfig};
use crate::messages::{Credentials, InodeId, ROOT, Time};
use crate::tree::{Caller, Life, Make, Tree};
use dvs_sys::error::SysError;
use dvs_sys::hostfile;
use dvs_sys::inet::LOCAL_DOMAIN;
use std::collections::{HashMap, HashSet};
use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, RwLock};

/// Places of the host's root that begin empty, with their modes; where the host has none, one is made.
pub(super) const PRIVATE_PLACES: [(&str, u32); 12] = [
    ("/home", 0o755),
    ("/root", 0o700),
    ("/tmp", 0o1777),
    ("/var/tmp", 0o1777),
    ("/run", 0o755),
    ("/run/lock", 0o1777),
    ("/mnt", 0o755),
    ("/media", 0o755),
    ("/srv", 0o755),
    ("/boot", 0o755),
    ("/proc", 0o555),
    ("/sys", 0o555),
];

/// Places that every tree has, whatever its image.
const NEEDED_PLACES: [(&str, u32); 6] = [
    ("/proc", 0o555),
    ("/sys", 0o555),
    ("/dev", 0o755),
    ("/dev/shm", 0o1777),
    ("/etc", 0o755),
    ("/tmp", 0o1777),
];

/// Names of the host's root that do not exist in a DC.
const ABSENT: [&str; 1] = ["/lost+found"];

/// The container's `/etc/sudoers`. Versions of sudo before 1.9.1 know only this spelling of `@includedir`.
const SUDOERS: &[u8] = b"root ALL=(ALL:ALL) ALL\n#includedir /etc/sudoers.d\n";

/// Directories on the way to what is shared.
const DIRECTORY: u32 = libc::S_IFDIR | 0o755;

/// The layout acts as the DC's root.
pub(super) const ROOT_CALLER: Caller = Caller {
    credentials: Credentials { uid: 0, gid: 0, pid: 0, umask: 0 },
    now: Time { seconds: 0, nanoseconds: 0 },
    number: None,
};

fn folder(what: &'static str, path: &Path) -> Result<OwnedFd, ConfigError> {
    named(what, path, hostfile::open_folder)
}

/// A folder that is shown, which a guest may reach through a share.
fn shown(what: &'static str, path: &Path) -> Result<OwnedFd, ConfigError> {
    named(what, path, |name| hostfile::open_without_links(name, libc::O_DIRECTORY))
}

fn named<T>(
    what: &'static str,
    path: &Path,
    open: impl FnOnce(&CStr) -> Result<T, SysError>,
) -> Result<T, ConfigError> {
    let failed = |error| ConfigError::Folder { what, path: path.to_owned(), error };
    let name = CString::new(path.as_os_str().as_bytes())
        .map_err(|_| failed(std::io::Error::from_raw_os_error(libc::EINVAL)))?;
    open(&name).map_err(|error| match error.errno {
        libc::ELOOP => ConfigError::Link { what, path: path.to_owned() },
        _ => failed(error.into()),
    })
}

/// What is to be shared: its descriptor, and whether it is a directory or a regular file (`S_IFMT`).
fn shared(path: &Path) -> Result<(Arc<OwnedFd>, u32), ConfigError> {
    named("shared folder", path, |name| {
        let fd = hostfile::open_without_links(name, 0)?;
        let kind = hostfile::status(fd.as_fd())?.mode & libc::S_IFMT;
        match kind {
            libc::S_IFDIR | libc::S_IFREG => Ok((Arc::new(fd), kind)),
            _ => Err(SysError { call: "open", errno: libc::ENOTDIR }),
        }
    })
}

/// Makes a folder; `again`: it may be there. Whether it was.
fn make_folder(parent: BorrowedFd<'_>, name: &CStr, again: bool) -> Result<bool, std::io::Error> {
    match hostfile::make_directory_at(parent, name, 0o700) {
        Err(error) if !again || error.errno != libc::EEXIST => Err(error.into()),
        made => Ok(made.is_err()),
    }
}

/// The names of an absolute path.
pub(super) fn components(path: &Path) -> Result<Vec<&[u8]>, ConfigError> {
    let wrong = || ConfigError::Path { path: path.to_owned() };
    let mut parts = path.components();
    if parts.next() != Some(Component::RootDir) {
        return Err(wrong());
    }
    parts
        .map(|part| match part {
            Component::Normal(name) => Ok(name.as_bytes()),
            _ => Err(wrong()),
        })
        .collect()
}

/// The last name of a path of the layout, and those above it.
fn split(path: &str) -> (&[u8], Vec<&[u8]>) {
    let mut names: Vec<&[u8]> = trimmed(path).split(|byte| *byte == b'/').collect();
    (names.pop().unwrap_or_default(), names)
}

/// A path of the layout as the places have it.
fn trimmed(path: &str) -> &[u8] {
    path.trim_start_matches('/').as_bytes()
}

fn identity(what: &'static str, path: &Path) -> Result<(u64, u64), ConfigError> {
    let fd = folder(what, path)?;
    let status = hostfile::status(fd.as_fd()).map_err(|error| ConfigError::Folder {
        what,
        path: path.to_owned(),
        error: error.into(),
    })?;
    Ok((status.device, status.inode))
}

/// How a tree comes to its upper layers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    /// They are empty.
    Begins,
    /// An earlier server has kept them, and says all on the files themselves.
    Reads,
    /// The server has died just now, and its journal says all.
    Continues,
}

impl HostTree {
    /// Builds a tree.
    ///
    /// # Errors
    /// A folder that cannot be used, or a share that has no place.
    pub fn open(config: &TreeConfig) -> Result<Self, ConfigError> {
        Self::open_with(config, &LayoutOptions::default(), None)
    }

    pub(crate) fn open_with(
        config: &TreeConfig,
        options: &LayoutOptions,
        succession: Option<Succession>,
    ) -> Result<Self, ConfigError> {
        Self::build(config, options, false, succession)
    }

    /// Builds a tree that outlives its server, or goes on with that of a server that has died.
    ///
    /// # Errors
    /// As [`HostTree::open`].
    pub fn open_lasting(config: &TreeConfig, succession: Succession) -> Result<Self, ConfigError> {
        Self::open_with(config, &LayoutOptions::default(), Some(succession))
    }

    /// Looks at a kept upper layer, which a server may be using, without changing it.
    ///
    /// # Errors
    /// A folder that cannot be used, or that no server has left.
    pub fn check(config: &TreeConfig) -> Result<Recovered, ConfigError> {
        let tree = Self::build(
            &TreeConfig { kept: true, ..config.clone() },
            &LayoutOptions::default(),
            true,
            None,
        )?;
        let mut found = Recovered::default();
        for region in (0..tree.regions.len()).filter(|region| tree.keeps_marks(*region)) {
            let checked = tree.check_region(region, &mut found);
            checked.map_err(|errno| {
                kept::failed(&config.upper, std::io::Error::from_raw_os_error(errno))
            })?;
        }
        Ok(found)
    }

    fn build(
        config: &TreeConfig,
        options: &LayoutOptions,
        only_look: bool,
        succession: Option<Succession>,
    ) -> Result<Self, ConfigError> {
        let state = |error: std::io::Error| ConfigError::Folder {
            what: "state folder",
            path: config.upper.clone(),
            error,
        };
        let upper_folder = folder("state folder", &config.upper)?;
        let way = if succession.as_ref().is_some_and(|it| it.predecessor.is_some()) {
            Way::Continues
        } else if config.kept && kept::begin(config, upper_folder.as_fd(), only_look)? {
            Way::Reads
        } else {
            Way::Begins
        };
        let again = way != Way::Begins;
        let failed = |errno| state(std::io::Error::from_raw_os_error(errno));
        if !again {
            super::acls::end_inheritance(upper_folder.as_fd()).map_err(failed)?;
        }
        for name in [c"root", c"work"] {
            make_folder(upper_folder.as_fd(), name, again).map_err(&state)?;
        }
        let image_path = match &config.image {
            Image::Host => PathBuf::from("/"),
            Image::Directory(path) => path.clone(),
        };
        let mut hidden = HashSet::from([identity("state folder", &config.upper)?]);
        for path in &config.hidden {
            hidden.insert(identity("hidden folder", path)?);
        }
        let image = Arc::new(shown("image", &image_path)?);
        if config.layers.len() > MAX_LAYERS {
            return Err(ConfigError::Layers(config.layers.len()));
        }
        let over: Result<_, _> = config.layers.iter().map(|path| shown("layer", path)).collect();
        let lower = Some(Layers::new(image, config.image == Image::Host, over?));
        let work = hostfile::path_at(upper_folder.as_fd(), c"work")
            .map_err(|error| state(error.into()))?;
        let work = Arc::new(work);
        let checksums = config.kept.then(|| Checksums::open(&config.upper).map(Arc::new));
        let mut tree = HostTree {
            regions: Regions::new(),
            mirrors: options.mirrors.clone(),
            ids: config.ids,
            hidden,
            unmovable: RwLock::default(),
            places: Places::new(Arc::clone(&work)),
            work,
            next_work: AtomicU64::new(0),
            kept: config.kept,
            damaged: RwLock::default(),
            checksums: checksums.transpose().map_err(&state)?,
            damage_met: AtomicU64::new(0),
            digests: super::digests::RecentDigests::default(),
            change_times: std::sync::OnceLock::new(),
            reading_mark: Mutex::default(),
            table: Mutex::new(Table::new(config.image == Image::Host)),
            masks: RwLock::default(),
            partners: RwLock::default(),
            parted: RwLock::default(),
            overrides: RwLock::default(),
            stored_owners: options.stored_owners && config.ids != crate::IdMap::Identity,
            mounts: RwLock::default(),
            room: Mutex::default(),
            watches: super::watch::Watches::default(),
            upgrades_seen: 0.into(),
            host_locks: Mutex::default(),
            news: super::news::News::default(),
            files: RwLock::new(HashMap::new()),
            next_file: AtomicU64::new(0),
            read_only_except: std::sync::OnceLock::new(),
            hidden_lookups: Mutex::default(),
            heritage: None,
            directory_locks: super::Stripes::default(),
            object_locks: super::Stripes::default(),
        };
        let nameless = succession.and_then(|succession| tree.set_succession(succession));
        let root = hostfile::path_at(upper_folder.as_fd(), c"root")
            .map_err(|error| state(error.into()))?;
        let region = Region {
            lower,
            writable: true,
            upper: Upper::Private,
            root: ROOT,
            lower_life: Life::Image,
            upper_life: Life::Private,
            mirror: options.mirrors.of(&config.upper.join("root")),
            tap: None,
        };
        // A tree that exists has shown it. Its caller would take a failure for a reason to begin another one.
        if config.kept && !again {
            kept::check_support(&config.upper.join("work"))?;
        }
        let (region, root) = ((region, libc::S_IFDIR), Some(Arc::new(root)));
        tree.add_region(region, root, Some(ROOT.number), None, again).map_err(failed)?;
        if again && !only_look {
            super::recover::empty(tree.work.as_fd()).map_err(failed)?;
        }
        if way == Way::Continues {
            tree.recall_union();
        } else {
            tree.furnish(config, options, again).map_err(failed)?;
        }
        tree.add_shares(config, options, way)?;
        tree.apply_options(options, way);
        if let Some(files) = nameless {
            tree.recall_objects(files);
        }
        tree.note_places();
        tree.write_down();
        if config.kept && !again {
            kept::finish(config)?;
        }
        Ok(tree)
    }

    /// Adds the shared folders of a configuration.
    pub(super) fn add_shares(
        &self,
        config: &TreeConfig,
        options: &LayoutOptions,
        way: Way,
    ) -> Result<(), ConfigError> {
        let upper_folder = folder("state folder", &config.upper)?;
        write(&self.unmovable).extend(super::unmovable::of(config));
        let mut shares: Vec<&Share> = config.shares.iter().collect();
        // Outer ones first: an inner one's place is made in the outer one.
        shares.sort_by_key(|share| share.path.components().count());
        for (number, share) in shares.into_iter().enumerate() {
            self.add_share(share, options, number, &upper_folder, way)?;
        }
        Ok(())
    }

    /// Adds a region whose root, a directory or a file (`kind`), covers a place or is the tree's.
    fn add_region(
        &self,
        (region, kind): (Region, u32),
        upper: Option<Arc<OwnedFd>>,
        number: Option<u64>,
        place: Option<(u64, Vec<u8>)>,
        again: bool,
    ) -> Result<(), i32> {
        let index = self.regions.len();
        let status = |fd: &OwnedFd| hostfile::status(fd.as_fd()).map_err(|error| error.errno);
        let upper = match upper {
            Some(fd) => Some((Key::from(&status(&fd)?), fd)),
            None => None,
        };
        let mut original = None;
        let lower = match &region.lower {
            Some(layer) => {
                let found = status(&layer.fd)?;
                original = Some((Arc::clone(&layer.fd), found));
                let path = Arc::new(c".".to_owned());
                let lower = Lower { path, key: Key::from(&found), empty: false };
                Some((lower, Some(Arc::clone(&layer.fd))))
            }
            None => None,
        };
        let upper_key = upper.as_ref().map(|(key, fd)| (*key, Arc::clone(fd)));
        let new = New { region: index, kind, place, upper, lower };
        let root = self.table().add_root(number, new)?;
        self.regions.push(Region { root: InodeId { number: root, generation: 0 }, ..region })?;
        // The upper root looks like the folder that it stands for.
        if let (Some((key, fd)), Some((from, status))) = (upper_key, original.filter(|_| !again)) {
            self.copy_acls(from.as_fd(), fd.as_fd())?;
            self.set_copied_attributes(fd.as_fd(), key, (from.as_fd(), &status))?;
        }
        Ok(())
    }

    /// Private places, and the files that tell a DC its name. `again`: what is hidden is so already.
    fn furnish(
        &self,
        config: &TreeConfig,
        options: &LayoutOptions,
        again: bool,
    ) -> Result<(), i32> {
        // By the image alone, before any name is looked up: the mark of a directory that was renamed can say that it is
        // merged with any of them.
        let image = self.regions[0].lower.as_ref().ok_or(libc::EINVAL)?;
        let needs = |path: &[u8], mode| {
            let name = CString::new(path).unwrap_or_default();
            let is_there = match self.places.covered(path) {
                Some(_) => self.places.at(path).is_some(),
                None if image.is_stack() => matches!(self.below_at(0, path), Ok(Some(_))),
                None => hostfile::status_at(image.fd.as_fd(), &name).is_ok(),
            };
            if !is_there {
                self.places.put_directory(path, mode);
            }
        };
        self.places.put_directory(b"dev", 0o755);
        if config.image == Image::Host {
            for (path, mode) in PRIVATE_PLACES {
                split(path).1.into_iter().for_each(|above| needs(above, 0o755));
                self.places.put_directory(trimmed(path), mode);
            }
            if let Ok(users) = std::fs::read("/etc/passwd") {
                self.places.put_file(b"etc/shadow", 0o600, &without_passwords(&users));
            }
            // The host's is a secret, too; without any, sudo refuses even root.
            if Path::new("/etc/sudoers").exists() {
                self.places.put_file(b"etc/sudoers", 0o440, SUDOERS);
                self.places.put_directory(b"etc/sudoers.d", 0o755);
            }
            for path in ABSENT.iter().filter(|_| !again) {
                self.hide(path)?;
            }
        }
        for (path, mode) in NEEDED_PLACES {
            needs(trimmed(path), mode);
        }
        self.put_names(config, options);
        if !config.kept {
            // Known from now on, so that a tree that is made ahead notices when the host changes what was taken from there.
            self.lookup(ROOT, b"etc")?;
        }
        Ok(())
    }

    /// The files that tell a DC its name, and who knows others'.
    pub(super) fn put_names(&self, config: &TreeConfig, options: &LayoutOptions) {
        let name = &config.hostname;
        let mut hosts = format!(
            "127.0.0.1\tlocalhost\n127.0.1.1\t{name}\n::1\tlocalhost ip6-localhost ip6-loopback\n"
        );
        hosts.extend(options.hosts.iter().map(|(name, address)| format!("{address}\t{name}\n")));
        self.places.put_file(b"etc/hostname", 0o644, format!("{name}\n").as_bytes());
        self.places.put_file(b"etc/hosts", 0o644, hosts.as_bytes());
        // Often a link into /run, which is private here: its content is what counts.
        let resolver = std::fs::read("/etc/resolv.conf").ok();
        if let Some(resolver) = resolver.or(config.name_server.map(|_| Vec::new())) {
            let resolver = match config.name_server {
                Some(address) => with_name_server(&resolver, address),
                None => resolver,
            };
            self.places.put_file(b"etc/resolv.conf", 0o644, &resolver);
        }
    }

    /// Goes down a path. Directories that are missing become places, or are made where there is nothing
    /// below in which they could be.
    pub(super) fn walk(&self, names: &[&[u8]]) -> Result<InodeId, i32> {
        let mut directory = ROOT;
        for name in names {
            let mut found = self.lookup(directory, name)?.found;
            if found.is_none() && self.make_place(&self.record(directory)?, name, DIRECTORY) {
                found = self.lookup(directory, name)?.found;
            }
            directory = match found {
                Some(found) if found.attributes.mode & libc::S_IFMT == libc::S_IFDIR => {
                    found.attributes.inode
                }
                Some(_) => return Err(libc::ENOTDIR),
                None => self.make_directory(&ROOT_CALLER, directory, name, 0o755)?,
            };
        }
        Ok(directory)
    }

    /// A file by a name of a directory, for another one to cover; made if there is nothing.
    fn place_for_file(&self, directory: InodeId, name: &[u8]) -> Result<InodeId, i32> {
        let mut found = self.lookup(directory, name)?.found;
        if found.is_none() && self.make_place(&self.record(directory)?, name, libc::S_IFREG | 0o644)
        {
            found = self.lookup(directory, name)?.found;
        }
        let found = match found {
            Some(found) => found,
            None => {
                let file = Make::Node(libc::S_IFREG | 0o644, 0);
                self.make(&ROOT_CALLER, directory, name, file)?
            }
        };
        match found.attributes.mode & libc::S_IFMT {
            libc::S_IFDIR => Err(libc::EISDIR),
            _ => Ok(found.attributes.inode),
        }
    }

    /// Hides what the image has at a path.
    fn hide(&self, path: &str) -> Result<(), i32> {
        let (name, above) = split(path);
        let directory = self.walk(&above)?;
        let mut record = self.record(directory)?;
        if self.keeps_marks(record.region)
            && record.lower.as_ref().is_some_and(|lower| !lower.empty)
        {
            record = self.copy_up(directory, None)?;
            let fd = self.descriptor_of(record.number, Side::Upper)?;
            let name = CString::new(name).map_err(|_| libc::EINVAL)?;
            match hostfile::make_whiteout_at(fd.as_fd(), &name) {
                Err(error) if error.errno != libc::EEXIST => return Err(error.errno),
                _ => {}
            }
        }
        self.mask(&record, name);
        Ok(())
    }

    fn add_share(
        &self,
        share: &Share,
        options: &LayoutOptions,
        number: usize,
        upper_folder: &OwnedFd,
        way: Way,
    ) -> Result<(), ConfigError> {
        let mut again = way != Way::Begins;
        let place = |errno: i32| no_place(share, errno);
        components(&share.host)?;
        components(&share.path)?;
        let path = self.follow_image_links(&share.path);
        let names = components(&path)?;
        let Some((last, above)) = names.split_last() else { return Err(place(libc::EBUSY)) };
        let (host, kind) = shared(&share.host)?;
        let directory = self.walk(above).map_err(place)?;
        // The place itself must be there, for its directory's listing.
        let at = match kind {
            libc::S_IFDIR => self.walk(&names),
            _ => self.place_for_file(directory, last),
        };
        let at = at.map_err(place)?;
        if way != Way::Continues
            && options.volumes.contains(&share.path)
            && let Err(errno) = self.initialize_volume(host.as_fd(), at)
        {
            log::debug!("the owner of {} stays: errno {errno}", share.host.display());
        }
        if let Some(mirror) = options.mirrors.of(&share.host) {
            let root =
                super::mirror::Mutation::Edited(host.as_fd(), Some(b""), super::Edit::Attributes);
            mirror.lock().map(|_lock| mirror.record(root)).map_err(place)?;
        }
        let writable = share.mode != ShareMode::ReadOnly;
        let (lower, upper, whose) = match share.mode {
            ShareMode::ReadWrite => (None, Some(host), Upper::Host),
            ShareMode::ReadOnly => (Some(host), None, Upper::Host),
            ShareMode::CopyOnWrite if kind != libc::S_IFDIR => return Err(place(libc::ENOTDIR)),
            ShareMode::CopyOnWrite => {
                let name = CString::new(format!("share-{number}")).unwrap_or_default();
                // A clone comes without it.
                again = make_folder(upper_folder.as_fd(), &name, again)
                    .map_err(|error| place(error.raw_os_error().unwrap_or(libc::EIO)))?;
                let upper = hostfile::path_at(upper_folder.as_fd(), &name)
                    .map_err(|error| place(error.errno))?;
                (Some(host), Some(Arc::new(upper)), Upper::Private)
            }
        };
        let region = Region {
            lower: lower.map(|fd| Layers::of_share(fd, options.toolchains.contains(&share.path))),
            writable,
            upper: whose,
            root: at,
            lower_life: Life::Shared,
            upper_life: if whose == Upper::Private { Life::Private } else { Life::Shared },
            mirror: options.mirrors.of(&share.host).filter(|_| share.mode == ShareMode::ReadWrite),
            tap: options.taps.of(&share.host).filter(|_| share.mode == ShareMode::ReadWrite),
        };
        let covered = (directory.number, last.to_vec());
        let region = (region, kind);
        self.add_region(region, upper, None, Some(covered.clone()), again).map_err(place)?;
        write(&self.mounts).insert(covered, self.regions.len() - 1);
        Ok(())
    }
}

fn no_place(share: &Share, errno: i32) -> ConfigError {
    ConfigError::Place {
        host: share.host.clone(),
        path: share.path.clone(),
        error: std::io::Error::from_raw_os_error(errno),
    }
}

/// A `shadow(5)` in which no user of a `passwd(5)` has a password, for the host's is a secret. Without any, `su`, `cron`
/// and `sshd` take all accounts for locked.
fn without_passwords(users: &[u8]) -> Vec<u8> {
    let lines = users.split(|byte| *byte == b'\n').filter(|line| line.contains(&b':'));
    let names = lines.filter_map(|line| line.split(|byte| *byte == b':').next());
    names.flat_map(|name| [name, b":*:::::::\n"].concat()).collect()
}

/// A `resolv.conf` with other name servers in place of its own ones: this address and the next, one to three.
fn with_name_server(resolver: &[u8], address: std::net::Ipv4Addr) -> Vec<u8> {
    let lines = resolver.split(|byte| *byte == b'\n').filter(|line| !line.trim_ascii().is_empty());
    let (servers, others): (Vec<_>, Vec<_>) =
        lines.partition(|line| line.trim_ascii_start().starts_with(b"nameserver"));
    let addresses =
        (address.to_bits()..).map(std::net::Ipv4Addr::from_bits).take(servers.len().clamp(1, 3));
    let mut text: Vec<u8> =
        addresses.flat_map(|it| format!("nameserver {it}\n").into_bytes()).collect();
    for line in others {
        match line.strip_prefix(b"search").or_else(|| line.strip_prefix(b"domain")) {
            Some(domains) => text.extend([b"search ", LOCAL_DOMAIN.as_bytes(), domains].concat()),
            None => text.extend_from_slice(line),
        }
        text.push(b'\n');
    }
    text
}
