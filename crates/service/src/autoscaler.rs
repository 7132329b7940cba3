//! Chooses the number of replicas from their load.
//!
//! A change aims at the middle between the water marks. It is sized by the lowest load of a rise and the highest load
//! of a lull, so the load that caused it cannot cause the opposite change.

use dvs_api::service::{Load, Metric, Scaling};
use std::time::Duration;

/// How long the load must stay above the high mark.
const UP_AFTER: Duration = Duration::from_secs(3);

/// The recent load of one service.
#[derive(Debug, Default)]
pub(crate) struct Autoscaler {
    /// Since when the load is above the high mark, and its minimum.
    above: Option<(Duration, u64)>,
    /// Since when it is below the low mark, and its maximum.
    below: Option<(Duration, u64)>,
    /// Since when it is below, without any connection.
    idle: Option<Duration>,
}

impl Autoscaler {
    /// The next number of replicas. `total` counts waiting connections too. Unless it `is_complete`, the number does
    /// not fall.
    pub(crate) fn step(
        &mut self,
        scaling: &Scaling,
        desired: u32,
        total: Load,
        is_complete: bool,
        now: Duration,
    ) -> u32 {
        let load =
            u64::from(if scaling.metric == Metric::Cpu { total.cpu } else { total.connections });
        let [low, high, count] = [scaling.low, scaling.high, desired].map(u64::from);
        self.above = (load > high * count)
            .then(|| self.above.map_or((now, load), |(since, least)| (since, load.min(least))));
        self.below = (is_complete && load < low * count)
            .then(|| self.below.map_or((now, load), |(since, most)| (since, load.max(most))));
        self.idle =
            (self.below.is_some() && total.connections == 0).then(|| self.idle.unwrap_or(now));
        let needed =
            |load: u64| u32::try_from((2 * load).div_ceil(low + high)).unwrap_or(u32::MAX).max(1);
        let next = if desired == 0 {
            u32::from(total.connections > 0)
        } else if let Some((_, least)) = self.above.take_if(|it| now >= it.0 + UP_AFTER) {
            needed(least)
        } else if load < low && self.idle.is_some_and(|since| now >= since + scaling.down_after) {
            0
        } else if let Some((_, most)) = self.below.take_if(|it| now >= it.0 + scaling.down_after) {
            needed(most).min(desired)
        } else {
            desired
        };
        next.clamp(scaling.min, scaling.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{Rng, SeedableRng, rngs::StdRng};

    const SCALING: Scaling = Scaling {
        min: 0,
        max: 100,
        metric: Metric::Connections,
        low: 30,
        high: 70,
        down_after: Duration::from_secs(60),
    };

    /// The numbers of replicas that a service goes through in twenty minutes.
    fn history(start: u32, is_complete: bool, mut load: impl FnMut(u64) -> u32) -> Vec<u32> {
        let (mut scaler, mut counts) = (Autoscaler::default(), vec![start]);
        for second in 0..1200 {
            let total = Load { cpu: 0, connections: load(second) };
            counts.push(scaler.step(
                &SCALING,
                counts[counts.len() - 1],
                total,
                is_complete,
                Duration::from_secs(second),
            ));
        }
        counts.dedup();
        counts
    }

    #[test]
    fn a_noisy_load_never_reverses_a_change() {
        dvs_sim::seeds::run("a_noisy_load", 1000, |seed| {
            let mut random = StdRng::seed_from_u64(seed);
            let mean = random.random_range(2..3000);
            let counts = history(random.random_range(0..100), true, |_| {
                mean * random.random_range(75..125) / 100
            });
            assert!(counts.is_sorted() || counts.iter().rev().is_sorted(), "{counts:?}");
            assert!(mean <= SCALING.high * counts[counts.len() - 1], "{mean}: {counts:?}");
        });
    }

    #[test]
    fn bursts_and_pauses_are_ridden_out() {
        assert_eq!(history(1, true, |second| if second % 50 < 2 { 500 } else { 0 }), [1]);
        assert_eq!(history(1, true, |second| if second % 50 < 10 { 500 } else { 0 }), [1, 10]);
        assert_eq!(history(0, true, |second| if second < 10 { 500 } else { 0 }), [0, 1, 10, 0]);
        assert_eq!(history(5, false, |_| 0), [5]);
    }
}
