//! The list of a tree's regions: one that is there stays and never moves, so that it is read without a lock
//! while shared folders are added.

use super::Region;
use std::ops::Index;
use std::sync::OnceLock;

/// Most regions: the root, and the shared folders of one container.
pub(super) const MAX_REGIONS: usize = 256;
/// Regions in one piece of the list.
const PIECE: usize = 16;

/// See the module.
#[derive(Debug)]
pub(super) struct Regions([OnceLock<Box<[OnceLock<Region>; PIECE]>>; MAX_REGIONS / PIECE]);

impl Regions {
    pub(super) fn new() -> Regions {
        Regions([const { OnceLock::new() }; MAX_REGIONS / PIECE])
    }

    pub(super) fn get(&self, index: usize) -> Option<&Region> {
        self.0.get(index / PIECE)?.get()?.get(index % PIECE)?.get()
    }

    #[cfg(test)]
    pub(super) fn get_mut(&mut self, index: usize) -> Option<&mut Region> {
        self.0.get_mut(index / PIECE)?.get_mut()?.get_mut(index % PIECE)?.get_mut()
    }

    /// How many there are.
    pub(super) fn len(&self) -> usize {
        (0..MAX_REGIONS).take_while(|index| self.get(*index).is_some()).count()
    }

    /// Adds one, which must be the next. Not for several threads at once.
    ///
    /// # Errors
    /// `ENOSPC`: there are [`MAX_REGIONS`].
    pub(super) fn push(&self, region: Region) -> Result<(), i32> {
        let index = self.len();
        let piece = self.0.get(index / PIECE).ok_or(libc::ENOSPC)?;
        let piece = piece.get_or_init(|| Box::new([const { OnceLock::new() }; PIECE]));
        let place = piece.get(index % PIECE).ok_or(libc::ENOSPC)?;
        place.set(region).map_err(|_| libc::EBUSY)
    }
}

impl Index<usize> for Regions {
    type Output = Region;

    /// A region that records name.
    fn index(&self, index: usize) -> &Region {
        self.get(index).expect("records are of regions that were added")
    }
}

#[cfg(test)]
mod tests {
    use super::super::Upper;
    use super::*;
    use crate::messages::InodeId;
    use crate::tree::Life;

    #[test]
    fn regions_stay_in_order_up_to_the_limit() {
        let regions = Regions::new();
        let region = |number| Region {
            lower: None,
            mirror: None,
            tap: None,
            writable: true,
            upper: Upper::Host,
            root: InodeId { number, generation: 0 },
            lower_life: Life::Shared,
            upper_life: Life::Shared,
        };
        for number in 0..MAX_REGIONS {
            assert_eq!(regions.push(region(number as u64)), Ok(()));
        }
        assert_eq!(regions.push(region(0)), Err(libc::ENOSPC));
        assert_eq!(regions.len(), MAX_REGIONS);
        assert!((0..MAX_REGIONS).all(|index| regions[index].root.number == index as u64));
        assert!(regions.get(MAX_REGIONS).is_none());
    }
}
