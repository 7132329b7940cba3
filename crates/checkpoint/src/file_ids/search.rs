//! Searches a process's program and libraries for their [`Site`]s.

use super::sites::{REACH, Site, Text};
use crate::error::{Result, failed, unsupported};
use crate::image::{Backing, Mapping, NamedFile, Space};
use crate::{Sandbox, tracee};
use object::elf::{FileHeader64, SHF_EXECINSTR, SectionHeader64};
use object::{LittleEndian, pod};
use std::collections::HashMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Mutex;

/// Bytes that are read at once.
const CHUNK: u64 = 1 << 20;
/// The most bytes that [`has_sites`] reads.
const MAX_SEARCHED_FILE: u64 = 1 << 30;

/// The results of earlier searches, by inode and addresses. They keep the search out of the freeze.
#[derive(Default)]
pub(crate) struct Search(Mutex<HashMap<Key, Vec<Site>>>);

type Key = (Option<u64>, Range<u64>);

impl Search {
    /// The sites of a process that was never patched, in ascending order.
    pub(super) fn sites(
        &self,
        sandbox: &dyn Sandbox,
        process: u32,
        space: &Space,
    ) -> Result<Vec<Site>> {
        let all = self.new_sites(sandbox, process, space, &[])?;
        // An unpacker has calls that map its program.
        if all.iter().all(|it| it.is_start_call) && code(space).any(|it| file_of(it).is_none()) {
            return unsupported(
                "its system calls are outside its program and libraries, as in a packed program, so st_dev would change",
            );
        }
        Ok(all)
    }

    /// The sites of the mappings that contain none of the `patched` addresses, in ascending order.
    pub(super) fn new_sites(
        &self,
        sandbox: &dyn Sandbox,
        process: u32,
        space: &Space,
        patched: &[u64],
    ) -> Result<Vec<Site>> {
        let (mut known, mut all) = (self.0.lock().unwrap(), Vec::new());
        // The cache holds only unpatched code, because the processes of a tree can differ in what is patched.
        for mapping in code(space).filter(|it| !patched.iter().any(|site| it.range.contains(site)))
        {
            let Some((file, base)) = file_of(mapping) else { continue };
            let key = (file.inode, mapping.range.clone());
            if !known.contains_key(&key) {
                let mut sites = in_memory(process, &mapping.range)?;
                // A mapping can hold data too, such as another program.
                if !sites.is_empty()
                    && let Some(sections) = code_sections(sandbox, process, file)
                {
                    sites.retain(|site| {
                        sections.iter().any(|it| it.contains(&site.start().wrapping_sub(base)))
                    });
                }
                known.insert(key.clone(), sites);
            }
            all.extend_from_slice(&known[&key]);
        }
        all.sort_by_key(Site::start);
        all.dedup_by_key(|site| site.start());
        Ok(all)
    }
}

fn code(space: &Space) -> impl Iterator<Item = &Mapping> {
    space.mappings.iter().filter(|it| i32::from(it.protection) & libc::PROT_EXEC != 0)
}

/// The file and base address of a mapping that can be patched.
fn file_of(mapping: &Mapping) -> Option<(&NamedFile, u64)> {
    match &mapping.backing {
        Backing::File { file, base, shared: false, .. } => Some((file, *base)),
        _ => None,
    }
}

/// Whether a part of a file that `process` is about to map has system calls that a restore would patch. True if it
/// is too large or cannot be read.
#[must_use]
pub fn has_sites(process: u32, file: &File, range: &Range<u64>) -> bool {
    let read = |mut offset, mut bytes: &mut [u8]| {
        while !bytes.is_empty() {
            let length = tracee::as_file_user(process, || file.read_at(bytes, offset).ok())?;
            // The mapping can extend beyond the end of the file.
            if length == 0 {
                break;
            }
            (offset, bytes) = (offset + length as u64, &mut bytes[length..]);
        }
        bytes.fill(0);
        Some(())
    };
    range.end - range.start > MAX_SEARCHED_FILE
        || i64::try_from(range.end).is_err()
        || search(range, read).is_none_or(|sites| !sites.is_empty())
}

fn in_memory(process: u32, range: &Range<u64>) -> Result<Vec<Site>> {
    let memory = tracee::open_memory(process)?;
    let read = |address, bytes: &mut [u8]| {
        tracee::as_file_user(process, || tracee::read_memory(process, &memory, address, bytes).ok())
    };
    search(range, read).ok_or_else(|| failed(format!("cannot read its code at {:#x}", range.start)))
}

fn search(range: &Range<u64>, read: impl Fn(u64, &mut [u8]) -> Option<()>) -> Option<Vec<Site>> {
    let (mut sites, mut bytes, margin) = (Vec::new(), Vec::new(), 4 * REACH as u64);
    for start in range.clone().step_by(CHUNK as usize) {
        let address = start.saturating_sub(margin).max(range.start);
        bytes.resize((range.end.min(start + CHUNK + margin) - address) as usize, 0);
        read(address, &mut bytes)?;
        let first = (start - address) as usize;
        sites.extend(Text { address, bytes: &bytes }.sites(first..first + CHUNK as usize));
    }
    Some(sites)
}

/// The offsets of the executable sections in an ELF file. `None` if they are unknown.
fn code_sections(sandbox: &dyn Sandbox, process: u32, file: &NamedFile) -> Option<Vec<Range<u64>>> {
    type Section = SectionHeader64<LittleEndian>;
    let file = File::from(sandbox.open_as_root(&file.path, libc::O_RDONLY, file.inode?)?);
    let read = |offset, length| {
        let mut bytes = vec![0; length];
        tracee::as_file_user(process, || file.read_exact_at(&mut bytes, offset).ok())
            .map(|()| bytes)
    };
    let header = read(0, size_of::<FileHeader64<LittleEndian>>())?;
    let header: &FileHeader64<LittleEndian> = pod::from_bytes(&header).ok()?.0;
    let count = usize::from(header.e_shnum.get(LittleEndian));
    let table = read(header.e_shoff.get(LittleEndian), count * size_of::<Section>())?;
    let code = |section: &Section| {
        let (start, length) =
            (section.sh_offset.get(LittleEndian), section.sh_size.get(LittleEndian));
        let is_code = section.sh_flags.get(LittleEndian) & u64::from(SHF_EXECINSTR) != 0;
        is_code.then_some(start..start.saturating_add(length))
    };
    let sections = Vec::from_iter(pod::slice_from_all_bytes(&table).ok()?.iter().filter_map(code));
    (!sections.is_empty()).then_some(sections)
}
