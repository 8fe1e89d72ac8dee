//! Reproducible random choices for randomised tests.

use fastrand::Rng;

/// The generator for a seed. Tests use consecutive seeds, for which [`Rng::with_seed`] alone gives correlated
/// sequences.
pub fn generator(seed: u64) -> Rng {
    Rng::with_seed(seed).fork()
}

/// Short forms of the two most common choices.
pub trait Choices {
    /// True with a probability of 1 in `odds`.
    fn one_in(&mut self, odds: u64) -> bool;

    /// One of the values, of which there must be at least one.
    fn pick<T: Clone>(&mut self, from: &[T]) -> T;
}

impl Choices for Rng {
    #[inline]
    fn one_in(&mut self, odds: u64) -> bool {
        self.u64(..odds) == 0
    }

    fn pick<T: Clone>(&mut self, from: &[T]) -> T {
        self.choice(from).expect("there is a value to pick").clone()
    }
}

/// The seed of the test: the variable `TEST_SEED`, to replay a failure, or `default`.
///
/// # Panics
/// If the variable is not a number.
pub fn seed(default: u64) -> u64 {
    match std::env::var("TEST_SEED") {
        Ok(text) => text.parse().expect("TEST_SEED is a number"),
        Err(_) => default,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_seeds_give_independent_choices() {
        let digits: Vec<usize> = (0..=4_000).map(|seed| generator(seed).usize(..10)).collect();
        let mut pairs = [[0; 10]; 10];
        for pair in digits.windows(2) {
            pairs[pair[0]][pair[1]] += 1;
        }
        // Each pair is expected 40 times, with a standard deviation of 6.3.
        assert!(
            pairs.as_flattened().iter().all(|count| (15..=65).contains(count)),
            "{pairs:?}"
        );
    }
}
