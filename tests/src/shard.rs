//! A share of a list of tests.

use std::str::FromStr;

/// `K/N`: every Nth item of a list, from the Kth on. The N shards together hold each item once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shard {
    first: usize,
    count: usize,
}

impl Shard {
    /// The items of this shard.
    pub fn select<T>(self, items: Vec<T>) -> Vec<T> {
        items.into_iter().skip(self.first).step_by(self.count).collect()
    }
}

impl FromStr for Shard {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let (number, count) = text.split_once('/')?;
            let (number, count): (usize, usize) = (number.parse().ok()?, count.parse().ok()?);
            (1..=count).contains(&number).then(|| Shard { first: number - 1, count })
        };
        parse().ok_or("give K/N with 1 <= K <= N, such as 2/8")
    }
}

#[cfg(test)]
mod tests {
    use super::Shard;

    #[test]
    fn the_shards_hold_each_item_once() {
        let items = Vec::from_iter(0..10);
        for count in 1..=12 {
            let shards = (1..=count).map(|number| format!("{number}/{count}").parse::<Shard>());
            let mut all = Vec::from_iter(shards.flat_map(|it| it.unwrap().select(items.clone())));
            all.sort_unstable();
            assert_eq!(all, items);
        }
    }

    #[test]
    fn a_shard_outside_the_count_is_refused() {
        for text in ["0/3", "4/3", "1/0", "2", "a/b", "1/2/3", ""] {
            assert!(text.parse::<Shard>().is_err(), "{text}");
        }
    }
}
