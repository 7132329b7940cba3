//! A set that forgets its oldest member when it is full.

use std::collections::{BTreeSet, VecDeque};

#[derive(Debug)]
pub(super) struct Recent<T> {
    members: BTreeSet<T>,
    order: VecDeque<T>,
    most: usize,
}

impl<T: Ord + Copy> Recent<T> {
    pub(super) fn new(most: usize) -> Self {
        Recent { members: BTreeSet::new(), order: VecDeque::new(), most }
    }

    pub(super) fn insert(&mut self, member: T) {
        if self.members.insert(member) {
            self.order.push_back(member);
        }
        if self.order.len() > self.most
            && let Some(oldest) = self.order.pop_front()
        {
            self.members.remove(&oldest);
        }
    }

    pub(super) fn contains(&self, member: &T) -> bool {
        self.members.contains(member)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_goes() {
        let mut recent = Recent::new(2);
        [1, 2, 2, 3].into_iter().for_each(|member| recent.insert(member));
        assert_eq!([1, 2, 3].map(|member| recent.contains(&member)), [false, true, true]);
    }
}
