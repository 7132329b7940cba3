//! The names of capabilities.

use dvs_container::options::DEFAULT_CAPABILITIES;

/// The capabilities in the order of their numbers (capabilities(7)).
const CAPABILITIES: &str = "CHOWN DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID KILL SETGID SETUID SETPCAP \
    LINUX_IMMUTABLE NET_BIND_SERVICE NET_BROADCAST NET_ADMIN NET_RAW IPC_LOCK IPC_OWNER SYS_MODULE SYS_RAWIO \
    SYS_CHROOT SYS_PTRACE SYS_PACCT SYS_ADMIN SYS_BOOT SYS_NICE SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG MKNOD LEASE \
    AUDIT_WRITE AUDIT_CONTROL SETFCAP MAC_OVERRIDE MAC_ADMIN SYSLOG WAKE_ALARM BLOCK_SUSPEND AUDIT_READ PERFMON BPF \
    CHECKPOINT_RESTORE";

/// The names of the capabilities in a mask.
pub fn capability_names(mask: u64) -> impl Iterator<Item = &'static str> {
    CAPABILITIES
        .split(' ')
        .enumerate()
        .filter(move |(bit, _)| mask >> bit & 1 == 1)
        .map(|(_, name)| name)
}

/// Parses a name or `ALL`, as a mask.
pub fn capability(word: &str) -> Result<u64, String> {
    let upper = word.to_ascii_uppercase();
    match capability_names(u64::MAX)
        .position(|name| name == upper.strip_prefix("CAP_").unwrap_or(&upper))
    {
        Some(bit) => Ok(1 << bit),
        None if upper == "ALL" => Ok(u64::MAX),
        None => Err("give ALL or a name from capabilities(7), such as CHOWN".into()),
    }
}

/// Parses one of the capabilities that containers have by default.
pub fn default_capability(word: &str) -> Result<u64, String> {
    Some(capability(word)?).filter(|mask| mask & !DEFAULT_CAPABILITIES == 0).ok_or_else(|| {
        let names: Vec<_> = capability_names(DEFAULT_CAPABILITIES).collect();
        format!("a container gets no privilege beyond {}", names.join(", "))
    })
}
