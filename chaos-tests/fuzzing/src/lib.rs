//! Lets one seed determine a whole fuzz run, which bolero does not support.
//!
//! If `PROPTEST_RNG_SEED` is set, as in `make test`, the inputs depend on that seed alone.
//! Otherwise bolero generates random inputs for one second, and shrinks any input that fails.

use std::{env, thread};

use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg32;

/// Calls a closure with many byte strings. The calling crate must depend on bolero.
///
/// `inputs:` sets the number of strings in a seeded run (default 4000). Keep such a run to about a
/// second. `len_max:` limits their length (default 4096 bytes).
#[macro_export]
macro_rules! bytes {
    (inputs: $inputs:expr, len_max: $len_max:expr, $test:expr) => {{
        let test = $test;
        match $crate::seed() {
            Some(seed) => $crate::run(seed, $inputs, $len_max, test),
            None => ::bolero::check!().with_max_len($len_max).for_each(test),
        }
    }};
    (inputs: $inputs:expr, $test:expr) => {
        $crate::bytes!(inputs: $inputs, len_max: 4096, $test)
    };
    ($test:expr) => {
        $crate::bytes!(inputs: 4000, $test)
    };
}

/// Returns the seed in the environment. Panics if it is not a number.
pub fn seed() -> Option<u64> {
    let text = env::var("PROPTEST_RNG_SEED").ok()?;
    Some(text.parse().expect("PROPTEST_RNG_SEED is a number"))
}

/// Calls `test` with byte strings of at most `len_max` bytes. If it panics, prints the input.
pub fn run(seed: u64, inputs: usize, len_max: usize, mut test: impl FnMut(&[u8])) {
    let mut rng = Pcg32::seed_from_u64(seed);
    for _ in 0..inputs {
        // Most length checks are near the start of a message, so favour short inputs.
        let bound = len_max >> rng.random_range(0..8_u32);
        let mut input = Input(vec![0; rng.random_range(0..=bound)]);
        rng.fill(&mut input.0[..]);
        test(&input.0);
    }
}

struct Input(Vec<u8>);

impl Drop for Input {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("the input was {:02x?}", self.0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seed_alone_decides_the_inputs_and_every_length_occurs() {
        let inputs = |seed| {
            let mut all = Vec::new();
            run(seed, 4000, 64, |bytes| all.push(bytes.to_vec()));
            all
        };
        let first = inputs(1);
        assert_eq!(first, inputs(1));
        assert_ne!(first, inputs(2));
        for len in 0..=65 {
            assert_eq!(first.iter().any(|input| input.len() == len), len <= 64);
        }
    }
}
