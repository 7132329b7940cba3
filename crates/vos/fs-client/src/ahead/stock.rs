//! A bounded map that gives its oldest entries back. Pure: time is given.

use rustc_hash::FxHashMap;
use std::collections::BTreeSet;
use std::hash::Hash;

/// At most `MOST` values, each with when it was put in.
#[derive(Debug)]
pub(super) struct Stock<K, V, const MOST: usize> {
    values: FxHashMap<K, (u64, V)>,
    by_age: BTreeSet<(u64, K)>,
}

impl<K, V, const MOST: usize> Default for Stock<K, V, MOST> {
    fn default() -> Self {
        Stock { values: FxHashMap::default(), by_age: BTreeSet::new() }
    }
}

impl<K: Copy + Ord + Hash, V, const MOST: usize> Stock<K, V, MOST> {
    /// Returns what has made room: the key's last value, or the oldest.
    pub(super) fn put(&mut self, now: u64, key: K, value: V) -> Option<(K, V)> {
        let replaced = self.take(&key).map(|old| (key, old));
        let over = if self.values.len() < MOST { replaced } else { self.take_oldest(u64::MAX) };
        self.values.insert(key, (now, value));
        self.by_age.insert((now, key));
        over
    }

    pub(super) fn get(&self, key: &K) -> Option<&V> {
        self.values.get(key).map(|(_, value)| value)
    }

    pub(super) fn take(&mut self, key: &K) -> Option<V> {
        let (time, value) = self.values.remove(key)?;
        self.by_age.remove(&(time, *key));
        Some(value)
    }

    /// Takes all that was put in before a time.
    pub(super) fn take_before(&mut self, time: u64) -> Vec<(K, V)> {
        std::iter::from_fn(|| self.take_oldest(time)).collect()
    }

    pub(super) fn take_oldest(&mut self, before: u64) -> Option<(K, V)> {
        let (_, key) = *self.by_age.first().filter(|(time, _)| *time < before)?;
        Some((key, self.take(&key)?))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_value_comes_out_once() {
        let mut stock = Stock::<char, u8, 2>::default();
        assert_eq!([stock.put(1, 'a', 1), stock.put(2, 'b', 2)], [None, None]);
        assert_eq!(stock.put(3, 'a', 3), Some(('a', 1)));
        assert_eq!(stock.put(4, 'c', 4), Some(('b', 2)));
        assert_eq!(stock.take_before(4), [('a', 3)]);
        assert_eq!([stock.take(&'c'), stock.take(&'c')], [Some(4), None]);
        assert!(stock.is_empty() && stock.by_age.is_empty());
    }
}
