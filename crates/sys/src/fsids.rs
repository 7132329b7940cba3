//! File-system user and group of one thread (`setfsuid(2)`, `setfsgid(2)`).

use crate::error::{Result, SysError};

/// Gives the calling thread, and no other, these ids for its file operations. The process counts as
/// non-dumpable afterwards. `EPERM`: not allowed, nothing or only the group was changed.
pub fn set_thread_file_ids(uid: u32, gid: u32) -> Result<()> {
    set(libc::SYS_setfsgid, "setfsgid", gid)?;
    set(libc::SYS_setfsuid, "setfsuid", uid)
}

/// Does something with these ids, and then goes on with the thread's former ones. `EPERM`: nothing was done.
pub fn with_file_ids<T>(uid: u32, gid: u32, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let former = (in_force(libc::SYS_setfsuid) as u32, in_force(libc::SYS_setfsgid) as u32);
    let result = set_thread_file_ids(uid, gid).and_then(|()| work());
    set_thread_file_ids(former.0, former.1).and(result)
}

/// The calls report no error; an impossible id changes nothing and tells the one in force.
fn in_force(call: libc::c_long) -> libc::c_long {
    // SAFETY: takes a plain number, and changes nothing.
    unsafe { libc::syscall(call, libc::c_long::from(u32::MAX)) }
}

fn set(call: libc::c_long, name: &'static str, id: u32) -> Result<()> {
    // SAFETY: takes a plain number and changes only the calling thread's own id.
    unsafe { libc::syscall(call, libc::c_long::from(id)) };
    if in_force(call) == libc::c_long::from(id) {
        Ok(())
    } else {
        Err(SysError::new(name, libc::EPERM))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn ids_are_those_of_one_thread() {
        if crate::process::effective_ids().0 != 0 {
            eprintln!("SKIPPED: file ids of others need root");
            return;
        }
        let owner = std::thread::spawn(|| {
            set_thread_file_ids(12345, 54321).unwrap();
            let both = || Ok([libc::SYS_setfsuid, libc::SYS_setfsgid].map(in_force));
            assert_eq!(with_file_ids(7, 8, both), Ok([7, 8]));
            let file = crate::descriptor::memory_file(c"ids").unwrap();
            let data = std::fs::File::from(file).metadata().unwrap();
            (data.uid(), data.gid())
        });
        assert_eq!(owner.join().unwrap(), (12345, 54321));
        let own = crate::descriptor::memory_file(c"own").unwrap();
        assert_eq!(std::fs::File::from(own).metadata().unwrap().uid(), 0);
    }
}
