//! Inspects the home's copy and its backups in step, while none of them changes.

use crate::backup::Receiver;
use crate::change::{Change, Inspection, Reply, encode};
use crate::dirty::regions::Regions;
use crate::worklist::{Job, Worklist};
use dvs_api::coordination::{read_frame, write_frame};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

/// The paths that are compared in one round trip.
const BATCH: usize = 64;
/// How long a backup whose host has a lease may take to answer.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// The index of the copy that has failed, and why.
pub(crate) type Result<T> = std::result::Result<T, (usize, io::Error)>;

/// The home's copy has the index 0, and the backups follow.
pub(crate) struct Copies<'a, 'b> {
    pub(crate) own: &'a mut Receiver<'b>,
    pub(crate) backups: Vec<(u16, UnixStream)>,
    pub(crate) is_live: &'a mut dyn FnMut(u16) -> bool,
}

impl Copies<'_, '_> {
    /// Has each copy apply the frame for its index, unless that is empty.
    pub(crate) fn exchange<'f>(
        &mut self,
        frame: impl Fn(usize) -> &'f [u8],
        timeout: Duration,
    ) -> Result<Vec<Vec<Inspection>>> {
        let asked = || (1..).zip(&self.backups).filter(|(index, _)| !frame(*index).is_empty());
        for (index, (_, socket)) in asked() {
            write_frame(socket, 0, frame(index)).map_err(|error| (index, error))?;
        }
        let mut answers = vec![Vec::new(); self.backups.len() + 1];
        answers[0] = self.own.apply(frame(0)).map_err(|error| (0, error))?;
        for (index, (node, socket)) in asked() {
            let mut receive = || {
                let began = Instant::now();
                while !dvs_sys::descriptor::wait_readable(socket.as_fd(), Some(1000))? {
                    if began.elapsed() > timeout || !(self.is_live)(*node) {
                        return Err(io::ErrorKind::TimedOut.into());
                    }
                }
                let reply: Reply =
                    postcard::from_bytes(&read_frame(socket)?.1).map_err(io::Error::other)?;
                reply.map_err(io::Error::other)
            };
            answers[index] = receive().map_err(|error| (index, error))?;
        }
        Ok(answers)
    }

    /// Calls `visit` with what each copy has at each place in some regions. Returns whether it has met a hard link.
    /// It then visits everything, because the link's other names may be anywhere.
    pub(crate) fn walk(
        &mut self,
        regions: &Regions,
        mut visit: impl FnMut(&mut Self, (&[u8], Job), &[Inspection]) -> Result<()>,
    ) -> Result<bool> {
        let (mut list, mut has_links) = (Worklist::of(regions), false);
        while let jobs = list.first(BATCH)
            && !jobs.is_empty()
        {
            let ask = |(path, job): &(Vec<u8>, Job)| {
                encode(&Change::Inspect(path.as_slice().into(), job.offset, false))
            };
            let frame = Vec::from_iter(jobs.iter().flat_map(ask));
            let mut answers =
                Vec::from_iter(self.exchange(|_| &frame, TIMEOUT)?.into_iter().map(Vec::into_iter));
            for (path, job) in &jobs {
                let found =
                    Vec::from_iter(answers.iter_mut().map(|it| it.next().unwrap_or_default()));
                let objects = || found.iter().flat_map(|it| &it.object);
                has_links |= objects().any(|it| it.is_linked);
                if has_links && list.widen() || !list.is_current(path, *job) {
                    continue;
                }
                let (shortest, longest) =
                    (objects().map(|it| it.size).min(), objects().map(|it| it.size).max());
                let is_cut = shortest != longest && !list.includes(path, shortest.unwrap_or(0));
                if !job.is_tree && (is_cut || found.iter().any(|it| it.shape() != found[0].shape()))
                {
                    list.add(path);
                    continue;
                }
                visit(self, (path, *job), &found)?;
                let left =
                    found.iter().map(|it| it.next).min().unwrap_or(u64::MAX)..longest.unwrap_or(0);
                list.advance(path, *job, left, &Vec::from_iter(found.iter().map(|it| &it.names)));
            }
        }
        Ok(has_links)
    }
}
