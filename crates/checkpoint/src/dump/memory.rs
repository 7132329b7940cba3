//! Reads address spaces and sends their private pages.

use super::{Dumper, Member, Sink};
use crate::Origin;
use crate::error::{Result, busy, failed, shown, unsupported};
use crate::image::{Backing, DELETED, Identity, Mapping, NamedFile, Record, Space, Vdso};
use crate::layout::{self, ADVICE};
use crate::proc::{self, Area};
use crate::ranges::Ranges;
use crate::tracee::{self, SCRATCH, Tracee};
use crate::vdso::RESERVED_END;
use dvs_sys::pagemap::{PageMap, WriteTracker};
use dvs_sys::task;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Mutex;

/// Records in flight. They overlap reading, transfer and writing, and bound the memory used.
const SENDERS: usize = 4;
/// Bytes in one record. Buffers of this size stay in the CPU's cache, and the allocator reuses them.
const BATCH_BYTES: u64 = 192 << 10;

/// What `smaps` showed for one process.
pub(super) struct AddressSpace {
    pub(super) process: u32,
    pub(super) space: Space,
    /// The private mappings that hold data.
    populated: Vec<Area>,
    /// Mappings of memory objects.
    pub(super) shared: Vec<Area>,
    /// Mappings of System V segments.
    pub(super) segments: Vec<Area>,
    /// Mappings with a protection key.
    pub(super) keyed: Vec<Area>,
    /// The number of the terminal whose session it leads.
    pub(super) terminal: Option<u32>,
}

impl AddressSpace {
    pub(super) fn read(dumper: &Dumper<'_>, member: &Member) -> Result<AddressSpace> {
        let process = member.process();
        let (mut mappings, mut populated, mut shared) = (Vec::new(), Vec::new(), Vec::new());
        let (mut data, mut code, mut segments) = (u64::MAX, 0..0, Vec::new());
        let areas = proc::without_overlaps(proc::parse_areas(&proc::read(process, "smaps")?));
        let keyed = areas.iter().filter(|area| area.key != 0).cloned().collect();
        for area in areas {
            match &area.path[..] {
                b"[vsyscall]" | b"[uprobes]" => {}
                b"[vdso]" => code = area.range,
                path if path.starts_with(b"[vvar") => data = data.min(area.range.start),
                _ if area.range == SCRATCH && member.status.tracer != 0 => {}
                _ => match backing(dumper, &area)? {
                    None if area.is_segment() => segments.push(area),
                    None => shared.push(area),
                    Some(backing) => {
                        let bit = |(index, (flag, _)): (usize, &(&str, i32))| {
                            u8::from(area.has_flag(flag)) << index
                        };
                        let advice = ADVICE.iter().enumerate().map(bit).sum();
                        mappings.push(Mapping {
                            range: area.range.clone(),
                            protection: area.protection,
                            backing,
                            advice,
                        });
                        populated.extend((!area.shared && area.private_bytes > 0).then_some(area));
                    }
                },
            }
        }
        let executable = task::link(process, "exe")?;
        if executable.ends_with(b" (deleted)") {
            return unsupported(format!(
                "its program {} has no name in the file tree",
                shown(&executable)
            ));
        }
        if code.is_empty() {
            return busy("it is executing another program, or has no vDSO");
        }
        let mut bytes = vec![0; (code.end - code.start) as usize];
        task::read_memory(process, code.start, &mut bytes)?;
        let identity = Identity {
            pid: member.pid(),
            parent: member.parent,
            leads_session: member.parent.is_some() && member.status.ns_session[0] == process,
            executable: executable.into(),
            vdso: Vdso {
                start: data.min(code.start),
                code: code.start,
                checksum: crc32fast::hash(&bytes),
            },
        };
        let terminal =
            identity.leads_session.then(|| super::terminals::controlling(process)).flatten();
        Ok(AddressSpace {
            process,
            space: Space { identity, mappings },
            populated,
            shared,
            segments,
            keyed,
            terminal,
        })
    }

    pub(super) fn pid(&self) -> u32 {
        self.space.identity.pid
    }

    pub(super) fn private_bytes(&self) -> u64 {
        self.populated.iter().map(|area| area.private_bytes).sum()
    }
}

/// How a mapping is recreated; `None` for a shared mapping of a memory object.
fn backing(dumper: &Dumper<'_>, area: &Area) -> Result<Option<Backing>> {
    let path = &area.path[..];
    let refuse = |what: &str| unsupported(format!("it maps {what} ({})", shown(path)));
    if area.range.start < RESERVED_END && area.range != dvs_sys::clock_stubs::AREA {
        return unsupported(format!("it uses addresses below {RESERVED_END:#x}"));
    }
    if ["io", "pf", "ht", "ss", "um"].iter().any(|flag| area.has_flag(flag)) {
        return refuse("device memory, huge pages, a shadow stack or userfaultfd memory");
    }
    if path.starts_with(b"/[aio]") {
        return refuse("an AIO ring");
    }
    if area.is_segment() {
        return Ok(None);
    }
    if !area.shared && (area.inode == 0 || path == b"/dev/zero") {
        return Ok(Some(if area.has_flag("gd") { Backing::Stack } else { Backing::Anonymous }));
    }
    let file = |path: &[u8]| Backing::File {
        file: NamedFile { path: path.to_vec().into(), inode: Some(area.inode) },
        base: area.range.start.wrapping_sub(area.offset),
        shared: area.shared,
        may_write: area.shared && area.has_flag("mw"),
    };
    let is_deleted = path.ends_with(b" (deleted)") || path.starts_with(b"[anon_shmem");
    let copied = || if area.shared { Ok(None) } else { refuse("a deleted file privately") };
    match dumper.sandbox.origin(path, dumper.mounts.by_device(area.device), area.inode) {
        Origin::Unnamed if dumper.sandbox.keeps_inodes() => Ok(Some(file(b""))),
        Origin::Deleted if dumper.sandbox.keeps_inodes() => Ok(Some(file(DELETED))),
        Origin::Unnamed | Origin::Deleted => copied(),
        _ if is_deleted => copied(),
        Origin::Shared => Ok(Some(file(path))),
        Origin::Local => refuse("a file that only this node can open"),
        Origin::Unsupported(what) => refuse(what),
    }
}

/// What the destination has of one process's memory.
#[derive(Default)]
pub(super) struct Transfer {
    pub(super) tracker: Option<WriteTracker>,
    layout: Option<Space>,
    /// The destination has kept its process since the previous layout.
    continued: bool,
    /// Pages that the destination holds.
    held: Ranges,
    /// Those of them that are current, unless write tracking says otherwise.
    current: Ranges,
}

impl Transfer {
    pub(super) fn is_continued(&self) -> bool {
        self.continued
    }

    /// The pages that the destination holds.
    pub(super) fn held(&self) -> Vec<Range<u64>> {
        self.held.iter().collect()
    }

    /// Forgets the pages that the destination drops when it applies a new layout.
    pub(super) fn updated(self, space: &Space) -> Transfer {
        let layout = Some(space.clone());
        let Some(old) = self.layout.filter(|old| old.identity == space.identity) else {
            return Transfer { layout, ..Transfer::default() };
        };
        let kept = layout::compare(&old.mappings, &space.mappings).kept;
        let (held, current) = (self.held.intersection(&kept), self.current.intersection(&kept));
        Transfer { tracker: self.tracker, layout, continued: true, held, current }
    }

    /// Sends the pages that the running process has written since the last call.
    pub(super) fn send_written(
        &mut self,
        space: &AddressSpace,
        cookie: u64,
        sink: &dyn Sink,
    ) -> Result<u64> {
        let Some(tracker) = &self.tracker else { return Ok(0) };
        let map = PageMap::open(space.process)?;
        // A mapping that is not tracked may have replaced one whose pages were sent.
        let untracked = || space.populated.iter().filter(|area| !area.has_flag("uw"));
        self.current = self.current.minus(&untracked().map(|area| area.range.clone()).collect());
        for area in untracked() {
            // A mapping that stays untracked is sent while the process is frozen.
            let _ = tracker.register(area.range.clone());
        }
        // After an error, no later scan reports the pages that this one has protected.
        let current = std::mem::take(&mut self.current);
        let mut written = Vec::new();
        for area in &space.populated {
            written.extend(map.take_written(area.range.clone())?);
        }
        let written: Ranges = written.into_iter().collect();
        self.current = current.minus(&written);
        end_pending_reads(space.process, cookie)?;
        let sent = send(space, &written, sink)?;
        self.current = self.current.union(&sent);
        self.held = self.held.union(&sent);
        Ok(sent.iter().map(|range| range.end - range.start).sum())
    }

    /// Makes the destination's pages equal to those of the frozen process.
    pub(super) fn send_rest(&mut self, space: &AddressSpace, sink: &dyn Sink) -> Result<()> {
        let (map, mut runs) = (PageMap::open(space.process)?, Vec::new());
        for area in &space.populated {
            runs.extend(map.private_pages(area.range.clone())?);
        }
        let present: Ranges = runs.iter().map(|run| run.range.clone()).collect();
        let clean: Ranges = runs.into_iter().filter(|run| run.clean).map(|run| run.range).collect();
        self.current = self.current.intersection(&clean);
        let freed: Vec<_> = self.held.minus(&present).iter().collect();
        for runs in freed.chunks(1 << 15) {
            sink.send(Record::Discard { pid: space.pid(), runs: runs.to_vec() })?;
        }
        let missing = present.minus(&self.current);
        self.held = present;
        if send(space, &missing, sink)? == missing {
            Ok(())
        } else {
            Err(failed("some of its memory cannot be read"))
        }
    }
}

/// Stops the process briefly if a thread may be inside a read.
///
/// A direct read, as from a proxy file, pins its buffer and fills it later without a page fault, so write tracking
/// would miss the data. The stop ends the call. If it is restarted, it pins the buffer again, which counts as a write.
fn end_pending_reads(process: u32, cookie: u64) -> Result<()> {
    const READS: [i64; 5] =
        [libc::SYS_read, libc::SYS_pread64, libc::SYS_readv, libc::SYS_preadv, libc::SYS_preadv2];
    // A running thread shows no call.
    let may_read =
        |thread| dvs_sys::guest_file::current_call(thread).is_none_or(|it| READS.contains(&it.0));
    if task::threads(process).any(may_read) {
        Tracee::seize(process, cookie)?.release()?;
    }
    Ok(())
}

/// Sends pages and returns those that could be read. A running process may unmap some meanwhile.
fn send(space: &AddressSpace, pages: &Ranges, sink: &dyn Sink) -> Result<Ranges> {
    let memory = tracee::open_memory(space.process)?;
    // `process_vm_readv` pins pages, which gives the process its own copy of those that it shares since a fork.
    let common = space.populated.iter().filter(|area| area.has_common_pages);
    let common = Vec::from_iter(common.map(|area| area.range.clone()));
    let read = |run: &Range<u64>, room: &mut [u8]| {
        let next = common.get(common.partition_point(|area| area.end <= run.start));
        next.is_some_and(|area| area.start < run.end)
            && memory.read_exact_at(room, run.start).is_ok()
            || tracee::read_memory(space.process, &memory, run.start, room).is_ok()
    };
    let batches = pages.batches(BATCH_BYTES);
    let helpers = batches.len().min(SENDERS).saturating_sub(1);
    let (waiting, sent) = (Mutex::new(batches.into_iter()), Mutex::new(Ok(Vec::new())));
    let next = || sent.lock().unwrap().is_ok().then(|| waiting.lock().unwrap().next()).flatten();
    let work = || {
        while let Some(mut runs) = next() {
            let mut bytes = vec![0; runs.iter().map(length).sum()];
            let mut filled = 0;
            runs.retain(|run| {
                let room = &mut bytes[filled..filled + length(run)];
                let is_read = read(run, room);
                filled += if is_read { length(run) } else { 0 };
                is_read
            });
            bytes.truncate(filled);
            let done = sink.send(Record::Pages {
                pid: space.pid(),
                runs: runs.clone(),
                bytes: bytes.into(),
            });
            let mut sent = sent.lock().unwrap();
            match (done, &mut *sent) {
                (Ok(()), Ok(sent)) => sent.extend(runs),
                (Err(error), Ok(_)) => *sent = Err(error),
                (_, Err(_)) => {}
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..helpers {
            // Without a helper, this thread sends more.
            let _ =
                std::thread::Builder::new().name("page-sender".into()).spawn_scoped(scope, work);
        }
        work();
    });
    Ok(sent.into_inner().unwrap()?.into_iter().collect())
}

fn length(run: &Range<u64>) -> usize {
    (run.end - run.start) as usize
}
