//! Sets of addresses.

use std::ops::Range;

/// Sorted ranges that neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Ranges(Vec<Range<u64>>);

impl FromIterator<Range<u64>> for Ranges {
    fn from_iter<T: IntoIterator<Item = Range<u64>>>(ranges: T) -> Self {
        let mut all: Vec<_> = ranges.into_iter().filter(|range| !range.is_empty()).collect();
        all.sort_by_key(|range| range.start);
        all.dedup_by(|next, last| {
            let touches = next.start <= last.end;
            if touches {
                last.end = last.end.max(next.end);
            }
            touches
        });
        Ranges(all)
    }
}

impl Ranges {
    pub(crate) fn iter(&self) -> impl Iterator<Item = Range<u64>> {
        self.0.iter().cloned()
    }

    pub(crate) fn contains(&self, address: u64) -> bool {
        let next = self.0.get(self.0.partition_point(|range| range.end <= address));
        next.is_some_and(|range| range.start <= address)
    }

    pub(crate) fn union(&self, other: &Ranges) -> Ranges {
        self.iter().chain(other.iter()).collect()
    }

    pub(crate) fn minus(&self, other: &Ranges) -> Ranges {
        let mut rest = Vec::new();
        for Range { mut start, end } in self.iter() {
            let first = other.0.partition_point(|hole| hole.end <= start);
            for hole in other.0[first..].iter().take_while(|hole| hole.start < end) {
                rest.extend((start < hole.start).then_some(start..hole.start));
                start = hole.end;
            }
            rest.extend((start < end).then_some(start..end));
        }
        Ranges(rest)
    }

    pub(crate) fn intersection(&self, other: &Ranges) -> Ranges {
        self.minus(&self.minus(other))
    }

    /// Splits the set into groups of ranges with at most `limit` bytes each.
    pub(crate) fn batches(&self, limit: u64) -> Vec<Vec<Range<u64>>> {
        let (mut batches, mut room): (Vec<Vec<_>>, u64) = (Vec::new(), 0);
        for Range { mut start, end } in self.iter() {
            while start < end {
                if room == 0 {
                    batches.push(Vec::new());
                    room = limit;
                }
                let length = room.min(end - start);
                if let Some(batch) = batches.last_mut() {
                    batch.push(start..start + length);
                }
                (start, room) = (start + length, room - length);
            }
        }
        batches
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{Rng, SeedableRng, rngs::StdRng};

    fn bits(ranges: impl IntoIterator<Item = Range<u64>>) -> u64 {
        ranges.into_iter().flatten().fold(0, |bits, at| bits | 1 << at)
    }

    #[test]
    fn operations_agree_with_bit_masks() {
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..2000 {
            let [a, b]: [Ranges; 2] = [(); 2].map(|()| {
                let range = |_| {
                    let start = random.random_range(0..54);
                    start..start + random.random_range(0..10)
                };
                (0..5).map(range).collect()
            });
            let (x, y) = (bits(a.iter()), bits(b.iter()));
            assert_eq!(bits(a.union(&b).iter()), x | y);
            assert_eq!(bits(a.minus(&b).iter()), x & !y);
            assert_eq!(bits(a.intersection(&b).iter()), x & y);
            assert_eq!(bits(a.batches(7).concat()), x);
            assert!(a.batches(7).into_iter().all(|batch| bits(batch).count_ones() <= 7));
        }
    }
}
