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
    /// Creates a pace with an average interval of `mean`.
    pub(crate) fn new(seed: u64, mean: Duration) -> Self {
        Self {
            rng: Pcg64::seed_from_u64(seed),
            mean,
        }
    }

    /// Waits for 0.5 to 1.5 times the mean.
    pub(crate) async fn wait(&mut self) {
        let permille = self.rng.random_range(500..1500);
        tokio::time::sleep(self.mean * permille / 1000).await;
    }

    /// Returns true with a probability of 1/`n`.
    pub(crate) fn one_in(&mut self, n: u64) -> bool {
        self.rng.random_range(0..n) == 0
    }
}
