//! Shared open file descriptions: kept at home, used from away.
//!
//! Every read and write of the body is done at home, by `read` and `write` on a duplicate of the very
//! descriptor that it inherited. So the shared position, `O_APPEND` and the atomicity of reads and
//! writes among all who share the description are the kernel's own. They may block (a disk, a file
//! system that is served elsewhere), so bounded workers do them.

use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, Weak};

use dvs_sys::appending::at_offset;
use dvs_sys::descriptor::{set_status_flags, status_flags};

use crate::engine::Engine;
use crate::messages::{
    DescriptionId, DescriptionOperation, DescriptionOutcome, FileAttributes, MAX_PAYLOAD, Position,
    SEEK_SHARED,
};
use crate::reading::Pipe;

/// Most operations that are done at home at a time; further ones are answered `EAGAIN`. None may wait for its turn:
/// where a description was handed on from node to node and back, those before it may be waiting for this very one.
pub const MAX_WORKERS: usize = 1024;
/// Most `flock` calls that wait for a lock, each in a thread of its own; further ones get `ENOLCK`.
pub const MAX_LOCK_WAITERS: usize = 256;

/// Away: an open file description that lives at home. Dropping it closes it there.
#[derive(Debug)]
pub struct SharedDescription {
    engine: Weak<Engine>,
    home: u16,
    pub(crate) description: DescriptionId,
    pub(crate) pipe: Option<Pipe>,
    /// Where the local file's offset is if the program has not sought.
    local_offset: AtomicU64,
    waiting: Mutex<Waiting>,
}

/// Calls that can be interrupted, by the caller's number.
#[derive(Debug, Default)]
struct Waiting {
    running: HashMap<u64, Running>,
    /// Interrupts that came before their call, the oldest first.
    early: VecDeque<u64>,
}

#[derive(Debug)]
struct Running {
    request: u64,
    /// The request is on its way, so that a cancel comes after it.
    posted: bool,
    interrupted: bool,
}

/// Most interrupts kept for calls that have not come yet (or are over).
const MAX_EARLY: usize = 64;

impl SharedDescription {
    pub(crate) fn new(
        engine: Weak<Engine>,
        home: u16,
        description: DescriptionId,
        position: u64,
    ) -> Self {
        let local_offset = AtomicU64::new(position);
        let waiting = Mutex::default();
        SharedDescription { engine, home, description, pipe: None, local_offset, waiting }
    }

    /// One of a pipe, which has no offset.
    pub(crate) fn of_pipe(
        engine: Weak<Engine>,
        home: u16,
        description: DescriptionId,
        attributes: FileAttributes,
    ) -> Self {
        let mut description = Self::new(engine, home, description, 0);
        description.pipe = Some(Pipe::new(attributes));
        description
    }

    /// Where it lives.
    pub(crate) fn home(&self) -> u16 {
        self.home
    }

    /// Told by the file system after each read or write, before it is answered: where the local
    /// file's own offset is then. At the program's end another one means that it has sought.
    pub fn set_local_offset(&self, offset: u64) {
        self.local_offset.store(offset, Ordering::SeqCst);
    }

    pub(crate) fn local_offset(&self) -> u64 {
        self.local_offset.load(Ordering::SeqCst)
    }

    /// Reads at most `length` bytes (at most [`MAX_PAYLOAD`]): the bytes and the position afterwards.
    /// Waits as long as the read at home does; `EIO` when the home is gone.
    pub fn read(&self, position: Position, length: usize) -> Result<(Vec<u8>, u64), i32> {
        let length = u32::try_from(length.min(MAX_PAYLOAD)).unwrap_or(u32::MAX);
        match self.call(DescriptionOperation::Read { position, length })? {
            DescriptionOutcome::Data { data, position } if data.len() <= length as usize => {
                Ok((data, position))
            }
            _ => Err(libc::EPROTO),
        }
    }

    /// Writes the first [`MAX_PAYLOAD`] bytes of `data`: how many were taken, and the position
    /// afterwards.
    pub fn write(&self, position: Position, data: &[u8]) -> Result<(usize, u64), i32> {
        self.write_by(data, |data| DescriptionOperation::Write { position, data })
    }

    /// See [`DescriptionOperation::WriteAside`]; how many bytes were taken.
    pub fn write_aside(&self, offset: Option<u64>, data: &[u8]) -> Result<usize, i32> {
        Ok(self.write_by(data, |data| DescriptionOperation::WriteAside { offset, data })?.0)
    }

    /// Sets or clears `O_APPEND`.
    pub fn set_append(&self, append: bool) -> Result<(), i32> {
        self.done(DescriptionOperation::SetAppend(append))
    }

    fn write_by(
        &self,
        data: &[u8],
        operation: impl FnOnce(Vec<u8>) -> DescriptionOperation,
    ) -> Result<(usize, u64), i32> {
        let data = data.get(..MAX_PAYLOAD).unwrap_or(data).to_vec();
        let most = data.len();
        match self.call(operation(data))? {
            DescriptionOutcome::Written { length, position } if length as usize <= most => {
                Ok((length as usize, position))
            }
            _ => Err(libc::EPROTO),
        }
    }

    /// `fstat` now.
    pub fn attributes(&self) -> Result<FileAttributes, i32> {
        if let Some(pipe) = &self.pipe {
            return Ok(pipe.attributes());
        }
        match self.call(DescriptionOperation::Attributes)? {
            DescriptionOutcome::Attributes(attributes) => Ok(attributes),
            _ => Err(libc::EPROTO),
        }
    }

    /// `ftruncate`.
    pub fn truncate(&self, length: u64) -> Result<(), i32> {
        self.done(DescriptionOperation::Truncate { length })
    }

    /// `fsync` or `fdatasync`.
    pub fn sync(&self, data_only: bool) -> Result<(), i32> {
        self.done(DescriptionOperation::Sync { data_only })
    }

    /// `lseek` with `SEEK_DATA` or `SEEK_HOLE`; the shared position stays.
    pub fn seek(&self, offset: u64, whence: u32) -> Result<u64, i32> {
        match self.call(DescriptionOperation::Seek { offset, whence })? {
            DescriptionOutcome::Offset(offset) => Ok(offset),
            _ => Err(libc::EPROTO),
        }
    }

    /// `lseek` of the shared position. `ENOTTY` if the home runs a release that cannot do it.
    pub fn seek_shared(&self, offset: i64, whence: i32) -> Result<u64, i32> {
        let whence = u32::try_from(whence).map_err(|_| libc::EINVAL)?;
        self.seek(offset.cast_unsigned(), whence | SEEK_SHARED).map_err(|errno| match errno {
            libc::EINVAL => libc::ENOTTY,
            libc::ERANGE => libc::EINVAL,
            errno => errno,
        })
    }

    /// Advances the shared position by `length` bytes, and returns where it was. `None`: the description appends.
    pub fn reserve(&self, length: u32) -> Result<Option<u64>, i32> {
        match self.seek_shared(length.into(), crate::messages::SEEK_RESERVE) {
            Err(libc::EXDEV) => Ok(None),
            end => end?.checked_sub(length.into()).map(Some).ok_or(libc::EIO),
        }
    }

    /// The shared position, for which all others wait until [`SharedDescription::return_offset`].
    pub fn borrow_offset(&self) -> Result<u64, i32> {
        match self.call(DescriptionOperation::BorrowOffset)? {
            DescriptionOutcome::Offset(offset) => Ok(offset),
            _ => Err(libc::EPROTO),
        }
    }

    /// Ends the loan, with the position that it has led to.
    pub fn return_offset(&self, position: u64) -> Result<(), i32> {
        self.done(DescriptionOperation::ReturnOffset { position })
    }

    /// The file was written during a loan: a kernel goes by the size that it saw last (`sendfile`, mappings).
    pub fn learn_size(&self) -> Result<(), i32> {
        self.done(DescriptionOperation::LearnSize)
    }

    /// `flock` on the description: `LOCK_SH`, `LOCK_EX` or `LOCK_UN`, with `LOCK_NB`. Without it, it
    /// waits for the lock, or until [`SharedDescription::interrupt`] names `call`; then `EINTR`.
    pub fn lock(&self, call: u64, operation: i32) -> Result<(), i32> {
        match self.interruptible(call, DescriptionOperation::Lock { operation })? {
            DescriptionOutcome::Done => Ok(()),
            _ => Err(libc::EPROTO),
        }
    }

    /// An operation that may wait, until [`SharedDescription::interrupt`] names `call`; then `EINTR`
    /// and it was not done.
    pub(crate) fn interruptible(
        &self,
        call: u64,
        operation: DescriptionOperation,
    ) -> Result<DescriptionOutcome, i32> {
        let engine = self.engine.upgrade().ok_or(libc::EIO)?;
        let request = engine.request_number();
        {
            let mut waiting = self.waiting.lock().unwrap();
            if let Some(index) = waiting.early.iter().position(|&early| early == call) {
                waiting.early.remove(index);
                return Err(libc::EINTR);
            }
            waiting.running.insert(call, Running { request, posted: false, interrupted: false });
        }
        let reply = engine.ask(self.home, request, self.description, operation);
        let interrupted = {
            let mut waiting = self.waiting.lock().unwrap();
            waiting.running.get_mut(&call).is_some_and(|running| {
                running.posted = true;
                running.interrupted
            })
        };
        if interrupted {
            engine.cancel(self.home, request);
        }
        let result = reply.and_then(|reply| reply.recv().unwrap_or(Err(libc::EIO)));
        self.waiting.lock().unwrap().running.remove(&call);
        result
    }

    /// The call is not wanted any more; it may be over, or not have begun.
    pub fn interrupt(&self, call: u64) {
        let request = {
            let mut waiting = self.waiting.lock().unwrap();
            match waiting.running.get_mut(&call) {
                Some(running) if running.posted => Some(running.request),
                Some(running) => {
                    running.interrupted = true;
                    None
                }
                None => {
                    if waiting.early.len() >= MAX_EARLY {
                        waiting.early.pop_front();
                    }
                    waiting.early.push_back(call);
                    None
                }
            }
        };
        if let (Some(request), Some(engine)) = (request, self.engine.upgrade()) {
            engine.cancel(self.home, request);
        }
    }

    pub(crate) fn done(&self, operation: DescriptionOperation) -> Result<(), i32> {
        match self.call(operation)? {
            DescriptionOutcome::Done => Ok(()),
            _ => Err(libc::EPROTO),
        }
    }

    pub(crate) fn call(&self, operation: DescriptionOperation) -> Result<DescriptionOutcome, i32> {
        let engine = self.engine.upgrade().ok_or(libc::EIO)?;
        let reply = engine.ask(self.home, engine.request_number(), self.description, operation)?;
        // Ends with the reply, with the home's node, or with this carrier.
        reply.recv().unwrap_or(Err(libc::EIO))
    }
}

impl Drop for SharedDescription {
    fn drop(&mut self) {
        if let Some(engine) = self.engine.upgrade() {
            engine.description_dropped(self.home, self.description);
        }
    }
}

/// Does one operation on the duplicate.
pub(crate) fn perform(
    file: &File,
    operation: DescriptionOperation,
    attributes: &dyn Fn(&File) -> Result<FileAttributes, i32>,
) -> Result<DescriptionOutcome, i32> {
    let mut file = file;
    match operation {
        DescriptionOperation::Read { position, length } => {
            seek_to(file, position)?;
            let mut data = vec![0; usize::try_from(length).unwrap_or(0).min(MAX_PAYLOAD)];
            let count = retry(|| match position {
                Position::Apart(offset) => at_offset(|| file.read_at(&mut data, offset)),
                _ => file.read(&mut data),
            })?;
            data.truncate(count);
            Ok(DescriptionOutcome::Data { data, position: told(file) })
        }
        DescriptionOperation::Write { position, data } => {
            seek_to(file, position)?;
            let count = retry(|| match position {
                Position::Apart(offset) => at_offset(|| file.write_at(&data, offset)),
                _ => file.write(&data),
            })?;
            let length = u32::try_from(count).map_err(|_| libc::EOVERFLOW)?;
            Ok(DescriptionOutcome::Written { length, position: told(file) })
        }
        DescriptionOperation::WriteAside { offset, data } => {
            let count = retry(|| write_aside(file, offset, &data))?;
            let length = u32::try_from(count).map_err(|_| libc::EOVERFLOW)?;
            Ok(DescriptionOutcome::Written { length, position: told(file) })
        }
        DescriptionOperation::SetAppend(append) => {
            let flag = if append { libc::O_APPEND } else { 0 };
            let set = |old| set_status_flags(file.as_fd(), old & !libc::O_APPEND | flag);
            status_flags(file.as_fd()).and_then(set).map_err(|error| error.errno)?;
            Ok(DescriptionOutcome::Done)
        }
        DescriptionOperation::Attributes => attributes(file).map(DescriptionOutcome::Attributes),
        DescriptionOperation::Truncate { length } => {
            retry(|| file.set_len(length))?;
            Ok(DescriptionOutcome::Done)
        }
        DescriptionOperation::Sync { data_only } => {
            retry(|| if data_only { file.sync_data() } else { file.sync_all() })?;
            Ok(DescriptionOutcome::Done)
        }
        DescriptionOperation::LearnSize => {
            // `fstat` is refused from outside the container. This asks for the size, too, and then fails.
            let _ = file.seek(SeekFrom::End(i64::MIN));
            Ok(DescriptionOutcome::Done)
        }
        // The first belongs to the description's lock, which its keeper has, the others to pipes and loans.
        DescriptionOperation::Lock { .. }
        | DescriptionOperation::Receive { .. }
        | DescriptionOperation::Send { .. }
        | DescriptionOperation::BorrowOffset
        | DescriptionOperation::ReturnOffset { .. }
        | DescriptionOperation::FindWriter
        | DescriptionOperation::Poll { .. } => Err(libc::EINVAL),
        DescriptionOperation::Seek { offset, whence } => {
            let whence = i32::try_from(whence).map_err(|_| libc::EINVAL)?;
            if whence != libc::SEEK_DATA && whence != libc::SEEK_HOLE {
                return Err(libc::EINVAL);
            }
            // On a description of its own, so that the shared position is not disturbed.
            let own = dvs_sys::pipe::reopen(file, libc::O_RDONLY).map_err(|error| error.errno)?;
            let found = dvs_sys::pipe::seek(&own, offset, whence).map_err(|error| error.errno)?;
            Ok(DescriptionOutcome::Offset(found))
        }
    }
}

fn write_aside(file: &File, offset: Option<u64>, data: &[u8]) -> std::io::Result<usize> {
    let Some(offset) = offset else { return Ok(dvs_sys::appending::append(file.as_fd(), data)?) };
    let flags = status_flags(file.as_fd())?;
    // Linux lets even `pwrite` append (pwrite(2), BUGS). What is open for reading alone must stay so.
    if flags & libc::O_APPEND != 0 && flags & libc::O_ACCMODE != libc::O_RDONLY {
        return File::from(dvs_sys::pipe::reopen(file, libc::O_WRONLY)?).write_at(data, offset);
    }
    at_offset(|| file.write_at(data, offset))
}

pub(crate) fn seek_to(mut file: &File, position: Position) -> Result<(), i32> {
    if let Position::At(offset) = position {
        file.seek(SeekFrom::Start(offset)).map_err(|error| errno(&error))?;
    }
    Ok(())
}

fn told(mut file: &File) -> u64 {
    file.stream_position().unwrap_or(0)
}

fn retry<T>(mut call: impl FnMut() -> std::io::Result<T>) -> Result<T, i32> {
    loop {
        match call() {
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            result => return result.map_err(|error| errno(&error)),
        }
    }
}

fn errno(error: &std::io::Error) -> i32 {
    error.raw_os_error().unwrap_or(libc::EIO)
}
