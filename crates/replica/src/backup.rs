//! The receiving end of a stream.

use crate::apply::Applier;
use crate::aside::Aside;
use crate::change::{Change, Inspection, Reply, Target, encode};
use crate::dirty::history::Run;
use crate::dirty::regions::Region;
use crate::folder::is_absent;
use crate::frames;
use crate::generation::is_blank;
use crate::tracker::{Proof, Tracker};
use crate::undo::{self, Undo};
use crate::write_errors;
use dvs_api::coordination::{read_frame, write_frame};
use dvs_api::error::reason;
use dvs_fs::tree::host::snapshot::drop_checksums;
use dvs_store::durable;
use dvs_store::replicas::{LocalCopy, Position, Trust};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Result};
use std::os::unix::net::UnixStream;
use std::path::Path;

/// In a copy's folder: the frames of a committed patch, and those of one that is arriving.
const REDO: &str = "redo-1";
const SPOOL: &str = "redo.new";

/// Keeps a copy up to date until a home below level 3 ends the stream.
pub fn receive(socket: &UnixStream, copy: &mut LocalCopy) -> Result<()> {
    copy.forget_history().and_then(|()| undo::discard(&copy.folder))?;
    let receiver = Receiver::of_folder(&copy.root(), &copy.staging())?;
    Receiver { copy: Some(copy), ..receiver }.serve(socket)
}

/// Receives what [`crate::send_folder`] sends. `staging` is a free path on the same file system.
pub fn receive_folder(socket: &UnixStream, root: &Path, staging: &Path) -> Result<()> {
    std::fs::create_dir_all(root)?;
    Receiver::of_folder(root, staging)?.serve(socket).and(dvs_store::folders::remove_tree(staging))
}

/// Applies frames to a folder, and keeps the records of its copy.
pub struct Receiver<'a> {
    applier: Applier,
    copy: Option<&'a mut LocalCopy>,
    pub(crate) tracker: Option<Tracker>,
    aside: Option<Aside>,
    undo: Option<Undo>,
    is_patching: bool,
    sets_aside: bool,
    spool: Option<File>,
    is_resyncing: bool,
    /// The generation that the copy has at the end of this frame.
    synced: Position,
    /// A resynchronisation has ended in this frame.
    has_caught_up: bool,
}

fn decode(mut frame: &[u8]) -> Result<Vec<Change<'_>>> {
    let mut changes = Vec::new();
    while !frame.is_empty() {
        let change;
        (change, frame) = postcard::take_from_bytes(frame)
            .map_err(|_| io::Error::other("unreadable changes, perhaps from a newer dvs"))?;
        changes.push(change);
    }
    Ok(changes)
}

impl<'a> Receiver<'a> {
    pub(crate) fn of_folder(root: &Path, staging: &Path) -> Result<Receiver<'a>> {
        Ok(Receiver {
            applier: Applier::open(root, staging)?,
            copy: None,
            tracker: None,
            aside: None,
            undo: None,
            is_patching: false,
            sets_aside: false,
            spool: None,
            is_resyncing: false,
            synced: Position::default(),
            has_caught_up: false,
        })
    }

    /// Opens a copy, and finishes the patch that a crash may have interrupted.
    pub fn open(copy: &'a mut LocalCopy) -> Result<Receiver<'a>> {
        durable::remove(&copy.folder, SPOOL)?;
        let receiver = Receiver::of_folder(&copy.root(), &copy.staging())?;
        let (tracker, aside) = (Tracker::open(copy)?, Aside::new(copy.folder.clone()));
        let is_intact = copy.position().is_some() && copy.trust() != Trust::Rebooted;
        let undo = Some(Undo::open(&copy.folder, copy.description().epoch, is_intact));
        let mut receiver = Receiver {
            undo,
            copy: Some(copy),
            tracker: Some(tracker),
            aside: Some(aside),
            ..receiver
        };
        receiver.redo().map(|()| receiver)
    }

    /// The copy's proof for a home with these encoded checkpoints.
    pub fn prove(&self, checkpoints: &[u8]) -> Result<Proof> {
        let theirs: Vec<Run> = postcard::from_bytes(checkpoints).map_err(io::Error::other)?;
        let records = self.tracker.as_ref().zip(self.copy.as_deref());
        records.map(|(tracker, copy)| tracker.prove(copy, &theirs)).ok_or_else(not_a_copy)
    }

    /// Returns the copy to a savepoint for which there is no [`undo::obstacle`]. The next recovery spreads the result.
    pub fn roll_back(mut self, savepoint: u64) -> Result<()> {
        let copy = self.copy.as_deref().ok_or_else(not_a_copy)?;
        let (folder, mut marks) = (copy.folder.clone(), BTreeSet::new());
        undo::replay(&folder, savepoint, |frame| {
            marks.extend(decode(frame)?.iter().flat_map(regions_of));
            Ok(())
        })?;
        if !marks.is_empty() {
            copy.set_position(None)?;
            drop_checksums(&folder.join("files"))?;
            self.mark(&Vec::from_iter(
                marks.iter().map(|(path, region)| Change::Mark(path[..].into(), *region)),
            ))?;
        }
        undo::replay(&folder, savepoint, |frame| {
            decode(frame)?.iter().try_for_each(|it| self.applier.apply(it, &mut Vec::new()))
        })?;
        undo::discard(&folder)
    }

    /// Keeps the folder up to date until the home ends the stream.
    pub fn serve(mut self, socket: &UnixStream) -> Result<()> {
        self.copy.iter().try_for_each(|copy| drop_checksums(&copy.folder.join("files")))?;
        // The home sends nothing until it has the reply, so the buffer never reads past the stream's end.
        let mut reader = BufReader::with_capacity(64 << 10, socket);
        let mut buffer = Vec::new();
        loop {
            let frame = frames::read(&mut reader, &mut buffer)?;
            let applied = self.apply(frame);
            let reply: Reply = self.check_disk(applied).map_err(|error| reason(&error));
            write_frame(socket, 0, &encode(&reply))?;
            if reply.is_err() || frame.is_empty() {
                return reply.map(drop).map_err(io::Error::other);
            }
        }
    }

    /// Fails if the disk has lost a write to this copy, in this frame or before.
    fn check_disk<T>(&self, applied: Result<T>) -> Result<T> {
        let Some(LocalCopy { folder, .. }) = self.copy.as_deref() else { return applied };
        match &applied {
            Err(error) if write_errors::is_loss(error) => {
                write_errors::record(folder, error);
            }
            Ok(_) if write_errors::has_failed(folder) => {
                return Err(io::Error::other("its disk has lost writes"));
            }
            _ => {}
        }
        applied
    }

    pub(crate) fn apply(&mut self, frame: &[u8]) -> Result<Vec<Inspection>> {
        let (changes, mut answers) = (decode(frame)?, Vec::new());
        if !changes
            .iter()
            .all(|it| matches!(it, Change::Inspect(..) | Change::Read(..) | Change::Spool(_)))
        {
            self.copy.iter().try_for_each(|copy| copy.set_position(None))?;
        }
        for segment in changes.split_inclusive(|it| matches!(it, Change::Checkpoint(..))) {
            self.mark(segment)?;
            for change in segment {
                self.change_files(change, &mut answers)?;
                self.change_records(change)?;
            }
        }
        Ok(answers)
    }

    /// Makes the marks among some changes durable, with one sync.
    fn mark(&self, changes: &[Change<'_>]) -> Result<()> {
        let Some(Tracker { log, .. }) = &self.tracker else { return Ok(()) };
        let mut has_marks = false;
        for change in changes {
            if let Change::Mark(path, region) = change {
                log.mark(path, *region)?;
                has_marks = true;
            }
        }
        if has_marks { log.sync() } else { Ok(()) }
    }

    fn change_files(&mut self, change: &Change<'_>, answers: &mut Vec<Inspection>) -> Result<()> {
        // The undo log comes first, because setting an object aside can remove it.
        self.undo.iter_mut().for_each(|it| it.before(&self.applier, change, self.is_patching));
        match (change, &mut self.aside) {
            (Change::SetAside(is_on), _) if self.is_patching => self.sets_aside = *is_on,
            (_, Some(aside)) if self.sets_aside => aside.before(&self.applier, change)?,
            _ => {}
        }
        let result = self.applier.apply(change, answers);
        self.undo.iter_mut().for_each(|it| it.after(&self.applier, change));
        // The copy lacks something that it should have, so it may differ outside its dirty regions.
        if result.as_ref().is_err_and(is_absent) {
            self.mark(&[Change::Mark(b"".as_slice().into(), Region::Tree)])?;
        }
        result
    }

    fn change_records(&mut self, change: &Change<'_>) -> Result<()> {
        let Some(copy) = self.copy.as_deref_mut() else { return Ok(()) };
        match (change, &self.tracker) {
            (Change::BeginResync, tracker) => {
                (self.is_resyncing, self.sets_aside) = (true, copy.description().is_disputed);
                tracker.iter().for_each(|it| it.log.end_run());
                copy.update(|it| it.is_complete = false)
            }
            // The dispute is stored, so that it outlasts an interrupted resynchronisation.
            (Change::SetAside(true), _) if self.is_resyncing => {
                self.sets_aside |= !is_blank(copy);
                copy.update(|it| it.is_disputed |= self.sets_aside)
            }
            (Change::EndResync, _) => {
                (self.is_resyncing, self.sets_aside, self.has_caught_up) = (false, false, true);
                copy.set_trust(copy.trust().max(Trust::CaughtUp))?;
                copy.update(|it| (it.is_complete, it.is_disputed) = (true, false))
            }
            (Change::Reached(position), tracker) => {
                match tracker {
                    Some(it) if std::mem::take(&mut self.has_caught_up) => {
                        it.generation.reset(*position)?;
                    }
                    Some(it) => it.generation.raise(self.synced)?,
                    None => {}
                }
                copy.set_position(Some(*position))
            }
            (Change::Trust(trust), _) => copy.set_trust(copy.trust().max(*trust)),
            _ if self.is_resyncing => Ok(()),
            (Change::Savepoint(savepoint, oldest), _) => {
                let epoch = copy.description().epoch;
                self.undo.iter_mut().for_each(|it| it.save(*savepoint, *oldest, epoch));
                Ok(())
            }
            (Change::Synced(position), _) => {
                self.synced = *position;
                Ok(())
            }
            (Change::Checkpoint(position, may_prune), Some(Tracker { log, generation })) => {
                generation.raise(*position).and_then(|()| generation.flush())?;
                log.checkpoint(*position, *may_prune)
            }
            (Change::SyncAll, Some(tracker)) => {
                tracker.log.await_checkpoints();
                Ok(())
            }
            (Change::Spool(frame), _) => {
                let spool =
                    self.spool.take().map_or_else(|| File::create(copy.folder.join(SPOOL)), Ok)?;
                write_frame(&*self.spool.insert(spool), 0, frame)
            }
            (Change::Commit, _) => {
                let Some(spool) = self.spool.take() else { return Ok(()) };
                spool.sync_all()?;
                std::fs::rename(copy.folder.join(SPOOL), copy.folder.join(REDO))?;
                File::open(&copy.folder)?.sync_all().and_then(|()| self.redo())
            }
            _ => Ok(()),
        }
    }

    /// Applies a committed patch. Doing so twice, or again after half of it, has the same result.
    fn redo(&mut self) -> Result<()> {
        let folder = self.copy.as_ref().ok_or_else(not_a_copy)?.folder.clone();
        let mut frames = match File::open(folder.join(REDO)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            file => BufReader::new(file?),
        };
        drop_checksums(&folder.join("files"))?;
        let answers = &mut Vec::new();
        self.applier.apply(&Change::BeginResync, answers)?;
        self.is_patching = true;
        while !frames.fill_buf()?.is_empty() {
            let (_, frame) = read_frame(&mut frames)?;
            let changes = decode(&frame)?;
            self.mark(&changes)?;
            changes.iter().try_for_each(|change| self.change_files(change, answers))?;
        }
        (self.sets_aside, self.is_patching) = (false, false);
        // The aliases are named after the files of the patch's source.
        self.applier.drop_aliases()?;
        self.applier.apply(&Change::EndResync, answers)?;
        durable::remove(&folder, REDO)
    }
}

/// The regions that a step of the undo log changes. The attributes of a file are stored before its content.
fn regions_of(change: &Change<'_>) -> Vec<(Vec<u8>, Region)> {
    match *change {
        Change::SetAttributes(Target { path: Some(path), .. }, ref object) => {
            let is_directory = object.kind() == libc::S_IFDIR;
            vec![(path.to_vec(), if is_directory { Region::Attributes } else { Region::Tree })]
        }
        Change::Create(path, _) | Change::Remove(path) => vec![(path.to_vec(), Region::Tree)],
        Change::Rename(from, to, _) => [from, to].map(|it| (it.to_vec(), Region::Tree)).into(),
        _ => Vec::new(),
    }
}

fn not_a_copy() -> io::Error {
    io::Error::other("the folder is not a replicated copy")
}
