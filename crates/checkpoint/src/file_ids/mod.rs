//! Keeps the device and inode numbers of files unchanged for a restored process.
//!
//! Each kernel numbers its own mounts, pipes and sockets, and programs identify a file by these numbers. The dump
//! records them, and the restore builds the [`Table`] through which the process's [`stubs`] translate the new ones.

mod search;
mod sites;
pub mod start_node;
mod stubs;
mod table;

pub(crate) use search::Search;
pub use search::has_sites;
pub use stubs::announced_call;
pub(crate) use stubs::{CallSites, is_inside_stub, is_past_announcement};

use crate::Archive;
use crate::error::{Result, failed, unsupported};
use crate::image::{FileKind, Image, Process};
use crate::proc::{Device, Mounts};
use crate::supplement::Supplement;
use crate::tracee::{DATA, Tracee, syscall};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use table::{FileId, Replacement, Table};

/// Most files in the tmpfs mounts of a checkpoint. Each takes up to 256 bytes in every restored process.
const MAX_ARCHIVED_FILES: usize = 1 << 16;

/// How the destination finds a file. The index is that of a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Locator {
    Descriptor(usize, i32),
    /// The same for an external file.
    External(usize, i32),
    /// A file in the [`Archive`], whose id has a change time and no kind.
    Archived(ByteBuf),
    /// The file of a Unix socket, which is bound again after the commit.
    SocketFile(usize, ByteBuf),
}

impl Locator {
    fn read(&self, tracees: &[&Tracee]) -> Result<FileId> {
        let (process, number, path) = match self {
            Locator::Descriptor(process, number) | Locator::External(process, number) => {
                (*process, *number, &b""[..])
            }
            Locator::Archived(path) => (0, libc::AT_FDCWD, &path[..]),
            Locator::SocketFile(process, path) => (*process, libc::AT_FDCWD, &path[..]),
        };
        let tracee = tracees.get(process).ok_or_else(|| failed("a file has no process"))?;
        let flags = libc::AT_EMPTY_PATH | libc::AT_SYMLINK_NOFOLLOW | libc::AT_STATX_DONT_SYNC;
        let mask = libc::STATX_TYPE | libc::STATX_INO | libc::STATX_CTIME;
        syscall!(tracee, SYS_statx, number, tracee.put_string(path)?, flags, mask, DATA)?;
        let [_, _, _, group_and_mode, inode, .., seconds, nanoseconds, _, _, _, device] =
            tracee.words::<18>(DATA)?;
        let (kind, changed) = match self {
            Locator::Archived(_) => (0, [seconds, nanoseconds & 0xffff_ffff]),
            _ => ((group_and_mode >> 32) as u32 & libc::S_IFMT, [0; 2]),
        };
        Ok(FileId { device: encode((device as u32, (device >> 32) as u32)), inode, kind, changed })
    }
}

/// A device number as in `struct stat`.
fn encode((major, minor): Device) -> u32 {
    libc::makedev(major, minor) as u32
}

/// The numbers that the source's kernel has given to the mounts and files of a tree.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileIds {
    /// By mount point, the root first.
    devices: Vec<(String, u32)>,
    files: Vec<(Locator, FileId)>,
}

impl FileIds {
    /// Reads a frozen tree, whose image has its files.
    pub(crate) fn dump(
        tracees: &[Tracee],
        image: &Image,
        (mounts, archive): (&Mounts, &Archive),
    ) -> Result<FileIds> {
        if archive.0.len() > MAX_ARCHIVED_FILES {
            return unsupported(format!(
                "its tmpfs mounts hold more than {MAX_ARCHIVED_FILES} files; use a volume"
            ));
        }
        let (mut is_listed, mut locators) = (vec![false; image.files.len()], Vec::new());
        for (index, process) in image.processes.iter().enumerate() {
            for descriptor in &process.descriptors {
                if std::mem::replace(&mut is_listed[descriptor.file], true) {
                    continue;
                }
                let kind = &image.files[descriptor.file].kind;
                locators.push(match kind {
                    FileKind::External(_) => Locator::External(index, descriptor.number),
                    _ => Locator::Descriptor(index, descriptor.number),
                });
                if let FileKind::Unix(socket) = kind
                    && socket.name.first().is_some_and(|byte| *byte != 0)
                {
                    locators.push(Locator::SocketFile(index, socket.name.clone()));
                }
            }
        }
        let tracees = Vec::from_iter(tracees);
        let read = |locator: Locator| locator.read(&tracees).map(|id| (locator, id));
        let archived = archive.0.iter().map(|(&(device, inode), (path, changed))| {
            let id = FileId { device: encode(device), inode, kind: 0, changed: *changed };
            Ok((Locator::Archived(path.clone()), id))
        });
        // The first entry of a file counts.
        let files = archived.chain(locators.into_iter().map(read)).collect::<Result<_>>()?;
        let devices = mounts.by_path.iter().map(|(path, device)| (path.clone(), encode(*device)));
        Ok(FileIds { devices: devices.collect(), files })
    }
}

/// The source's and the destination's numbers for a tree that is being restored.
#[derive(Default)]
pub(crate) struct Translation {
    /// The destination's number, then the source's.
    devices: Vec<(u32, u32)>,
    /// `known` is the source's id.
    files: Vec<Replacement>,
    socket_files: Vec<(Locator, FileId)>,
    /// The table that each process had on the source, by its index.
    former: Vec<(usize, Table)>,
}

impl Translation {
    /// Reads a tree that has its files, and still the privileges to find them.
    pub(crate) fn read(tracees: &[&Tracee], image: &Image) -> Result<Translation> {
        let mut all = Translation::default();
        for supplement in &image.supplements {
            let Supplement::FileIds(FileIds { devices, files }) = supplement else { continue };
            let mounts = Mounts::read(tracees[0].pid)?.by_path;
            let pair = |(path, old): &(String, u32)| Some((encode(*mounts.get(path)?), *old));
            all.devices.extend(devices.iter().filter_map(pair));
            for (locator, known) in files {
                let is_stand_in = matches!(locator, Locator::External(..));
                match locator {
                    Locator::SocketFile(..) => all.socket_files.push((locator.clone(), *known)),
                    _ => match locator.read(tracees) {
                        Ok(actual) => {
                            all.files.push(Replacement { actual, known: *known, is_stand_in });
                        }
                        // A tree without privileges cannot reach this file either.
                        Err(_) if matches!(locator, Locator::Archived(_)) => {}
                        Err(error) => return Err(error),
                    },
                }
            }
        }
        Ok(all)
    }

    /// Patches the call sites of a tree that has all its mappings.
    pub(crate) fn install(&mut self, tracees: &[&Tracee], image: &mut Image) -> Result<()> {
        let shares_files =
            image.supplements.iter().any(|it| matches!(it, Supplement::SharedExternal(_)));
        for supplement in &image.supplements {
            if let Supplement::StartNode(node) = supplement {
                tracees.iter().try_for_each(|tracee| start_node::write(tracee, *node))?;
            }
            let Supplement::CallSites(index, calls) = supplement else { continue };
            let both = tracees.get(*index).zip(image.processes.get_mut(*index));
            let (tracee, Process { threads, .. }) =
                both.ok_or_else(|| failed("the process image is inconsistent"))?;
            self.former.push((*index, calls.restore(tracee, threads)?));
            if shares_files {
                tracee.write(dvs_sys::call_stub::SHARES_FILES, &[1])?;
            }
        }
        self.write_tables(tracees)
    }

    /// Adds the files of Unix sockets, once these are bound.
    pub(crate) fn add_socket_files(&mut self, tracees: &[&Tracee]) -> Result<()> {
        if self.socket_files.is_empty() {
            return Ok(());
        }
        for (locator, known) in std::mem::take(&mut self.socket_files) {
            let actual = locator.read(tracees)?;
            // The entry of the archived socket file is stale.
            self.files
                .retain(|it| (it.known.device, it.known.inode) != (known.device, known.inode));
            self.files.push(Replacement { actual, known, is_stand_in: false });
        }
        self.write_tables(tracees)
    }

    fn write_tables(&self, tracees: &[&Tracee]) -> Result<()> {
        self.former.iter().try_for_each(|(index, former)| {
            let devices = self.devices.iter().map(|(new, old)| (*new, former.device(*old)));
            let file = |it: &Replacement| Replacement { known: former.translate(it.known), ..*it };
            let files = Vec::from_iter(self.files.iter().map(file));
            stubs::write_table(tracees[*index], &Table::new(&Vec::from_iter(devices), &files))
        })
    }
}
