//! What a distribution's boot scripts would do: mounts, device names, the host name and the network.

use crate::net::{CONTAINER, CONTAINER_MAC, GUEST, GUEST_MAC, MTU};
use crate::protocol::Start;
use dvs_sys::netlink::{Netlink, route};
use dvs_sys::{mount, namespace};
use std::ffi::{CStr, CString, OsStr};
use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::path::Path;

/// Where Debian's package keeps the modules of its kernel.
const DEBIAN_MODULES: &CStr = c"/usr/lib/uml/modules";
/// File system, mount point and options.
const MOUNTS: [(&CStr, &CStr, &CStr); 4] = [
    (c"proc", c"/proc", c""),
    (c"sysfs", c"/sys", c""),
    (c"devpts", c"/dev/pts", c"gid=5,mode=620,ptmxmode=666"),
    (c"tmpfs", c"/dev/shm", c"mode=1777"),
];
const LINKS: [(&str, &str); 4] = [
    ("/proc/self/fd", "/dev/fd"),
    ("/proc/self/fd/0", "/dev/stdin"),
    ("/proc/self/fd/1", "/dev/stdout"),
    ("/proc/self/fd/2", "/dev/stderr"),
];

/// The last letter of a disk's device name.
pub(crate) fn disk_letter(index: usize) -> char {
    ('a'..='z').nth(index).unwrap_or('z')
}

/// Mounts `/dev`, unless the kernel has done so.
pub(super) fn mount_devices() -> io::Result<()> {
    if !Path::new("/dev/kmsg").exists() {
        mount::mount(c"devtmpfs", c"devtmpfs", c"/dev", 0, c"")?;
    }
    Ok(())
}

pub(super) fn set_up(start: &Start) -> Result<(), String> {
    let failed = |what: &'static str| {
        move |error: io::Error| format!("cannot set up the guest's {what}: {error}")
    };
    mount_all(start).map_err(failed("file systems"))?;
    namespace::set_host_name(&start.hostname)
        .map_err(io::Error::from)
        .map_err(failed("host name"))?;
    set_up_network(start.has_network)
        .map_err(failed("network (without the vector driver, use --network none)"))
}

fn mount_all(start: &Start) -> io::Result<()> {
    let path = |text: &'static CStr| Path::new(OsStr::from_bytes(text.to_bytes()));
    for (kind, place, options) in MOUNTS {
        fs::create_dir_all(path(place))?;
        mount::mount(kind, kind, place, 0, options)?;
    }
    LINKS.iter().try_for_each(|(target, link)| symlink(target, link))?;
    fs::create_dir_all("/dev/disk/by-name")?;
    for (index, name) in start.disks.iter().enumerate() {
        symlink(
            format!("/dev/ubd{}", disk_letter(index)),
            Path::new("/dev/disk/by-name").join(name),
        )?;
    }
    let release = rustix::system::uname();
    let release = OsStr::from_bytes(release.release().to_bytes());
    // With --read-only the mount point may be missing for good. The guest then runs without modules.
    if path(DEBIAN_MODULES).join(release).is_dir() && fs::create_dir_all("/lib/modules").is_ok() {
        mount::bind(DEBIAN_MODULES, c"/lib/modules", false)?;
    }
    Ok(())
}

fn set_up_network(has_device: bool) -> io::Result<()> {
    namespace::loopback_up()?;
    if has_device {
        let netlink = Netlink::open(libc::NETLINK_ROUTE)?;
        let device = route::find_device(&netlink, "vec0")?;
        route::set_up(&netlink, device, Some(GUEST_MAC), MTU as u32)?;
        route::add_address(&netlink, device, GUEST.into())?;
        route::add_neighbour(&netlink, device, CONTAINER.into(), CONTAINER_MAC)?;
        let (table, to) = (libc::RT_TABLE_MAIN.into(), (Ipv4Addr::UNSPECIFIED, 0));
        route::add_route(
            &netlink,
            route::Route { table, to, through: CONTAINER, device, source: GUEST },
        )?;
    }
    Ok(())
}

/// How many processes the guest's kernel has killed for lack of memory.
pub(super) fn oom_kills() -> u64 {
    let counters = fs::read_to_string("/proc/vmstat").unwrap_or_default();
    counters.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok()).unwrap_or(0)
}

/// Writes all file systems back, and leaves those on block devices clean.
pub(super) fn unmount_disks() {
    rustix::fs::sync();
    let _ = std::env::set_current_dir("/");
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    // Other file systems have the major device number 0. So has Btrfs.
    let is_on_disk = |entry: &mount::MountEntry| entry.device.0 != 0 || entry.kind == "btrfs";
    for entry in mount::parse_mountinfo(&mounts).into_iter().rev().filter(is_on_disk) {
        if let Ok(place) = CString::new(entry.target.as_os_str().as_bytes())
            && mount::unmount(&place, 0).is_err()
        {
            let _ = mount::mount(c"", c"none", &place, libc::MS_REMOUNT | libc::MS_RDONLY, c"");
        }
    }
    rustix::fs::sync();
}
