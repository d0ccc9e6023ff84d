//! Seeded random timing and choices for a client.

use std::time::Duration;

use rand::prelude::*;
use rand_pcg::Pcg64;

#[derive(Clone, Debug)]
pub(crate) struct Pace {
    rng: Pcg64,
    mean: Duration,
}

impl Pace {
    /// One operation every `mean` or so.
    pub(crate) fn new(seed: u64, mean: Duration) -> Self {
        Self {
            rng: Pcg64::seed_from_u64(seed),
            mean,
        }
    }

    /// Waits between half of the mean and one and a half of it.
    pub(crate) async fn wait(&mut self) {
        let permille = self.rng.random_range(500..1500);
        tokio::time::sleep(self.mean * permille / 1000).await;
    }

    /// True once in `n` times.
    pub(crate) fn one_in(&mut self, n: u64) -> bool {
        self.rng.random_range(0..n) == 0
    }
}
