//! What `dvs doctor` looks at beside the kernel's features: limits and rights of this user and machine.
//!
//! Each judgement is pure; what was read comes in.

use crate::doctor::{Line, Verdict};
use dvs_container::cgroup::unit;
use std::path::{Path, PathBuf};

const DELEGATION: &str = "cgroup delegation";

/// Everything here.
pub(crate) fn look(uid: u32, has_cgroups: bool) -> Vec<Line> {
    let read = |path: &str| dvs_sys::text::read(path).unwrap_or_default();
    let present = |name: &str| {
        let folders = std::env::var_os("PATH").unwrap_or_default();
        std::env::split_paths(&folders).any(|folder| folder.join(name).is_file())
    };
    unit::request_scope();
    let own = read("/proc/self/cgroup");
    let number = |path: &str| read(path).trim().parse().unwrap_or(0);
    let is_in_leaf = own.trim_end().ends_with(unit::LEAF);
    vec![
        id_helpers(uid, present("newuidmap") && present("newgidmap")),
        if has_cgroups {
            delegation(uid, &own, is_in_leaf || unit::own().is_some())
        } else {
            let sentence =
                "Limits need a cgroup file system: mount -t cgroup2 none /sys/fs/cgroup."
                    .to_owned();
            Line { name: DELEGATION.to_owned(), verdict: Verdict::Limited, sentence }
        },
        apparmor(dvs_sys::apparmor::obstacle()),
        inotify(
            number("/proc/sys/fs/inotify/max_user_instances"),
            number("/proc/sys/fs/inotify/max_user_watches"),
        ),
        processes(
            limit_of_group(&own, read),
            dvs_sys::process::prlimit(0, libc::RLIMIT_NPROC, None)
                .map_or(u64::MAX, |(soft, _)| soft),
        ),
        ssh(present("ssh")),
        network(dvs_runtime::sandbox::missing_network(), has_tun()),
    ]
}

fn line(name: &str, good: bool, yes: String, no: String) -> Line {
    Line {
        name: name.to_owned(),
        verdict: if good { Verdict::Good } else { Verdict::Limited },
        sentence: if good { yes } else { no },
    }
}

/// A rootless container needs these set-user-id helpers for more than one user.
fn id_helpers(uid: u32, there: bool) -> Line {
    let sentence = match (uid, there) {
        (0, _) => "Root needs no newuidmap.",
        (_, true) => "newuidmap and newgidmap are installed.",
        (_, false) => {
            "newuidmap or newgidmap is missing, so a container has only one user: apt-get install uidmap."
        }
    };
    let verdict = if uid == 0 || there { Verdict::Good } else { Verdict::Limited };
    Line { name: "id helpers".to_owned(), verdict, sentence: sentence.to_owned() }
}

/// Limits need a cgroup that this user may write, and in v2 one without other processes. `own`: `/proc/self/cgroup`.
fn delegation(uid: u32, own: &str, has_unit: bool) -> Line {
    let unhindered = own.lines().any(|line| line == "0::/" || line.contains(":memory:"));
    let user = if uid == 0 { "" } else { " --user" };
    line(
        DELEGATION,
        has_unit || (uid == 0 && unhindered),
        "This user may set limits (--cpus, --memory, --pids).".to_owned(),
        format!(
            "Nodes started from here have no cgroup of their own, so --cpus, --memory and --pids have no effect on them. A login needs the package dbus-user-session; or use systemctl{user} enable --now dvs, or systemd-run{user} --scope -p Delegate=yes dvs ..."
        ),
    )
}

fn apparmor(obstacle: Option<String>) -> Line {
    let (verdict, sentence) = match obstacle {
        Some(obstacle) => (Verdict::Broken, obstacle + "."),
        None => (Verdict::Good, "AppArmor does not restrict user namespaces of dvs.".to_owned()),
    };
    Line { name: "AppArmor".to_owned(), verdict, sentence }
}

/// Builds and editors inside use the machine's common allowance.
fn inotify(instances: u64, watches: u64) -> Line {
    line(
        "inotify",
        instances >= 128 && watches >= 65_536,
        format!("Programs may watch files: {instances} instances, {watches} watches per user."),
        format!(
            "Programs that watch many files (editors, build watchers) will fail: {instances} instances, {watches} watches; sysctl fs.inotify.max_user_instances=512 fs.inotify.max_user_watches=524288."
        ),
    )
}

/// The least `pids.max` of the own cgroup and those above, where systemd has that of a login; none: no limit.
fn limit_of_group(own: &str, read: impl Fn(&str) -> String) -> Option<u64> {
    let v1 = own.lines().find_map(|line| {
        let mut fields = line.splitn(3, ':').skip(1);
        (fields.next()?.split(',').any(|name| name == "pids")).then(|| fields.next())?
    });
    let base = match v1 {
        Some(path) => PathBuf::from("/sys/fs/cgroup/pids").join(path.trim_start_matches('/')),
        None => {
            let path = own.lines().find_map(|line| line.strip_prefix("0::"))?;
            Path::new("/sys/fs/cgroup").join(path.trim_start_matches('/'))
        }
    };
    let limit = |group: &Path| read(&group.join("pids.max").to_string_lossy()).trim().parse().ok();
    base.ancestors().filter_map(limit).min()
}

/// A node and all that runs on it count against both.
fn processes(group: Option<u64>, user: u64) -> Line {
    const WANTED: u64 = 4096;
    let least = group.unwrap_or(u64::MAX).min(user);
    let shown =
        |limit: u64| if limit == u64::MAX { "no limit".to_owned() } else { limit.to_string() };
    line(
        "process limit",
        least >= WANTED,
        format!("Processes of this user and its cgroup: {}.", shown(least)),
        format!(
            "Only {least} processes may run here (cgroup: {}, ulimit -u: {}), which large builds exceed: raise TasksMax= of the service or slice, or nproc in limits.conf.",
            shown(group.unwrap_or(u64::MAX)),
            shown(user)
        ),
    )
}

fn has_tun() -> bool {
    std::fs::OpenOptions::new().read(true).write(true).open("/dev/net/tun").is_ok()
}

/// What a container's network is made of. `missing`: why there can be none.
fn network(missing: Option<String>, tun: bool) -> Line {
    let by = if tun { "" } else { " (through a veth pair: this user may not open /dev/net/tun)" };
    let fix = if missing.as_ref().is_some_and(|why| why.contains("timed out")) {
        "Try again when the host is less busy"
    } else {
        "Load the missing kernel modules: modprobe -a tun veth nf_tables nft_tproxy nft_fwd_netdev"
    };
    line(
        "network",
        missing.is_none(),
        format!(
            "Containers have one localhost across their nodes, and outbound network access{by}."
        ),
        format!(
            "Containers have no outbound network access, and a separate localhost on each node: {}. {fix}.",
            missing.unwrap_or_default()
        ),
    )
}

fn ssh(there: bool) -> Line {
    line(
        "ssh",
        there,
        "Other machines can be reached: dvs --host ssh://USER@HOST.".to_owned(),
        "ssh is missing, so --host does not work: apt-get install openssh-client.".to_owned(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_limit_comes_with_a_fix() {
        assert!(id_helpers(1000, false).sentence.contains("apt-get install uidmap"));
        assert_eq!(id_helpers(0, false).verdict, Verdict::Good);
        let user = "0::/user.slice/x\n";
        assert!(delegation(1000, user, false).sentence.contains("--user --scope -p Delegate=yes"));
        assert!(delegation(0, user, false).sentence.contains("systemctl enable"));
        assert_eq!(delegation(1000, user, true).verdict, Verdict::Good);
        assert_eq!(delegation(0, "4:memory:/a\n0::/a\n", false).verdict, Verdict::Good);
        assert!(inotify(10, 8192).sentence.contains("sysctl fs.inotify"));
        assert_eq!(inotify(128, 192_536).verdict, Verdict::Good);
        assert!(processes(Some(100), u64::MAX).sentence.contains("TasksMax"));
        assert_eq!(processes(None, u64::MAX).verdict, Verdict::Good);
        assert_eq!(processes(None, 100).verdict, Verdict::Limited);
        assert!(network(Some("no".into()), true).sentence.contains("modprobe"));
        assert!(!network(Some("Connection timed out".into()), true).sentence.contains("modprobe"));
        assert!(network(None, false).sentence.contains("/dev/net/tun"));
        assert_eq!(network(None, false).verdict, Verdict::Good);
        assert!(ssh(false).sentence.contains("openssh-client"));
    }

    #[test]
    fn the_groups_limit_is_found() {
        let read = |path: &str| match path {
            "/sys/fs/cgroup/pids/a/pids.max" => "77\n".to_owned(),
            "/sys/fs/cgroup/b/pids.max" => "max\n".to_owned(),
            _ => String::new(),
        };
        assert_eq!(limit_of_group("8:pids:/a\n0::/\n", read), Some(77));
        assert_eq!(limit_of_group("8:pids:/a/login\n", read), Some(77));
        assert_eq!(limit_of_group("0::/b\n", read), None);
        assert_eq!(limit_of_group("", read), None);
    }
}
