//! Lets the tree do one operation.

use crate::batch::{Leased, MAX_LISTED};
use crate::core::Done;
use crate::messages::{
    AttributeChanges, InodeId, MAX_DIRECTORY_ENTRIES, MAX_IO, MAX_XATTR, Operation, Time,
    TimeChange,
};
use crate::tree::{Caller, FileToken, Found, Make, Tree, check_name};

/// Most bytes that a client can ask a directory page to have.
const MAX_PAGE: u32 = 1 << 16;

/// Microseconds in which two times of a kernel can be the same.
const TICK: u32 = 4_000;

/// Some microseconds before a time.
fn before(time: Time, age: u32) -> Time {
    let nanoseconds = i64::from(time.nanoseconds) - i64::from(age) * 1_000;
    let second = 1_000_000_000;
    Time {
        seconds: time.seconds + nanoseconds.div_euclid(second),
        nanoseconds: u32::try_from(nanoseconds.rem_euclid(second)).unwrap_or(0),
    }
}

/// The directories whose names a finished operation has changed, as they are now.
pub(crate) fn directories(tree: &dyn Tree, operation: &Operation) -> Vec<Found> {
    let changed = match operation {
        Operation::MakeNode { parent, .. }
        | Operation::MakeDirectory { parent, .. }
        | Operation::MakeSymbolicLink { parent, .. }
        | Operation::Link { parent, .. }
        | Operation::Create { parent, .. }
        | Operation::Unlink { parent, .. }
        | Operation::RemoveDirectory { parent, .. } => [Some(*parent), None],
        Operation::Rename { parent, new_parent, .. } => {
            [Some(*parent), (new_parent != parent).then_some(*new_parent)]
        }
        _ => return Vec::new(),
    };
    // One that is gone meanwhile is not told of.
    changed.into_iter().flatten().filter_map(|inode| tree.attributes(inode).ok()).collect()
}

/// The object whose last name a finished operation has taken.
pub(crate) fn orphan(tree: &dyn Tree, done: &Done) -> Option<InodeId> {
    let loser = match done {
        Done::Removed(inode) => *inode,
        Done::Renamed(renamed) => renamed.other,
        _ => None,
    };
    loser.filter(|inode| tree.is_orphan(*inode))
}

/// A directory with its names, if a client can tell by itself what comes of changing them.
fn list(tree: &dyn Tree, caller: &Caller, directory: InodeId) -> Result<Box<Leased>, i32> {
    let attributes = tree.attributes(directory)?.attributes;
    let passes_on = attributes.mode & libc::S_ISGID != 0 || attributes.acls != 0;
    if passes_on || attributes.links == 0 || !tree.can_lease(directory) {
        return Err(libc::EOPNOTSUPP);
    }
    let file = tree.open(caller, directory, libc::O_DIRECTORY as u32)?.file;
    let (mut names, mut cookie) = (Vec::new(), 0);
    let listed = loop {
        let page = match tree.read_directory(file, cookie, MAX_PAGE) {
            Ok(page) => page,
            Err(errno) => break Err(errno),
        };
        let Some(last) = page.last() else { break Ok(names) };
        cookie = last.cookie;
        names.extend(page.into_iter().map(|it| it.name).filter(|it| check_name(it).is_ok()));
        if names.len() > MAX_LISTED {
            break Err(libc::E2BIG);
        }
    };
    tree.close(file);
    Ok(Box::new(Leased { attributes, names: listed?, first_number: 0, now: caller.now }))
}

/// Does an operation; `files` are the open files that it names.
pub(crate) fn run(
    tree: &dyn Tree,
    caller: Caller,
    operation: &Operation,
    files: [Option<FileToken>; 2],
) -> Result<Done, i32> {
    let file = || files[0].ok_or(libc::EBADF);
    Ok(match operation {
        Operation::Hello { .. } => Done::Found(tree.root()?),
        Operation::Lookup { parent, name } => Done::Looked(tree.lookup(*parent, name)?),
        Operation::GetAttributes { inode } => Done::Found(tree.attributes(*inode)?),
        Operation::SetAttributes { inode, changes, .. } => {
            Done::Found(tree.set_attributes(&caller, *inode, files[0], changes)?)
        }
        Operation::ReadLink { inode } => Done::Data(tree.read_link(*inode)?),
        Operation::MakeNode { parent, name, mode, rdev } => {
            Done::Found(tree.make(&caller, *parent, name, Make::Node(*mode, *rdev))?)
        }
        Operation::MakeDirectory { parent, name, mode } => {
            Done::Found(tree.make(&caller, *parent, name, Make::Directory(*mode))?)
        }
        Operation::MakeSymbolicLink { parent, name, target } => {
            Done::Found(tree.make(&caller, *parent, name, Make::Link(target))?)
        }
        Operation::Link { inode, parent, name } => {
            Done::Found(tree.link(&caller, *inode, *parent, name)?)
        }
        Operation::Unlink { parent, name } => Done::Removed(tree.unlink(&caller, *parent, name)?),
        Operation::RemoveDirectory { parent, name } => {
            Done::Removed(tree.remove_directory(&caller, *parent, name)?)
        }
        Operation::Rename { parent, name, new_parent, new_name, flags } => {
            Done::Renamed(tree.rename(&caller, *parent, name, *new_parent, new_name, *flags)?)
        }
        Operation::Open { inode, flags } => Done::Opened(tree.open(&caller, *inode, *flags)?),
        Operation::Create { parent, name, mode, flags } => {
            Done::Opened(tree.create(&caller, *parent, name, *mode, *flags)?)
        }
        Operation::CreateUnnamed { parent, mode, flags } => {
            Done::Opened(tree.create_unnamed(&caller, *parent, *mode, *flags)?)
        }
        Operation::Read { offset, length, .. } => {
            Done::Data(tree.read(file()?, *offset, (*length).min(MAX_IO as u32))?)
        }
        Operation::Write { offset, append, kill_privileges, data, .. } => {
            if data.len() > MAX_IO {
                return Err(libc::EINVAL);
            }
            let offset = (!append).then_some(*offset);
            Done::Wrote(tree.write(&caller, file()?, offset, *kill_privileges, data)?)
        }
        Operation::WriteBack { inode, ranges, data, age, changes, .. } => {
            let mut rest = data.as_slice();
            for (offset, length) in ranges {
                let (mut part, further) =
                    rest.split_at_checked(*length as usize).ok_or(libc::EINVAL)?;
                let mut offset = *offset;
                while !part.is_empty() {
                    let wrote = tree.write(&caller, file()?, Some(offset), false, part)?;
                    part = part.get(wrote.length as usize..).ok_or(libc::EIO)?;
                    offset += u64::from(wrote.length);
                    if wrote.length == 0 {
                        return Err(libc::EIO);
                    }
                }
                rest = further;
            }
            let mut changes = *changes;
            if !ranges.is_empty() && changes.modified.is_none() {
                changes.modified = if *age >= TICK {
                    Some(TimeChange::To(before(caller.now, *age)))
                } else {
                    data.is_empty().then_some(TimeChange::Now)
                };
            }
            Done::Found(if changes == AttributeChanges::default() {
                tree.attributes(*inode)?
            } else {
                tree.set_attributes(&caller, *inode, files[0], &changes)?
            })
        }
        Operation::Fsync { data_only, .. } => {
            tree.sync(file()?, *data_only)?;
            Done::Nothing
        }
        Operation::SyncTree => tree.sync_all().map(|()| Done::Nothing)?,
        Operation::ReadDirectory { inode, cookie, bytes, plus, .. } => {
            let page = tree.read_directory(file()?, *cookie, (*bytes).min(MAX_PAGE))?;
            let looked = |name: &[u8]| {
                // What has gone meanwhile, or cannot be seen, is listed without attributes.
                let wanted = *plus && check_name(name).is_ok();
                if wanted { tree.lookup(*inode, name).ok() } else { None }
            };
            Done::Directory(
                page.into_iter()
                    .take(MAX_DIRECTORY_ENTRIES)
                    .map(|entry| {
                        let looked = looked(&entry.name);
                        (entry, looked)
                    })
                    .collect(),
            )
        }
        Operation::Path { inode } => Done::Data(super::changes::path(tree, *inode)?),
        Operation::StatFileSystem { inode } => Done::Capacity(tree.capacity(*inode)?),
        Operation::GetXattr { inode, name } => Done::Data(tree.get_xattr(*inode, name)?),
        Operation::ListXattr { inode } => Done::Data(tree.list_xattrs(*inode)?),
        Operation::SetXattr { inode, name, value, flags } => {
            if value.len() > MAX_XATTR {
                return Err(libc::E2BIG);
            }
            tree.set_xattr(*inode, name, value, *flags)?;
            Done::Nothing
        }
        Operation::RemoveXattr { inode, name } => {
            tree.remove_xattr(*inode, name)?;
            Done::Nothing
        }
        Operation::Allocate { inode, offset, length, mode, .. } => {
            tree.allocate(&caller, file()?, *offset, *length, *mode)?;
            // For its size.
            tree.attributes(*inode).map_or(Done::Nothing, Done::Found)
        }
        Operation::Digests { span, .. } => Done::Digests(tree.digests(&caller, file()?, *span)?),
        Operation::ImageDigests { files } => Done::ImageDigests(
            files.iter().filter_map(|file| tree.image_digests(&caller, *file).ok()).collect(),
        ),
        Operation::Seek { offset, whence, .. } => {
            Done::Offset(tree.seek(file()?, *offset, *whence)?)
        }
        Operation::CopyRange { from, to, length } => {
            let (source, target) = (file()?, files[1].ok_or(libc::EBADF)?);
            Done::Wrote(tree.copy_range(&caller, (source, from.2), (target, to.2), *length)?)
        }
        Operation::Backdate { inode, time } => {
            let (found, modified) = (tree.attributes(*inode)?, Some(TimeChange::To(*time)));
            // Never forward: the host's clock for files is coarse, and what is written next must not seem older.
            if found.attributes.modified <= *time {
                return Ok(Done::Found(found));
            }
            let changes = AttributeChanges { modified, ..AttributeChanges::default() };
            Done::Found(tree.set_attributes(&caller, *inode, None, &changes)?)
        }
        Operation::LeaseDirectory { inode } => {
            Done::Listed(list(tree, &caller, *inode)?, tree.place(*inode))
        }
        Operation::Delegate { inode, .. } if tree.can_delegate(*inode) => {
            Done::Found(tree.attributes(*inode)?)
        }
        Operation::Delegate { .. } => return Err(libc::EOPNOTSUPP),
        Operation::TestLock { inode, lock, .. } => Done::Lock(tree.test_host_lock(*inode, lock)?),
        // The core answers these itself.
        Operation::Goodbye
        | Operation::Forget { .. }
        | Operation::Flush { .. }
        | Operation::Release { .. }
        | Operation::SetLock { .. }
        | Operation::Cancel { .. }
        | Operation::RecallDone { .. }
        | Operation::Watch { .. }
        | Operation::SettleLocks { .. }
        | Operation::TakeToken { .. }
        | Operation::ReturnToken { .. }
        | Operation::ReturnDirectory { .. }
        | Operation::Commit { .. }
        | Operation::Settle => return Err(libc::ENOSYS),
    })
}
