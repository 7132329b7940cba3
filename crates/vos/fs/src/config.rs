//! What the tree of a DC is made of.

use std::path::PathBuf;

/// Most layers over an image: with it, as many as Docker allows.
pub const MAX_LAYERS: usize = 127;

/// The tree of a DC.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TreeConfig {
    /// The read-only part below everything.
    pub image: Image,
    /// Read-only folders that are laid over it, the lowest first; [`MAX_LAYERS`] at most.
    pub layers: Vec<PathBuf>,
    /// An existing, empty folder for the writable part, private to the daemon. Removing it is the
    /// caller's task.
    pub upper: PathBuf,
    /// The writable part is to outlive the server: the folder may then be one that an earlier server
    /// with the same configuration has left, however it ended.
    pub kept: bool,
    /// Folders of the host that the DC sees.
    pub shares: Vec<Share>,
    /// Users and groups.
    pub ids: IdMap,
    /// Host folders that are shown empty wherever they appear in the image (the daemon's own state).
    pub hidden: Vec<PathBuf>,
    /// Name of the DC's host, for `/etc/hostname` and `/etc/hosts`.
    pub hostname: String,
    /// What `/etc/resolv.conf` names in place of the host's name servers.
    pub name_server: Option<std::net::Ipv4Addr>,
}

/// Optional additions to a [`TreeConfig`]. All paths are absolute paths in the container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LayoutOptions {
    /// Nothing outside the shares and `/dev/shm` can be changed.
    pub read_only: bool,
    /// More entries for `/etc/hosts`.
    pub hosts: Vec<(String, std::net::IpAddr)>,
    /// Directories to create if they are missing.
    pub directories: Vec<PathBuf>,
    /// Symbolic links to create if their names are free, with their targets.
    pub links: Vec<(PathBuf, PathBuf)>,
    /// Copy-on-write shares in which credential files are hidden.
    pub toolchains: Vec<PathBuf>,
    /// Shares that, while empty, take the owner and mode of the directory that they cover.
    pub volumes: Vec<PathBuf>,
    /// A rootless server uses [stored owners](crate::tree::host::stored) in the image and in shares.
    pub stored_owners: bool,
    /// The receivers of the changes in replicated folders.
    pub mirrors: crate::tree::host::mirror::Mirrors,
    /// What lets backups follow the changes of volumes.
    pub taps: crate::tree::host::mirror::Taps,
    /// The inode numbers that files had in the tree of which this one is a copy.
    pub inode_numbers: Vec<(PathBuf, u64)>,
    /// Their change times there.
    pub change_times: Vec<crate::tree::host::numbers::ChangeTime>,
}

/// The read-only part of a tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Image {
    /// The host's own `/`, with private places and secrets hidden.
    Host,
    /// A folder that holds a root file system, shown as it is.
    Directory(PathBuf),
}

/// A folder of the host inside the DC.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Share {
    /// Folder on the host, absolute.
    pub host: PathBuf,
    /// Where the DC sees it, absolute; missing directories on the way are made.
    pub path: PathBuf,
    /// What the DC may do there.
    pub mode: ShareMode,
}

/// What a DC may do in a shared folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShareMode {
    /// Changes reach the host.
    ReadWrite,
    /// No change.
    ReadOnly,
    /// Changes stay in the DC.
    CopyOnWrite,
}

/// How ids of the host appear in the DC and the other way round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdMap {
    /// The same numbers (the daemon is root).
    Identity,
    /// Only the daemon's own user exists on the host (rootless). The host's root is shown as root, other
    /// owners as nobody: git trusts what is its own. All groups are shown as the daemon's, since a kernel lets nobody
    /// change a file whose ids are not mapped.
    Single {
        /// The daemon's user on the host.
        host_uid: u32,
        /// The daemon's group on the host.
        host_gid: u32,
        /// What that user is in the DC.
        uid: u32,
        /// What that group is in the DC.
        gid: u32,
    },
}

/// Users, and groups, that exist in the DC of a daemon that is root: those below this number.
pub const IDS: u32 = 65_536;

/// Owner of everything that has none in the DC.
pub const NOBODY: u32 = 65534;

impl IdMap {
    /// The map for a daemon that runs as these host ids and shows its user as the DC's root.
    #[must_use]
    pub fn for_daemon(host_uid: u32, host_gid: u32) -> Self {
        if host_uid == 0 {
            IdMap::Identity
        } else {
            IdMap::Single { host_uid, host_gid, uid: 0, gid: 0 }
        }
    }

    /// A host user in the DC.
    #[must_use]
    pub fn uid_shown(&self, host: u32) -> u32 {
        match *self {
            IdMap::Identity => host,
            IdMap::Single { host_uid, uid, .. } if host == host_uid => uid,
            IdMap::Single { .. } if host == 0 => 0,
            IdMap::Single { .. } => NOBODY,
        }
    }

    /// A host group in the DC.
    #[must_use]
    pub fn gid_shown(&self, host: u32) -> u32 {
        match *self {
            IdMap::Identity => host,
            IdMap::Single { gid, .. } => gid,
        }
    }

    /// A user of the DC on the host, if there is one.
    #[must_use]
    pub fn uid_on_host(&self, dc: u32) -> Option<u32> {
        match *self {
            IdMap::Identity => Some(dc),
            IdMap::Single { host_uid, uid, .. } => (dc == uid).then_some(host_uid),
        }
    }

    /// A group of the DC on the host, if there is one.
    #[must_use]
    pub fn gid_on_host(&self, dc: u32) -> Option<u32> {
        match *self {
            IdMap::Identity => Some(dc),
            IdMap::Single { host_gid, gid, .. } => (dc == gid).then_some(host_gid),
        }
    }
}

/// A tree could not be built.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A folder of the configuration cannot be used.
    #[error("{what} {path}: {error}", path = path.display())]
    Folder {
        /// What it was to be: "image", "layer", "shared folder", "state folder".
        what: &'static str,
        /// Its path on the host.
        path: PathBuf,
        /// Why not.
        error: std::io::Error,
    },
    /// A guest may have put it there, to be shown something else at its next start.
    #[error("{what} {path}: a symbolic link has come into its way, and is not followed; put back what was there, or make the container anew", path = path.display())]
    Link {
        /// As in `Folder`.
        what: &'static str,
        /// Its path on the host.
        path: PathBuf,
    },
    /// There are too many layers.
    #[error("{0} layers are more than {MAX_LAYERS}; join some of them")]
    Layers(usize),
    /// A share's place in the DC cannot be made.
    #[error("cannot show {host} at {path} in the container: {error}", host = host.display(), path = path.display())]
    Place {
        /// The shared folder.
        host: PathBuf,
        /// Its place.
        path: PathBuf,
        /// Why not.
        error: std::io::Error,
    },
    /// The file system of a folder cannot keep a tree.
    #[error(
        "the file system of {path} has no user attributes or whiteouts, so it cannot keep a container's files; set DVS_STATE_DIR to a folder on a local disk, or run the container with --rm",
        path = .0.display()
    )]
    CannotKeep(PathBuf),
    /// A kept folder cannot be used.
    #[error("{path}: {reason}", path = path.display())]
    Kept {
        /// The folder.
        path: PathBuf,
        /// Why not, and what to do.
        reason: &'static str,
    },
    /// A path of the configuration is not absolute, or holds `..`.
    #[error("{path} must be an absolute path without '..'", path = path.display())]
    Path {
        /// The path.
        path: PathBuf,
    },
}
