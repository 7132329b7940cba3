//! Moves what a detached container's first program writes into its [`Output`].
//!
//! Where the container outlives its daemon nothing of it may be lost or kept twice. The kernel moves the
//! bytes from the pipe into a spool, a file in memory whose own position says how much has come; from
//! there they are appended to the output, and one word in the journal says how far. Pipe and spool are
//! kept by the container's keeper or shim, so the next daemon goes on at that word.

use dvs_journal::store::Key;
use dvs_runtime::takeover::{Lasting, OUTPUT};
use dvs_store::logs::Output;
use dvs_sys::descriptor::{self, Poll};
use dvs_sys::{clock, hostfile, pipe};
use std::fs::File;
use std::io::Read;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

/// Bytes moved at a time.
const CHUNK: usize = 16 << 10;
/// A spool gives its memory back in parts of this length.
const GIVE_BACK: u64 = 1 << 20;

/// One stream of a program.
#[derive(Debug)]
pub(crate) struct Source {
    stream: u8,
    from: File,
    /// Where it can be gone on with.
    spool: Option<Spool>,
}

#[derive(Debug)]
struct Spool {
    file: File,
    /// Only pipes can be moved from: a terminal's output goes through one.
    relay: Option<(OwnedFd, OwnedFd)>,
    /// So much of it is in the output.
    done: u64,
}

impl Source {
    /// A stream, by its number, that ends with this daemon.
    pub(crate) fn new(stream: u8, from: OwnedFd) -> Source {
        Source { stream, from: from.into(), spool: None }
    }

    /// The same for one that is to be gone on with.
    ///
    /// # Errors
    /// When there is no descriptor or memory.
    pub(crate) fn lasting(stream: u8, from: OwnedFd, is_pipe: bool) -> std::io::Result<Source> {
        let file = File::from(descriptor::memory_file(c"dvs-output")?);
        let relay = if is_pipe { None } else { Some(descriptor::pipe()?) };
        Ok(Source { stream, from: from.into(), spool: Some(Spool { file, relay, done: 0 }) })
    }

    /// Its number and copies of its descriptors, for [`find`] in the next daemon.
    ///
    /// # Errors
    /// When there is no descriptor.
    pub(crate) fn to_keep(&self) -> std::io::Result<(u64, Vec<OwnedFd>)> {
        let mut kept = vec![self.from.as_fd()];
        if let Some(Spool { file, relay, .. }) = &self.spool {
            kept.push(file.as_fd());
            kept.extend(relay.iter().flat_map(|(reader, writer)| [reader.as_fd(), writer.as_fd()]));
        }
        let copies = kept.iter().map(BorrowedFd::try_clone_to_owned);
        Ok((self.stream.into(), copies.collect::<Result<_, _>>()?))
    }

    /// One that an earlier daemon has moved up to here.
    fn found(stream: u8, descriptors: Vec<OwnedFd>, done: u64) -> Option<Source> {
        let mut descriptors = descriptors.into_iter();
        let (from, file) = (descriptors.next()?.into(), descriptors.next()?.into());
        let relay = descriptors.next().zip(descriptors.next());
        Some(Source { stream, from, spool: Some(Spool { file, relay, done }) })
    }
}

/// How far the output of each stream was kept, and where that is.
type Progress = ([u64; 3], i64);

/// The streams of a container whose daemon has died, by their numbers; its output is put back to where
/// both agree.
pub(crate) fn find(
    streams: Vec<(u64, Vec<OwnedFd>)>,
    output: &Output,
    lasting: &Lasting,
) -> Vec<Source> {
    let progress = lasting.journal.take::<Progress>(OUTPUT).pop().map(|(_, progress)| progress);
    let (done, mark) = progress.unwrap_or(([0; 3], output.end()));
    if let Err(error) = output.go_back(mark) {
        log::error!("output: {error}");
    }
    let source = |(number, descriptors): (u64, Vec<OwnedFd>)| {
        let stream = u8::try_from(number).ok()?;
        Source::found(stream, descriptors, done.get(usize::from(stream)).copied().unwrap_or(0))
    };
    streams.into_iter().filter_map(source).collect()
}

/// Starts moving until all sources are at their ends; then the receiver hears of it.
///
/// # Errors
/// When there is no thread.
pub(crate) fn start(
    sources: Vec<Source>,
    output: Arc<Output>,
    lasting: Option<Arc<Lasting>>,
) -> std::io::Result<Receiver<()>> {
    let (done, end) = channel();
    // Not on the thread: the caller may let the container outlive this daemon next.
    let mut first = Pump { output: &output, lasting: lasting.as_deref(), done: [0; 3] };
    first.begin(&sources);
    let kept = first.done;
    std::thread::Builder::new().name("output".into()).spawn(move || {
        Pump { output: &output, lasting: lasting.as_deref(), done: kept }.run(sources);
        // Nobody waits any more where the time was over.
        let _ = done.send(());
    })?;
    Ok(end)
}

struct Pump<'a> {
    output: &'a Output,
    lasting: Option<&'a Lasting>,
    /// By stream.
    done: [u64; 3],
}

impl Pump<'_> {
    /// Before anything is appended there must be a place to go back to.
    fn begin(&mut self, sources: &[Source]) {
        for source in sources {
            self.note(source.stream, source.spool.as_ref().map_or(0, |spool| spool.done));
        }
        self.commit(self.output.mark(clock::real()));
    }

    fn run(&mut self, mut sources: Vec<Source>) {
        // What an earlier daemon has moved, and not kept.
        for source in &mut sources {
            self.keep(source);
        }
        let mut buffer = vec![0; CHUNK];
        while !sources.is_empty() {
            let mut waits: Vec<Poll<'_>> =
                sources.iter().map(|source| Poll::readable(source.from.as_fd())).collect();
            if let Err(error) = descriptor::poll(&mut waits, None) {
                log::error!("waiting for output: {error}");
                return;
            }
            self.output.await_followers();
            let ready: Vec<bool> = waits.iter().map(|wait| wait.ready != 0).collect();
            let mut index = 0;
            sources.retain_mut(|source| {
                let look = ready.get(index).copied().unwrap_or(false);
                index += 1;
                !look || self.take(source, &mut buffer)
            });
        }
    }

    /// Moves what a source has; false: it is at its end.
    fn take(&mut self, source: &mut Source, buffer: &mut [u8]) -> bool {
        let Some(spool) = &source.spool else {
            // A terminal whose last program is gone says EIO.
            return match source.from.read(buffer) {
                Ok(0) => false,
                Ok(got) => {
                    let bytes = buffer.get(..got).unwrap_or_default();
                    self.output.append(source.stream, clock::real(), bytes);
                    true
                }
                Err(error) => error.kind() == std::io::ErrorKind::Interrupted,
            };
        };
        let moved = match &spool.relay {
            Some((reader, writer)) => pipe::splice(&source.from, writer, CHUNK).and_then(|got| {
                // All of it: the relay holds no more than was just moved.
                if got > 0 { pipe::splice(reader, &spool.file, CHUNK) } else { Ok(0) }
            }),
            None => pipe::splice(&source.from, &spool.file, CHUNK),
        };
        match moved {
            Ok(0) => false,
            Ok(_) => {
                self.keep(source);
                true
            }
            Err(error) => matches!(error.errno, libc::EAGAIN | libc::EINTR),
        }
    }

    /// Appends what is in a spool to the output.
    fn keep(&mut self, source: &mut Source) {
        let Some(spool) = &mut source.spool else { return };
        if let Some((reader, _)) = &spool.relay {
            // Of an earlier daemon; mostly empty.
            let _ = pipe::splice(reader, &spool.file, CHUNK);
        }
        let end = pipe::seek(&spool.file, 0, libc::SEEK_CUR).unwrap_or(spool.done);
        while spool.done < end {
            let mut bytes = vec![0; usize::try_from(end - spool.done).unwrap_or(CHUNK).min(CHUNK)];
            if let Err(error) = spool.file.read_exact_at(&mut bytes, spool.done) {
                log::error!("output is lost: {error}");
                spool.done = end;
                break;
            }
            let mark = self.output.append_unseen(source.stream, clock::real(), &bytes);
            let before = spool.done / GIVE_BACK;
            spool.done += bytes.len() as u64;
            let done = spool.done;
            if done / GIVE_BACK != before {
                /// `FALLOC_FL_KEEP_SIZE | FALLOC_FL_PUNCH_HOLE`.
                const PUNCH: u32 = 3;
                let _ = hostfile::allocate(spool.file.as_fd(), PUNCH, 0, done / 4096 * 4096);
            }
            let stream = source.stream;
            self.note(stream, done);
            self.commit(mark);
            self.output.show();
        }
    }

    fn note(&mut self, stream: u8, done: u64) {
        if let Some(place) = self.done.get_mut(usize::from(stream)) {
            *place = done;
        }
    }

    fn commit(&self, mark: i64) {
        if let Some(lasting) = self.lasting {
            lasting.journal.put(Key::new(OUTPUT, 0), &(self.done, mark));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dvs_store::logs::{Batch, Budget, DEFAULT_LIMIT, Range};
    use std::io::Write;
    use std::time::Duration;

    fn open(folder: &std::path::Path) -> Arc<Output> {
        Output::open(folder, DEFAULT_LIMIT, Budget::new(folder)).unwrap()
    }

    fn text(output: &Output, stream: u8) -> String {
        let (mut reader, mut pieces) = (output.reader(Range::default(), 0).unwrap(), Vec::new());
        while let Some(Batch::Pieces(more)) = reader.read(output.end()).unwrap() {
            pieces.extend(more);
        }
        let ours = pieces.into_iter().filter(|piece| piece.stream == stream);
        ours.map(|piece| String::from_utf8_lossy(&piece.bytes).into_owned()).collect()
    }

    #[test]
    fn both_streams_are_kept_until_their_ends() {
        for lasts in [false, true] {
            let lasting = lasts.then(|| Arc::new(Lasting::new().unwrap()));
            let folder = tempfile::tempdir().unwrap();
            let output = open(folder.path());
            let (out, mut to_out) = std::io::pipe().unwrap();
            let (err, mut to_err) = std::io::pipe().unwrap();
            let source = |stream, from: OwnedFd| match &lasting {
                Some(_) => Source::lasting(stream, from, true).unwrap(),
                None => Source::new(stream, from),
            };
            let sources = vec![source(1, out.into()), source(2, err.into())];
            let end = start(sources, Arc::clone(&output), lasting.clone()).unwrap();
            to_out.write_all(b"out").unwrap();
            drop(to_out);
            to_err.write_all(b"err").unwrap();
            assert!(end.try_recv().is_err());
            drop(to_err);
            end.recv_timeout(Duration::from_secs(60)).unwrap();
            assert_eq!((text(&output, 1).as_str(), text(&output, 2).as_str()), ("out", "err"));
        }
    }

    #[test]
    fn a_successor_neither_loses_nor_repeats_output() {
        let lasting = Lasting::new().unwrap();
        let folder = tempfile::tempdir().unwrap();
        let (from, mut to) = std::io::pipe().unwrap();
        let source = Source::lasting(1, from.into(), true).unwrap();
        let again = || vec![source.to_keep().unwrap()];
        let mut expected = String::new();
        let mut journal = lasting.journal.as_fd().try_clone_to_owned().unwrap();
        drop(lasting);
        for life in 0..12 {
            let lasting = Lasting::over(dvs_journal::Journal::open(journal).unwrap());
            let output = open(folder.path());
            let mut sources = find(again(), &output, &lasting);
            let line = format!("line {life}\n");
            to.write_all(line.as_bytes()).unwrap();
            expected.push_str(&line);
            // A daemon that dies after its first, second, ... step.
            let mut pump = Pump { output: &output, lasting: Some(&lasting), done: [0; 3] };
            let source = &mut sources[0];
            pump.note(1, source.spool.as_ref().unwrap().done);
            pump.commit(output.mark(0));
            if life % 4 > 0 {
                let spool = source.spool.as_ref().unwrap();
                pipe::splice(&source.from, &spool.file, CHUNK).unwrap();
            }
            if life % 4 == 2 {
                output.append(1, 0, b"kept, but nobody knows");
            }
            if life % 4 == 3 {
                pump.keep(source);
            }
            journal = lasting.journal.as_fd().try_clone_to_owned().unwrap();
        }
        let lasting = Lasting::over(dvs_journal::Journal::open(journal).unwrap());
        let output = open(folder.path());
        let sources = find(again(), &output, &lasting);
        drop(to);
        let end = start(sources, Arc::clone(&output), Some(Arc::new(lasting))).unwrap();
        end.recv_timeout(Duration::from_secs(60)).unwrap();
        assert_eq!(text(&output, 1), expected);
    }
}
