//! Where a program leaves the offsets of its shared files.
//!
//! Reads, writes and trapped seeks are done at home, so the shared offset follows them. The kernel away keeps an
//! offset of its own for the program's file, which `sendfile` and `splice` move without a request. So a copy of the
//! descriptor is kept. If that offset differs at the program's end from where the last request led, home sets the
//! shared one to it before the exit may be shown.

use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::{Arc, Weak};

use dvs_sys::descriptor::status_flags;
use dvs_sys::pipe;

use super::away::Sent;
use super::{Effects, Engine, State};
use crate::description::{SharedDescription, seek_to};
use crate::messages::{
    CarryMessage, DescriptionId, DescriptionOutcome, Position, ProgramKey, SEEK_RESERVE,
};
use crate::transport::Attacher;

/// How often an offset is looked at anew because another program moves it meanwhile; then it is that
/// program's affair.
const MAX_LOOKS: usize = 8;

/// A shared file of a program that runs here.
pub(crate) struct OpenFile {
    /// Its number in the program.
    number: i32,
    description: DescriptionId,
    /// Not kept alive: whoever closes the last descriptor closes it at home.
    shared: Weak<SharedDescription>,
    /// The program's own open file.
    open: Option<OwnedFd>,
}

impl OpenFile {
    pub(crate) fn new(number: i32, shared: &Arc<SharedDescription>) -> Self {
        let description = shared.description;
        OpenFile { number, description, shared: Arc::downgrade(shared), open: None }
    }

    /// Whether the offset is where the last read or write led to. Waits for nothing.
    fn is_in_place(&self) -> bool {
        let (Some(open), Some(shared)) = (&self.open, self.shared.upgrade()) else { return true };
        let Ok(text) = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", open.as_raw_fd()))
        else {
            return true;
        };
        let position = text.lines().find_map(|line| line.strip_prefix("pos:"));
        position.and_then(|text| text.trim().parse().ok()) == Some(shared.local_offset())
    }

    /// Where it was left, if not where the last read or write led to. The kernel's lock of the offset
    /// is waited for, so that a read of another program (a child) is either over or not begun.
    fn sought(&self) -> Option<u64> {
        let (open, shared) = (self.open.as_ref()?, self.shared.upgrade()?);
        for _ in 0..MAX_LOOKS {
            let before = shared.local_offset();
            let position = pipe::seek(open, 0, libc::SEEK_CUR).ok()?;
            if shared.local_offset() == before {
                return (position != before).then_some(position);
            }
        }
        None
    }
}

impl Engine {
    /// Home: moves a shared offset. The file can itself be a proxy, if it was passed on.
    pub(super) fn seek_for_peer(
        &self,
        file: &File,
        offset: i64,
        whence: i32,
    ) -> Result<DescriptionOutcome, i32> {
        let appends = || status_flags(file.as_fd()).is_ok_and(|flags| flags & libc::O_APPEND != 0);
        let here = || match whence {
            SEEK_RESERVE if appends() => Err(libc::EXDEV),
            SEEK_RESERVE => {
                pipe::seek_by(file, offset, libc::SEEK_CUR).map_err(|error| error.errno)
            }
            _ => pipe::seek_by(file, offset, whence).map_err(|error| error.errno),
        };
        match self.attacher.seek_shared(file, offset, whence).unwrap_or_else(here) {
            Err(libc::EINVAL) => Err(libc::ERANGE),
            result => result.map(DescriptionOutcome::Offset),
        }
    }

    /// Away: works on a proxy file in a worker, because the mount accepts only their ids. `None` if all are busy.
    pub(crate) fn with_proxy<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Attacher) -> T + Send + 'static,
    ) -> Option<T> {
        let ((sender, answer), attacher) = (std::sync::mpsc::channel(), Arc::clone(&self.attacher));
        let _ = self.workers.run(move || _ = sender.send(work(&*attacher)));
        answer.recv().ok()
    }

    /// The body has ended: its offsets are settled and its files closed, then its streams. So who sees its end
    /// finds the locks gone that ended with its files.
    pub(crate) fn body_ended(&self, program: ProgramKey, sent: Sent) {
        let files = self.locked(|state, _| state.away_take_files(program));
        if files.is_empty() {
            return self.locked(|state, effects| state.away_body_ended(program, sent, effects));
        }
        let engine = self.weak();
        self.locked(|_, effects| {
            effects.closing.push(Box::new(move || {
                let moved: Vec<(DescriptionId, u64)> = files
                    .iter()
                    .filter(|file| !file.is_in_place())
                    .filter_map(|file| Some((file.description, file.sought()?)))
                    .collect();
                let Some(engine) = engine.upgrade() else { return };
                engine.locked(|_, effects| {
                    for (description, position) in moved {
                        let message =
                            CarryMessage::DescriptionMoved { program, description, position };
                        effects.post(program.home, message);
                    }
                });
                drop(files);
                engine.attacher.settle();
                engine.locked(|state, effects| state.away_body_ended(program, sent, effects));
            }));
        });
    }
}

impl State {
    /// Notes the shared files of a program.
    pub(crate) fn away_files(&mut self, program: ProgramKey, files: Vec<OpenFile>) {
        if !files.is_empty() {
            self.away.bodies.entry(program).or_default().files = files;
        }
    }

    /// Their numbers in the program.
    pub(crate) fn away_file_numbers(&self, program: ProgramKey) -> Vec<i32> {
        let body = self.away.bodies.get(&program);
        body.map_or_else(Vec::new, |body| body.files.iter().map(|file| file.number).collect())
    }

    /// The description behind one of a program's proxy files.
    pub(crate) fn away_description_of(
        &self,
        program: ProgramKey,
        fd: &OwnedFd,
    ) -> Option<DescriptionId> {
        let is_it = |file: &&OpenFile| {
            file.open.as_ref().is_some_and(|open| pipe::same_description(open, fd) == Ok(true))
        };
        self.away.bodies.get(&program)?.files.iter().find(is_it).map(|file| file.description)
    }

    /// Keeps the program's own open file.
    pub(crate) fn away_file_open(
        &mut self,
        program: ProgramKey,
        number: i32,
        open: OwnedFd,
        effects: &mut Effects,
    ) {
        let body = self.away.bodies.get_mut(&program);
        let file = body.and_then(|body| body.files.iter_mut().find(|file| file.number == number));
        match file {
            Some(file) => effects.close(file.open.replace(open)),
            None => effects.close(open),
        }
    }

    fn away_take_files(&mut self, program: ProgramKey) -> Vec<OpenFile> {
        let body = self.away.bodies.get_mut(&program);
        body.map_or_else(Vec::new, |body| std::mem::take(&mut body.files))
    }

    /// Home: a program has left a description at another offset.
    pub(super) fn home_description_moved(
        &mut self,
        from: u16,
        program: ProgramKey,
        number: DescriptionId,
        position: u64,
        engine: Weak<Engine>,
        effects: &mut Effects,
    ) {
        let Some(found) = self.home.descriptions.get(&number).filter(|found| found.to == from)
        else {
            return;
        };
        let placed = self.home.programs.get_mut(&program);
        let placed =
            placed.filter(|placed| placed.to == from && placed.descriptions.contains(&number));
        let Some(placed) = placed else { return };
        placed.moving += 1;
        let moving = Moving { engine, program };
        let file = Arc::clone(&found.file);
        effects.closing.push(Box::new(move || {
            // An offset that the file does not allow is not one that the program can have had.
            let _ = seek_to(&file, Position::At(position));
            drop(file);
            drop(moving);
        }));
    }

    /// Home: closes a description that nobody away has any more, before its program's end is shown.
    pub(super) fn home_close_description(
        &mut self,
        number: DescriptionId,
        engine: Weak<Engine>,
        effects: &mut Effects,
    ) {
        let Some(description) = self.home.descriptions.remove(&number) else { return };
        let program = description.program;
        let moving = self.home.programs.get_mut(&program).map(|placed| {
            placed.moving += 1;
            Moving { engine, program }
        });
        // Dropped in this order.
        effects.close((description, moving));
    }
}

/// An offset that is being set, or a file that is being closed: the program's drain waits for it.
struct Moving {
    engine: Weak<Engine>,
    program: ProgramKey,
}

impl Drop for Moving {
    fn drop(&mut self) {
        let Some(engine) = self.engine.upgrade() else { return };
        engine.locked(|state, effects| {
            if let Some(placed) = state.home.programs.get_mut(&self.program) {
                placed.moving = placed.moving.saturating_sub(1);
            }
            state.home_check_drain(self.program, effects);
        });
    }
}
