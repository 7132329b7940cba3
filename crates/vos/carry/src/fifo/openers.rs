//! Finding out which threads are still in their `open` of a FIFO. Each look reads `/proc`, and hundreds can wait.

use super::Opener;

/// A review ends when it has found so many that still wait. More than one, so that it gets round faster than they come.
const ENOUGH: usize = 4;

/// Forgets those that have gone on, as far as it matters: the list is empty if all have, and exact in those that do not
/// wait. The others are looked at in turn.
pub(super) fn review(openers: &mut Vec<Opener>, mut is_opening: impl FnMut(&Opener) -> bool) {
    let (mut waiting, mut seen) = (0, 0);
    openers.retain(|opener| {
        if waiting == ENOUGH {
            return opener.waits || is_opening(opener);
        }
        let stays = is_opening(opener);
        seen += usize::from(stays);
        waiting += usize::from(stays && opener.waits);
        stays
    });
    openers.rotate_left(seen);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_looks_tell_what_matters_and_all_get_their_turn() {
        let opener = |thread| Opener {
            thread,
            call: String::new(),
            used: (0, 0),
            writes: true,
            waits: thread != 299,
        };
        let (mut openers, mut looks) = ((0..300).map(opener).collect(), 0);
        review(&mut openers, |opener| {
            looks += 1;
            opener.waits
        });
        assert_eq!((looks, openers.len()), (ENOUGH + 1, 299));
        for _ in 0..300 / ENOUGH {
            review(&mut openers, |opener| opener.thread < 200);
        }
        assert_eq!(openers.len(), 200);
        review(&mut openers, |_| false);
        assert_eq!(openers, []);
    }
}
