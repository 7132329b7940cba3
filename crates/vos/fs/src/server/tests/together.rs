//! What saves clients round trips: promised handles, and files that are delegated when that is asked.

use super::*;

/// A closed file with some bytes.
fn written(client: &mut Client<'_>) -> InodeId {
    let (inode, handle) = client.create(b"file");
    client.call(write(inode, handle, b"bytes")).expect("written");
    client.call(Operation::Release { inode, handle, owner: None }).expect("closed");
    inode
}

#[test]
fn a_promised_handle_is_that_of_the_own_opening_of_that_file() {
    let world = world();
    let (mut one, mut two) = (client(&world, 1), client(&world, 2));
    let inode = written(&mut one);
    one.open(inode, libc::O_RDONLY);
    let opening = one.sequence;
    let read = |inode, by| Operation::Read {
        inode,
        handle: Handle::promised_by(by),
        offset: 0,
        length: 9,
    };
    assert_eq!(one.call(read(inode, opening)), Ok(Outcome::Data(b"bytes".to_vec())));
    assert_eq!(two.call(read(inode, opening)), Err(libc::EBADF));
    for (inode, by) in [(ROOT, opening), (inode, opening - 1), (inode, 999), (inode, u64::MAX)] {
        assert_eq!(one.call(read(inode, by)), Err(libc::EBADF));
    }
}

#[test]
fn a_file_that_was_asked_for_is_recalled_for_any_other_opening_and_not_delegated_beside_a_reader() {
    for opener in 0..2 {
        let world = world();
        let mut both = [client(&world, 1), client(&world, 2)];
        let inode = written(&mut both[0]);
        let (handle, _) = both[0].open(inode, libc::O_WRONLY);
        both[0].call(Operation::Delegate { inode, handle }).expect("delegated");
        let second = both[opener].send(Operation::Open { inode, flags: 0 });
        assert!(second.try_recv().is_err(), "it waits for what is held back");
        world.answer_recalls();
        let opened = second.try_recv().expect("answered").result;
        let Ok(Outcome::Opened { handle: reading, .. }) = opened else { panic!("{opened:?}") };
        assert!(both[0].call(Operation::Delegate { inode, handle }).is_err());
        // One who follows the file's end asks before it reads on.
        let read = Operation::Read { inode, handle: reading, offset: 0, length: 9 };
        both[opener].call(read).expect("read");
        both[0].call(write(inode, handle, b"takes its pages")).expect("written");
        assert_eq!(both[0].call(Operation::Delegate { inode, handle }).is_ok(), opener == 1);
    }
}
