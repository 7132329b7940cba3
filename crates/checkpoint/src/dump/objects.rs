//! Memfds, anonymous shared memory and deleted files of a frozen process tree.
//!
//! Their content goes into the image while it fits there, and is streamed before the image otherwise.

use super::memory::AddressSpace;
use super::survey::{Class, Open, Outsiders};
use super::{Dumper, Frozen};
use crate::Sink;
use crate::content::Source;
use crate::error::{Result, shown, unsupported};
use crate::extension::{Instruction, Storage};
use crate::image::{Image, MAX_OBJECT_BYTES, MemoryObject, SharedMapping};
use crate::proc::{self, Area, Device};
use crate::ranges::Ranges;
use crate::supplement::{Location, ObjectAttributes, Supplement};
use crate::tracee::{DATA, Tracee, syscall};
use dvs_sys::descriptor;
use std::collections::HashMap;
use std::ops::Range;
use std::os::fd::AsFd;

/// Refuses objects that a process outside the tree has open or mapped.
pub(super) fn check(opens: &[Open], spaces: &[AddressSpace], outsiders: &Outsiders) -> Result<()> {
    let open = opens
        .iter()
        .filter(|it| it.class == Class::Object)
        .map(|it| ((it.device, it.inode), &it.path));
    let areas = spaces.iter().flat_map(|space| &space.shared);
    let objects: HashMap<_, _> =
        areas.map(|it| ((it.device, it.inode), &it.path)).chain(open).collect();
    if objects.is_empty() {
        return Ok(());
    }
    // The caller maps the message rings of programs that use the DVK.
    let others = outsiders.processes.iter().copied().chain([std::process::id()]);
    let maps = others.filter_map(|process| proc::read(process, "maps").ok());
    let areas = maps.flat_map(|text| proc::parse_areas(&text)).filter(|it| !it.is_segment());
    let mapped = Vec::from_iter(areas.map(|it| (it.device, it.inode)));
    match objects
        .iter()
        .find(|(key, path)| mapped.contains(key) || outsiders.have_open(path, key.1))
    {
        Some((_, path)) => unsupported(format!(
            "it shares memory ({}) with another process; move their common ancestor with --tree",
            shown(path)
        )),
        None => Ok(()),
    }
}

/// An object that has its entry in the image.
struct Known {
    index: usize,
    is_streamed: bool,
    /// The offsets whose content has not been copied yet.
    missing: Ranges,
}

pub(super) struct Objects<'a> {
    frozen: &'a Frozen,
    dumper: &'a Dumper<'a>,
    sink: &'a dyn Sink,
    known: HashMap<(Device, u64), Known>,
}

fn offsets(area: &Area) -> Range<u64> {
    area.offset..area.offset + (area.range.end - area.range.start)
}

impl<'a> Objects<'a> {
    pub(super) fn new(frozen: &'a Frozen, dumper: &'a Dumper<'a>, sink: &'a dyn Sink) -> Self {
        Objects { frozen, dumper, sink, known: HashMap::new() }
    }

    fn add(
        &mut self,
        image: &mut Image,
        key: (Device, u64),
        path: &[u8],
        size: u64,
        location: Option<Location>,
    ) -> Result<()> {
        let (index, name) = (image.objects.len(), path.strip_suffix(b" (deleted)").unwrap_or(path));
        let name =
            Vec::from_iter(name.strip_prefix(b"/memfd:").unwrap_or(name).iter().copied().take(200));
        // A named semaphore is mapped under a temporary name.
        let other_name = self.dumper.archive.0.get(&key);
        image
            .supplements
            .extend(other_name.map(|(path, _)| Supplement::ObjectPath(index, path.clone())));
        let size = if other_name.is_some() { 0 } else { size };
        let is_streamed = size
            > MAX_OBJECT_BYTES
                - image.objects.iter().map(|it| it.content.len() as u64).sum::<u64>();
        if is_streamed {
            Instruction::CreateObject { index, name: name.clone().into(), size, location }
                .send(self.sink)?;
        }
        let content = vec![0; if is_streamed { 0 } else { size as usize }].into();
        image.objects.push(MemoryObject { name: name.into(), content, seals: 0 });
        self.known
            .insert(key, Known { index, is_streamed, missing: Ranges::from_iter(Some(0..size)) });
        Ok(())
    }

    /// Copies what is still missing of a range. Returns the object's index.
    fn copy(
        &mut self,
        image: &mut Image,
        key: (Device, u64),
        tracee: &Tracee,
        source: Source,
        range: Range<u64>,
    ) -> Result<usize> {
        let Some(known) = self.known.get_mut(&key) else {
            return unsupported("one of its memory objects is unknown");
        };
        let (range, content) =
            (Ranges::from_iter(Some(range)), &mut image.objects[known.index].content);
        for part in known.missing.intersection(&range).iter() {
            if known.is_streamed {
                source.send(tracee, part, &Storage::Object(known.index), self.sink)?;
            } else {
                source.read(tracee, part, |at, bytes| {
                    content[at as usize..][..bytes.len()].copy_from_slice(bytes);
                    Ok(())
                })?;
            }
        }
        known.missing = known.missing.minus(&range);
        Ok(known.index)
    }

    /// Where a deleted file is recreated, so that it stays on its device.
    fn location(&self, open: &Open) -> Option<Location> {
        let file_system = self.dumper.mounts.by_device(open.device);
        let directory = match self.dumper.sandbox.origin(&open.path, file_system, open.inode) {
            _ if open.path.starts_with(b"/memfd:") => return None,
            crate::Origin::Unnamed => b"/dev/shm/".to_vec(),
            _ => open.directory()?,
        };
        let is_tmpfile = open.tmpfile_directory().is_some();
        Some(Location { directory: directory.into(), is_tmpfile })
    }

    /// Copies the object of an open file, and returns its index.
    pub(super) fn file(
        &mut self,
        image: &mut Image,
        tracee: &Tracee,
        open: &Open,
    ) -> Result<usize> {
        let (key, number) = ((open.device, open.inode), open.number() as u64);
        if let Some(known) = self.known.get(&key) {
            return Ok(known.index);
        }
        syscall!(tracee, SYS_fstat, number, DATA)?;
        let stat: [u64; 13] = tracee.words(DATA)?;
        let (links, size) = (stat[2], stat[6]);
        if links != 0
            && !open.path.starts_with(b"/memfd:")
            && !self.dumper.archive.0.contains_key(&key)
        {
            return open
                .refuse("a file that has lost the name by which it was opened, but has another");
        }
        if size != 0 && syscall!(tracee, SYS_pread64, number, DATA, 1, 0).is_err() {
            return open.refuse("a deleted file or directory that it cannot read");
        }
        let location = self.location(open);
        let attributes =
            ObjectAttributes { location: location.clone(), ..ObjectAttributes::of(&stat) };
        image.supplements.push(Supplement::Object(image.objects.len(), attributes));
        self.add(image, key, &open.path, size, location)?;
        let copied = self.copy(image, key, tracee, Source::File(number), 0..size);
        syscall!(tracee, SYS_lseek, number, open.position, libc::SEEK_SET)?;
        let index = copied?;
        image.objects[index].seals = descriptor::seals(open.fd.as_fd()).unwrap_or(0);
        Ok(index)
    }

    /// Describes the mappings of objects, after all open files. An object without a descriptor is read through them.
    pub(super) fn mappings(&mut self, image: &mut Image) -> Result<()> {
        let (frozen, all) =
            (self.frozen, self.frozen.spaces.iter().flat_map(|space| &space.shared));
        for (process, space) in frozen.spaces.iter().enumerate() {
            for area in &space.shared {
                let (key, base) =
                    ((area.device, area.inode), area.range.start.wrapping_sub(area.offset));
                if !self.known.contains_key(&key) {
                    let ends = all
                        .clone()
                        .filter(|it| (it.device, it.inode) == key)
                        .map(|it| offsets(it).end);
                    self.add(image, key, &area.path, ends.max().unwrap_or(0), None)?;
                }
                let is_memory = ["/dev/zero ", "/memfd:", "[anon_shmem"]
                    .iter()
                    .any(|it| area.path.starts_with(it.as_bytes()))
                    && self.dumper.mounts.by_device(area.device).is_empty();
                let source =
                    if is_memory { Source::SharedMemory(base) } else { Source::Mapping(base) };
                let object =
                    self.copy(image, key, &frozen.tracees[process], source, offsets(area))?;
                let (range, protection, offset) =
                    (area.range.clone(), area.protection, area.offset);
                image.processes[process].shared_memory.push(SharedMapping {
                    range,
                    protection,
                    object,
                    offset,
                });
            }
        }
        Ok(())
    }
}
