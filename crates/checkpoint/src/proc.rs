//! Readers for the files of `/proc/PID` that `dvs_sys::task` does not cover.
//!
//! Paths in them are arbitrary bytes, so they are not parsed as UTF-8.

use crate::error::{Result, busy, failed};
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

pub(crate) fn read(task: u32, name: &str) -> Result<Vec<u8>> {
    match dvs_sys::guest_file::read(task, name) {
        Ok(bytes) => Ok(bytes),
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESRCH)) => {
            busy("the process has ended")
        }
        Err(error) => Err(failed(format!("cannot read /proc/PID/{name}: {error}"))),
    }
}

pub(crate) fn text(task: u32, name: &str) -> Result<String> {
    Ok(String::from_utf8_lossy(&read(task, name)?).into_owned())
}

/// The word that follows `key` in a text.
pub(crate) fn word<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    let at =
        text.match_indices(key).find(|(at, _)| *at == 0 || text[..*at].ends_with([' ', '\n']))?.0;
    text[at + key.len()..].split_whitespace().next()
}

/// The number that follows `key` in a text.
pub(crate) fn number(text: &str, key: &str, radix: u32) -> Result<u64> {
    let value = word(text, key).and_then(|word| u64::from_str_radix(word, radix).ok());
    value.ok_or_else(|| failed(format!("the kernel does not report {key}")))
}

/// The fields of `/proc/PID/stat`, indexed by their numbers in proc_pid_stat(5).
pub(crate) fn stat(task: u32) -> Result<[u64; 53]> {
    let text = text(task, "stat")?;
    let after_name = text.rsplit(')').next().unwrap_or_default().split_whitespace();
    let mut fields = [0; 53];
    for (field, word) in fields[3..].iter_mut().zip(after_name) {
        *field = word.parse().unwrap_or(0);
    }
    Ok(fields)
}

/// A device number, as major and minor.
pub(crate) type Device = (u32, u32);

/// One entry of `maps` or `smaps`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Area {
    pub(crate) range: Range<u64>,
    pub(crate) protection: u8,
    pub(crate) shared: bool,
    pub(crate) offset: u64,
    pub(crate) device: Device,
    pub(crate) inode: u64,
    pub(crate) path: Vec<u8>,
    /// Bytes of private data, in memory or in swap. Only from `smaps`.
    pub(crate) private_bytes: u64,
    /// Other processes map some of its written pages. Only from `smaps`.
    pub(crate) has_common_pages: bool,
    /// Bytes of a shared mapping that the process has in memory. Only from `smaps`.
    pub(crate) resident_bytes: u64,
    /// Its protection key. Only from `smaps`.
    pub(crate) key: u8,
    /// `VmFlags`. Only from `smaps`.
    flags: String,
}

impl Area {
    pub(crate) fn has_flag(&self, flag: &str) -> bool {
        self.flags.contains(flag)
    }

    /// Whether it maps a System V segment, whose id is then its inode number.
    pub(crate) fn is_segment(&self) -> bool {
        self.shared && self.path.starts_with(b"/SYSV") && self.path.ends_with(b" (deleted)")
    }
}

/// Parses `maps` or `smaps`.
pub(crate) fn parse_areas(text: &[u8]) -> Vec<Area> {
    let mut areas: Vec<Area> = Vec::new();
    for line in text.split(|byte| *byte == b'\n') {
        // Attribute names start with a capital letter, addresses never do.
        if !line.first().is_some_and(u8::is_ascii_uppercase) {
            areas.extend(parse_header(line));
        } else if let Some(area) = areas.last_mut() {
            let bytes = || {
                let kib = number(&String::from_utf8_lossy(line).replace(':', " = "), "=", 10);
                kib.unwrap_or(0).saturating_mul(1024)
            };
            if let Some(flags) = line.strip_prefix(b"VmFlags:") {
                area.flags = String::from_utf8_lossy(flags).into_owned();
            } else if line.starts_with(b"Anonymous:") || line.starts_with(b"Swap:") {
                area.private_bytes = area.private_bytes.saturating_add(bytes());
            } else if let Some(key) = line.strip_prefix(b"ProtectionKey:") {
                area.key = str::from_utf8(key.trim_ascii())
                    .ok()
                    .and_then(|it| it.parse().ok())
                    .unwrap_or(0);
            } else if line.starts_with(b"Shared_Dirty:") {
                area.has_common_pages = bytes() > 0;
            } else if area.shared && line.starts_with(b"Rss:") {
                area.resident_bytes = bytes();
            }
        }
    }
    areas
}

/// Cuts from each area what an earlier one covers. The kernel writes the file in pieces, so an area that a running
/// process merges meanwhile appears again with a lower start.
pub(crate) fn without_overlaps(mut areas: Vec<Area>) -> Vec<Area> {
    let mut end = 0;
    areas.retain_mut(|area| {
        let overlap = u64::saturating_sub(end, area.range.start);
        area.range.start += overlap;
        area.offset = area.offset.wrapping_add(overlap);
        end = end.max(area.range.end);
        !area.range.is_empty()
    });
    areas
}

fn parse_header(line: &[u8]) -> Option<Area> {
    let mut words = line.splitn(6, |byte| *byte == b' ');
    let mut next = || str::from_utf8(words.next()?).ok();
    let hex = |word| u64::from_str_radix(word, 16).ok();
    let (start, end) = next()?.split_once('-')?;
    let rights = next()?;
    let (offset, (major, minor), inode) = (next()?, next()?.split_once(':')?, next()?);
    let bit = |letter, bit| if rights.contains(letter) { bit } else { 0 };
    Some(Area {
        range: hex(start)?..hex(end)?,
        protection: bit('r', 1) | bit('w', 2) | bit('x', 4),
        shared: rights.contains('s'),
        offset: hex(offset)?,
        device: (hex(major)?.try_into().ok()?, hex(minor)?.try_into().ok()?),
        inode: inode.parse().ok()?,
        path: words.next().unwrap_or_default().trim_ascii_start().to_vec(),
        ..Area::default()
    })
}

/// The file system types of a process's mounts.
#[derive(Debug, Default)]
pub(crate) struct Mounts {
    by_id: HashMap<u64, (Device, String)>,
    /// The device at each mount point. Paths are escaped as in `mountinfo`.
    pub(crate) by_path: BTreeMap<String, Device>,
}

impl Mounts {
    pub(crate) fn read(process: u32) -> Result<Mounts> {
        let mut by_path = BTreeMap::new();
        let parse = |line: &str| {
            let mut words = line.split(' ');
            let id = words.next()?.parse().ok()?;
            let (major, minor) = words.nth(1)?.split_once(':')?;
            let device = (major.parse().ok()?, minor.parse().ok()?);
            by_path.insert(words.nth(1)?.to_owned(), device);
            let kind = words.skip_while(|word| *word != "-").nth(1)?;
            // The view's files stand in for those of procfs, under the same paths on every node.
            let kind = if line.contains(" - fuse dvs-view ") { "proc" } else { kind };
            Some((id, (device, kind.to_owned())))
        };
        let by_id = text(process, "mountinfo")?.lines().filter_map(parse).collect();
        Ok(Mounts { by_id, by_path })
    }

    /// The device and type of a mount. The type is empty for one outside the process's namespace.
    pub(crate) fn by_id(&self, id: u64) -> (Device, &str) {
        self.by_id.get(&id).map_or(((0, 0), ""), |(device, kind)| (*device, kind))
    }

    pub(crate) fn by_device(&self, device: Device) -> &str {
        self.by_id.values().find(|mount| mount.0 == device).map_or("", |mount| &mount.1)
    }
}

/// The numbers and link texts of a process's descriptors, ascending. Empty if the process is gone.
pub(crate) fn descriptors(process: u32) -> Vec<(i32, Vec<u8>)> {
    dvs_sys::guest_file::descriptor_links(process).collect()
}

/// The children of all threads of a process.
pub(crate) fn children(process: u32) -> Vec<u32> {
    let of_thread = |thread| text(process, &format!("task/{thread}/children")).unwrap_or_default();
    let lists: String = dvs_sys::task::threads(process).map(of_thread).collect();
    lists.split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{Rng, SeedableRng, rngs::StdRng};

    const SMAPS: &[u8] = b"7f00-7f80 r-xs 00001000 00:2e 77         /a b\xff (deleted)\n\
        Anonymous:     8 kB\nAnonHugePages: 4 kB\nSwap:   4 kB\nSwapPss: 4 kB\nVmFlags: rd ex mw \n\
        8000-9000 ---p 00000000 00:00 0 \nVmFlags: nr \n";

    #[test]
    fn areas_keep_paths_with_spaces_and_invalid_utf8() {
        let [file, anonymous] = &parse_areas(SMAPS)[..] else { panic!("two areas") };
        assert_eq!((&file.range, file.protection, file.shared), (&(0x7f00..0x7f80), 5, true));
        assert_eq!((file.offset, file.device, file.inode), (4096, (0, 0x2e), 77));
        assert_eq!((&file.path[..], file.private_bytes), (&b"/a b\xff (deleted)"[..], 12 << 10));
        assert!(file.has_flag("mw") && !anonymous.has_flag("mw") && anonymous.path.is_empty());
    }

    #[test]
    fn an_area_that_was_merged_during_the_read_is_cut() {
        let text = b"1000-3000 rw-p 0 00:01 7 /f\n1000-5000 rw-p 0 00:01 7 /f\n4000-5000 rw-p 3000 00:01 7 /f\n";
        let areas = without_overlaps(parse_areas(text));
        let found: Vec<_> = areas.into_iter().map(|it| (it.range, it.offset)).collect();
        assert_eq!(found, [(0x1000..0x3000, 0), (0x3000..0x5000, 0x2000)]);
    }

    #[test]
    fn damaged_text_yields_at_most_one_area_per_line() {
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..5000 {
            let mut text = SMAPS.to_vec();
            for _ in 0..3 {
                text[random.random_range(0..SMAPS.len())] = random.random();
            }
            assert!(parse_areas(&text).len() <= text.split(|byte| *byte == b'\n').count());
        }
    }

    #[test]
    fn a_key_matches_only_at_the_start_of_a_word() {
        assert_eq!(number("ignored_mask:0 mask:1f", "mask:", 16), Ok(31));
        assert_eq!(number("pos:\t12\nflags:\t02", "flags:", 8), Ok(2));
        assert!(number("pos: x", "pos:", 10).is_err());
    }
}
