//! The only source of randomness. Everything else receives a seed.

use std::hash::{BuildHasher, RandomState};

/// A seed that differs between processes and between calls. Good enough to randomize elections and ids; secrets need
/// [`fill_secure`].
pub(crate) fn seed() -> u64 {
    RandomState::new().hash_one(0u8)
}

/// Fills `bytes` with cryptographically secure random numbers.
///
/// # Errors
/// If the system has no random numbers.
pub(crate) fn fill_secure(bytes: &mut [u8]) -> Result<(), getrandom::Error> {
    getrandom::fill(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_seeds_differ() {
        assert_ne!(seed(), seed());
    }
}
