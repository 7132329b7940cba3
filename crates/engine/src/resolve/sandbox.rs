//! The flags for mounts, host names and capabilities, and their translation to [`Settings`].

use crate::arguments::mounts::{self, Mount};
use crate::arguments::quantities;
use crate::failure::{Failure, print_warning};
use dvs_api::protocol::{MAX_SHARES, ShareOption};
use dvs_api::settings::{Settings, Tmpfs};
use dvs_container::options::DEFAULT_CAPABILITIES;
use std::collections::BTreeMap;
use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};

/// The capabilities in the order of their numbers (capabilities(7)).
const CAPABILITIES: &str = "CHOWN DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID KILL SETGID SETUID SETPCAP \
    LINUX_IMMUTABLE NET_BIND_SERVICE NET_BROADCAST NET_ADMIN NET_RAW IPC_LOCK IPC_OWNER SYS_MODULE SYS_RAWIO \
    SYS_CHROOT SYS_PTRACE SYS_PACCT SYS_ADMIN SYS_BOOT SYS_NICE SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG MKNOD LEASE \
    AUDIT_WRITE AUDIT_CONTROL SETFCAP MAC_OVERRIDE MAC_ADMIN SYSLOG WAKE_ALARM BLOCK_SUSPEND AUDIT_READ PERFMON BPF \
    CHECKPOINT_RESTORE";

/// Part of the arguments of `dvs run`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct SandboxArguments {
    /// The long form of -v and --tmpfs: type=bind|volume|tmpfs,source=SOURCE,target=PATH[,readonly].
    #[arg(long, value_name = "KEY=VALUE,...", value_parser = mounts::long)]
    pub(crate) mount: Vec<Mount>,
    /// Mount a file system in memory, separate on each node. Options: exec, ro, size=, mode=, uid=, gid=.
    #[arg(long, value_name = "PATH[:OPTION,...]", value_parser = mounts::tmpfs)]
    tmpfs: Vec<Tmpfs>,
    /// Size of /dev/shm in a container of one node [default: half of the host's memory].
    #[arg(long, value_name = "SIZE", value_parser = |word: &str| quantities::size(word).ok_or("give a size such as 64m"))]
    shm_size: Option<u64>,
    /// Make the root file system read-only. Shared folders, volumes and tmpfs mounts stay writable.
    #[arg(long)]
    read_only: bool,
    /// Serve all mounts through the file server, also where a bind mount would be faster, and share no image pages.
    #[arg(long)]
    file_server: bool,
    /// With -d on one node: bind-mount writable named volumes, for native speed. Backups then pause the container.
    #[arg(long, conflicts_with = "file_server")]
    bind_volumes: bool,
    /// Add a line to /etc/hosts. The address host-gateway means this host.
    #[arg(long, value_name = "NAME:IP")]
    add_host: Vec<String>,
    /// Drop a capability, or ALL.
    #[arg(long, value_name = "CAPABILITY", value_delimiter = ',', value_parser = capability)]
    cap_drop: Vec<u64>,
    /// Keep one of the default capabilities in spite of --cap-drop.
    #[arg(long, value_name = "CAPABILITY", value_delimiter = ',', value_parser = default_capability)]
    cap_add: Vec<u64>,
}

impl SandboxArguments {
    /// The tmpfs mounts by path; of two at one path the later one counts.
    pub(super) fn all_tmpfs(&self) -> BTreeMap<&Path, &Tmpfs> {
        let long = self
            .mount
            .iter()
            .filter_map(|it| if let Mount::Tmpfs(tmpfs) = it { Some(tmpfs) } else { None });
        self.tmpfs.iter().chain(long).map(|tmpfs| (tmpfs.path.as_path(), tmpfs)).collect()
    }

    /// Fills in the settings of a container with these shares. The host view must be set already.
    pub(super) fn apply(
        &self,
        settings: &mut Settings,
        shares: &[ShareOption],
    ) -> Result<(), Failure> {
        let view = &settings.host_view;
        let implicit = view.toolchains.iter().chain(&view.programs).chain(&view.repositories);
        let shared: Vec<&PathBuf> =
            shares.iter().map(|share| &share.path).chain(implicit).collect();
        for (path, tmpfs) in self.all_tmpfs() {
            let below = shared.iter().filter(|it| it.starts_with(path) && **it != path);
            let outermost = below
                .clone()
                .filter(|it| !below.clone().any(|outer| outer != *it && it.starts_with(outer)));
            let mut tmpfs = tmpfs.clone();
            tmpfs.shares =
                outermost.map(|it| it.as_os_str().as_encoded_bytes().to_vec().into()).collect();
            settings.sandbox.tmpfs.push(tmpfs);
        }
        if settings.sandbox.tmpfs.len() > MAX_SHARES {
            return Err(Failure::new(format!(
                "more than {MAX_SHARES} tmpfs mounts; mount their parent"
            )));
        }
        let union = |masks: &[u64]| masks.iter().fold(0, |all, mask| all | mask);
        settings.sandbox.dropped_capabilities =
            union(&self.cap_drop) & !union(&self.cap_add) & DEFAULT_CAPABILITIES;
        settings.sandbox.shm_size = self.shm_size.filter(|size| *size > 0);
        settings.read_only = self.read_only;
        settings.file_server = self.file_server;
        settings.bind_volumes = self.bind_volumes;
        for word in &self.add_host {
            settings.extra_hosts.extend(host_entries(word)?);
        }
        Ok(())
    }
}

/// The names of the capabilities in a mask.
pub(crate) fn capability_names(mask: u64) -> impl Iterator<Item = &'static str> {
    CAPABILITIES
        .split(' ')
        .enumerate()
        .filter(move |(bit, _)| mask >> bit & 1 == 1)
        .map(|(_, name)| name)
}

fn capability(word: &str) -> Result<u64, String> {
    let upper = word.to_ascii_uppercase();
    match capability_names(u64::MAX)
        .position(|name| name == upper.strip_prefix("CAP_").unwrap_or(&upper))
    {
        Some(bit) => Ok(1 << bit),
        None if upper == "ALL" => Ok(u64::MAX),
        None => Err("give ALL or a name from capabilities(7), such as CHOWN".into()),
    }
}

fn default_capability(word: &str) -> Result<u64, String> {
    Some(capability(word)?).filter(|mask| mask & !DEFAULT_CAPABILITIES == 0).ok_or_else(|| {
        let names: Vec<_> = capability_names(DEFAULT_CAPABILITIES).collect();
        format!("a container gets no privilege beyond {}", names.join(", "))
    })
}

/// Parses `NAME:IP[,IP...]` or `NAME=IP[,IP...]`.
fn host_entries(word: &str) -> Result<Vec<(String, IpAddr)>, Failure> {
    let invalid =
        || Failure::new(format!("--add-host {word}: write NAME:IP, such as db:192.0.2.7"));
    let is_name = |name: &str| {
        !name.is_empty() && name.chars().all(|it| it.is_alphanumeric() || "._- ".contains(it))
    };
    let (name, addresses) =
        word.split_once(['=', ':']).filter(|(name, _)| is_name(name)).ok_or_else(invalid)?;
    let mut entries = Vec::new();
    for address in addresses.split(',').map(|it| it.trim_matches([' ', '[', ']'])) {
        match (address == "host-gateway").then(host_address) {
            None => entries.push((name.to_owned(), address.parse().map_err(|_| invalid())?)),
            Some(Ok(address)) => entries.push((name.to_owned(), address)),
            Some(Err(_)) => print_warning(&format!(
                "--add-host {word} is skipped: this host has no default route; give its address"
            )),
        }
    }
    Ok(entries)
}

/// The source address of the default route. Connecting a UDP socket sends nothing.
fn host_address() -> std::io::Result<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.connect("203.0.113.1:9")?;
    Ok(socket.local_addr()?.ip())
}
