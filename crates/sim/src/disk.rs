//! A disk that promises what a file system promises, and no more: one folder of files.
//!
//! What was written is read back until the power fails, also by the next life of a process. Then a file that
//! was not synced has its old content, its new one, or is torn; and of the changes of names since the folder
//! was synced only some first ones have happened. Neither kind of sync does anything for the other.

use rand::Rng;
use rand::rngs::StdRng;
use std::collections::{BTreeMap, VecDeque};
use std::io::{Error, ErrorKind, Result};

/// Bytes that are written at once or not at all; few, so that short files are torn, too.
pub const SECTOR: usize = 16;
/// Most changes of names that are not on the disk; older ones get there by themselves.
pub const MAX_UNSYNCED: usize = 64;

/// A file, whatever its name is.
pub type FileId = u64;
type Names = BTreeMap<String, FileId>;

#[derive(Debug, Default)]
struct File {
    synced: Vec<u8>,
    written: Vec<u8>,
}

/// See the module. Every operation but reading fails once the process has died ([`Disk::die_after`]).
#[derive(Debug, Default)]
pub struct Disk {
    files: BTreeMap<FileId, File>,
    next: FileId,
    names: Names,
    /// What the names were before each change since the last sync.
    earlier: VecDeque<Names>,
    /// Operations that the process still does.
    left: Option<u32>,
    died: bool,
}

impl Disk {
    /// The content of a file.
    #[must_use]
    pub fn read(&self, name: &str) -> Option<&[u8]> {
        Some(&self.files.get(self.names.get(name)?)?.written)
    }

    /// Makes a file, or empties it, and writes it.
    ///
    /// # Errors
    /// The process has died, maybe between the two.
    pub fn write(&mut self, name: &str, bytes: &[u8]) -> Result<FileId> {
        self.operate()?;
        let id = self.names.get(name).copied().unwrap_or(self.next);
        if id == self.next {
            self.next += 1;
            self.change().insert(name.into(), id);
        }
        self.files.entry(id).or_default().written.clear();
        self.operate()?;
        self.files.entry(id).or_default().written.extend(bytes);
        Ok(id)
    }

    /// Brings a file's content to the disk.
    ///
    /// # Errors
    /// The process has died.
    pub fn sync(&mut self, file: FileId) -> Result<()> {
        self.operate()?;
        if let Some(file) = self.files.get_mut(&file) {
            file.synced.clone_from(&file.written);
        }
        Ok(())
    }

    /// Gives a file another name, in one step; what had that name is gone.
    ///
    /// # Errors
    /// The process has died, or there is no such file.
    pub fn rename(&mut self, from: &str, to: &str) -> Result<()> {
        let id = self.take(from)?;
        self.names.insert(to.into(), id);
        Ok(())
    }

    /// Removes a file.
    ///
    /// # Errors
    /// As [`Disk::rename`].
    pub fn remove(&mut self, name: &str) -> Result<()> {
        self.take(name).map(drop)
    }

    /// Brings the names to the disk.
    ///
    /// # Errors
    /// The process has died.
    pub fn sync_names(&mut self) -> Result<()> {
        self.operate()?;
        self.settle();
        Ok(())
    }

    /// Its process does so many more operations, and dies at the next one: in the middle of an event.
    pub fn die_after(&mut self, operations: u32) {
        self.left = Some(operations);
    }

    pub(crate) fn has_died(&self) -> bool {
        self.died
    }

    /// The process is gone; the next one finds all as it was written.
    pub(crate) fn leave(&mut self) {
        (self.left, self.died) = (None, false);
    }

    /// The power fails. Draws no number where all was synced.
    pub(crate) fn lose_power(&mut self, random: &mut StdRng) {
        if !self.earlier.is_empty()
            && let Some(names) = self.earlier.remove(random.random_range(0..=self.earlier.len()))
        {
            self.names = names;
        }
        self.settle();
        for file in self.files.values_mut().filter(|file| file.written != file.synced) {
            match random.random_range(0..3) {
                0 => file.written.clone_from(&file.synced),
                1 => {}
                _ => file.tear(random),
            }
            file.synced.clone_from(&file.written);
        }
    }

    fn operate(&mut self) -> Result<()> {
        self.died |= self.left == Some(0);
        self.left = self.left.map(|left| left.saturating_sub(1));
        if self.died { Err(Error::other("the process has died")) } else { Ok(()) }
    }

    fn take(&mut self, name: &str) -> Result<FileId> {
        self.operate()?;
        let id = *self.names.get(name).ok_or(ErrorKind::NotFound)?;
        self.change().remove(name);
        Ok(id)
    }

    /// The names, for one change.
    fn change(&mut self) -> &mut Names {
        if self.earlier.len() >= MAX_UNSYNCED {
            self.earlier.pop_front();
        }
        self.earlier.push_back(self.names.clone());
        &mut self.names
    }

    fn settle(&mut self) {
        self.earlier.clear();
        self.files.retain(|id, _| self.names.values().any(|named| named == id));
    }
}

impl File {
    /// It may be shorter, and some sectors are what they were, or zeros.
    fn tear(&mut self, random: &mut StdRng) {
        self.written.truncate(random.random_range(0..=self.written.len()));
        let mut old = self.synced.iter().copied().chain(std::iter::repeat(0));
        for sector in self.written.chunks_mut(SECTOR) {
            let is_lost = random.random_bool(0.5);
            for (byte, old) in sector.iter_mut().zip(&mut old) {
                *byte = if is_lost { old } else { *byte };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;
    use std::collections::BTreeSet;

    const OLD: [u8; 64] = [1; 64];
    const NEW: [u8; 64] = [2; 64];

    /// What a file that had the old content can be after some steps and a power cut.
    fn outcomes(steps: impl Fn(&mut Disk) -> Result<()>) -> Vec<&'static str> {
        let content = |seed| {
            let mut disk = Disk::default();
            let file = disk.write("a", &OLD).unwrap();
            disk.sync(file).and_then(|()| disk.sync_names()).unwrap();
            steps(&mut disk).unwrap();
            disk.lose_power(&mut StdRng::seed_from_u64(seed));
            disk.read("a").map(<[u8]>::to_vec)
        };
        let outcome = |seed| {
            assert_eq!(content(seed), content(seed));
            match content(seed) {
                None => "gone",
                Some(bytes) if bytes == OLD => "old",
                Some(bytes) if bytes == NEW => "new",
                Some(_) => "torn",
            }
        };
        (0..200).map(outcome).collect::<BTreeSet<_>>().into_iter().collect()
    }

    #[test]
    fn a_power_cut_leaves_what_was_synced_and_anything_of_the_rest() {
        assert_eq!(outcomes(|_| Ok(())), ["old"]);
        assert_eq!(outcomes(|disk| disk.write("a", &NEW).map(drop)), ["new", "old", "torn"]);
        assert_eq!(outcomes(|disk| disk.write("a", &NEW).and_then(|it| disk.sync(it))), ["new"]);
        assert_eq!(outcomes(|disk| disk.remove("a")), ["gone", "old"]);
        let replace = |content: bool, names: bool| {
            outcomes(|disk| {
                let file = disk.write("b", &NEW)?;
                if content {
                    disk.sync(file)?;
                }
                disk.rename("b", "a")?;
                if names { disk.sync_names() } else { Ok(()) }
            })
        };
        assert_eq!(replace(false, true), ["new", "torn"]);
        assert_eq!(replace(true, false), ["new", "old"]);
        assert_eq!(replace(true, true), ["new"]);
        let long_ago = |disk: &mut Disk| {
            disk.remove("a")?;
            (0..MAX_UNSYNCED).try_for_each(|name| disk.write(&name.to_string(), &[]).map(drop))
        };
        assert_eq!(outcomes(long_ago), ["gone"]);
    }
}
