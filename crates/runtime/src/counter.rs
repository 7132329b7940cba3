//! Keeps exported counters monotonic. Prometheus reads any decrease as a restart from zero.

/// Accumulates the increases of a sum whose terms can vanish.
#[derive(Debug, Default)]
pub struct Counter {
    last: u64,
    total: u64,
}

impl Counter {
    /// Takes the current sum and returns the total.
    pub fn observe(&mut self, sum: u64) -> u64 {
        self.total += sum.saturating_sub(self.last);
        self.last = sum;
        self.total
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn growth_after_a_decrease_is_counted() {
        let mut counter = super::Counter::default();
        assert_eq!([5, 9, 2, 6, 0].map(|sum| counter.observe(sum)), [5, 9, 9, 13, 13]);
    }
}
