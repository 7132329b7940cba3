//! What was held back and then refused is told to who wrote it, whoever met the error.

use crate::common::real::Real;
use crate::common::{Node, in_child, mount};
use dvs_fs::tree::Life;
use dvs_fs::tree::memory::MemoryTree;
use std::fs::{self, File};
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

fn over_quota() -> [Node; 2] {
    let server = Real::new(Arc::new(MemoryTree::new(Life::Private)));
    server.over_quota.store(true, Relaxed);
    [1, 2].map(|node| mount(&server, node))
}

fn errno(result: std::io::Result<()>) -> Option<i32> {
    result.err()?.raw_os_error()
}

#[test]
fn fsync_tells_the_writer_whatever_came_before() {
    in_child("fsync_tells_the_writer_whatever_came_before", || {
        let [a, b] = over_quota();
        for case in
            ["nothing", "recall", "stat", "reader", "duplicate", "other sync", "write", "rename"]
        {
            let mut file = File::create(a.at(case)).unwrap();
            file.write_all(b"lost").unwrap();
            let open = || File::open(a.at(case)).unwrap();
            match case {
                "recall" => assert_eq!(fs::read(b.at(case)).unwrap(), b""),
                "stat" => drop(file.metadata().unwrap()),
                "reader" => assert_eq!(a.shell("cat reader"), ""),
                "duplicate" => drop(file.try_clone()),
                "other sync" => assert_eq!(errno(open().sync_all()), Some(libc::EDQUOT)),
                "write" => {
                    drop(open());
                    assert_eq!(errno(file.write_all(b"more")), Some(libc::EDQUOT));
                }
                "rename" => fs::rename(a.at(case), a.at("renamed")).unwrap(),
                _ => {}
            }
            assert_eq!(errno(file.sync_all()), Some(libc::EDQUOT), "{case}");
            // From then on nothing is held back.
            file.write_all(b"kept").unwrap();
            assert_eq!(errno(file.sync_all()), None, "{case}");
        }
        assert_eq!([(); 2].map(|()| a.client.flush_tree()), [Err(libc::EDQUOT), Ok(())]);
    });
}

#[test]
fn close_tells_the_writer_and_not_the_next_one() {
    in_child("close_tells_the_writer_and_not_the_next_one", || {
        let [a, _] = over_quota();
        let told = a.shell("! echo lost | dd of=file 2>&1");
        assert!(told.contains("closing output file") && told.contains("quota"), "{told}");
        a.client.settle_releases();
        assert_eq!(a.shell("printf kept | dd of=file conv=fsync status=none; cat file"), "kept");
    });
}

#[test]
fn msync_tells_that_a_part_of_the_pages_had_no_room() {
    in_child("msync_tells_that_a_part_of_the_pages_had_no_room", || {
        let a = mount(&Real::sharing(), 1);
        a.shell("mount -o remount,size=1m /mnt; truncate -s 128k share/mapped");
        a.shell("! cat /dev/zero >/mnt/rest 2>/dev/null; truncate -s -64k /mnt/rest");
        let script = "import mmap, os
pages = mmap.mmap(os.open('share/mapped', os.O_RDWR), 0)
pages[:] = b'x' * len(pages)
try: pages.flush()
except OSError as error: print(error.errno)";
        assert_eq!(a.shell(&format!("python3 -c \"{script}\"")), libc::ENOSPC.to_string());
    });
}
