//! Access control lists on two nodes: the kernels enforce them, and lose them when they change.

use crate::common::real::Real;
use crate::common::{Node, in_child, mount, until};
use dvs_sys::hostfile;
use std::ffi::CStr;
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering;

const ACCESS: &CStr = c"system.posix_acl_access";
const USER: u32 = 1234;

/// Two nodes on a tree that shares `/mnt/share` as `share`.
fn nodes() -> (Arc<Real>, Node, Node) {
    let real = Real::sharing();
    let (a, b) = (mount(&real, 1), mount(&real, 2));
    (real, a, b)
}

/// The list of a file with the mode 644, whatever it allows [`USER`].
fn list(rights: u16) -> Vec<u8> {
    let nobody = u32::MAX;
    let mut value = 2_u32.to_le_bytes().to_vec();
    for (tag, rights, id) in
        [(1_u16, 6, nobody), (2, rights, USER), (4, 4, nobody), (16, 4, nobody), (32, 4, nobody)]
    {
        value.extend([&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat());
    }
    value
}

fn allow(path: &Path, rights: u16) {
    hostfile::set_xattr(File::open(path).unwrap().as_fd(), ACCESS, &list(rights), 0).unwrap();
}

fn user_reads(path: &Path) -> bool {
    let output = Command::new("cat").arg(path).env("LC_ALL", "C").uid(USER).gid(USER).output();
    let output = output.unwrap();
    assert!(output.status.success() || output.stderr.ends_with(b"Permission denied\n"));
    output.status.success()
}

#[test]
fn a_list_of_one_node_counts_on_the_other_at_once() {
    in_child("a_list_of_one_node_counts_on_the_other_at_once", || {
        let (_real, a, b) = nodes();
        for name in ["tmp/f", "share/f"] {
            a.shell(&format!("touch {name}; chmod 644 {name}"));
            let open = File::open(b.at(name)).unwrap();
            assert!(user_reads(&b.at(name)));
            for round in 0..40 {
                let rights = round % 2 * 4;
                allow(&a.at(name), rights);
                assert_eq!(hostfile::get_xattr(open.as_fd(), ACCESS, 99).unwrap(), list(rights));
                if round % 3 != 0 {
                    assert_eq!([&b, &a].map(|node| user_reads(&node.at(name))), [rights == 4; 2]);
                }
            }
        }
    });
}

#[test]
fn a_list_of_the_host_counts() {
    in_child("a_list_of_the_host_counts", || {
        let (_real, a, b) = nodes();
        let on_host = Path::new("/mnt/share/f");
        fs::write(on_host, "secret").unwrap();
        allow(on_host, 0);
        assert!(!user_reads(&a.at("share/f")));
        for rights in [4, 0, 4, 0] {
            allow(on_host, rights);
            for node in [&a, &b] {
                until("the host's change", || user_reads(&node.at("share/f")) == (rights == 4));
            }
        }
    });
}

#[test]
fn the_server_is_not_asked_where_there_are_no_lists() {
    in_child("the_server_is_not_asked_where_there_are_no_lists", || {
        let (real, a, b) = nodes();
        a.shell("mkdir -p tmp/d/e; echo x >tmp/d/e/f; chmod -R a+rX tmp/d; chmod 604 tmp/d/e/f");
        assert!(user_reads(&b.at("tmp/d/e/f")));
        assert_eq!(
            b.shell(
                "ls -lR tmp >/dev/null; cp -p --reflink=never tmp/d/e/f tmp/g; stat -c %a tmp/g"
            ),
            "604"
        );
        // Nothing is delegated where room is short.
        let room = hostfile::file_system(File::open("/mnt").unwrap().as_fd()).unwrap();
        let is_short = room.available * room.block_size <= 1 << 30;
        assert_eq!(real.acls.load(Ordering::Relaxed), u64::from(is_short));
    });
}
