//! Passwords and their bcrypt hashes, as in etcd.

use std::collections::HashSet;
use std::ops::RangeInclusive;
use std::sync::{Mutex, MutexGuard, PoisonError};

use sha2::{Digest, Sha256};

/// The costs that bcrypt supports. The number of rounds is 2 to the power of the cost.
pub(crate) const BCRYPT_COSTS: RangeInclusive<u32> = 4..=31;
/// The maximum length of a password in bytes. bcrypt ignores any bytes beyond this length.
const BYTES_MAX: usize = 72;
/// More passwords than a store has in use; their digests take 2 MiB. Replaced passwords go only when the cache is full.
const CACHED_MAX: usize = 1 << 15;

/// Why a password could not be hashed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PasswordError {
    /// The password is too long. The message matches the bcrypt library that etcd uses.
    #[error("bcrypt: password length exceeds 72 bytes")]
    TooLong,
    /// The system provides no random numbers.
    #[error("cannot generate a salt: {0}")]
    Salt(#[from] getrandom::Error),
    /// Any other failure. The cause is omitted, so that the password cannot leak.
    #[error("cannot hash a password")]
    Hash,
}

/// Hashes a password in the `$2a$…` format. Hashing is slow on purpose, so call this function on a thread that may
/// block.
pub(crate) fn hash(password: &str, cost: u32) -> Result<String, PasswordError> {
    if password.len() > BYTES_MAX {
        return Err(PasswordError::TooLong);
    }
    let mut salt = [0; 16];
    crate::sys::random::fill_secure(&mut salt)?;
    let parts = bcrypt::hash_with_salt(password, cost, salt).map_err(|_| PasswordError::Hash)?;
    Ok(parts.format_for_version(bcrypt::Version::TwoA))
}

/// Whether a password matches a hash. This function is as slow as [`hash`].
fn matches(password: &str, hash: &str) -> bool {
    bcrypt::verify(password, hash).unwrap_or(false)
}

/// Checks passwords, and needs bcrypt only once for a correct one.
///
/// When a member fails, all its clients log in at the other members at once, because their tokens have expired there.
/// Patroni gives a login 3 s, repeats it, and demotes its primary after 10 s.
#[derive(Default)]
pub(crate) struct PasswordCache {
    /// The digests of a hash and its password. The hash has a salt, and changes with the password.
    verified: Mutex<HashSet<[u8; 32]>>,
}

impl PasswordCache {
    /// Whether a password matches a hash. For a wrong password, this function is always as slow as [`hash`].
    pub(crate) fn matches(&self, password: &str, hash: &str) -> bool {
        let digest = Sha256::new().chain_update(Sha256::digest(hash)).chain_update(password);
        let digest: [u8; 32] = digest.finalize().into();
        if self.lock().contains(&digest) {
            return true;
        }
        if !matches(password, hash) {
            return false;
        }

        let mut verified = self.lock();
        if verified.len() >= CACHED_MAX {
            verified.clear();
        }
        verified.insert(digest);
        true
    }

    fn lock(&self) -> MutexGuard<'_, HashSet<[u8; 32]>> {
        // The set is consistent between any two calls.
        self.verified.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// [AU-5]
    #[test]
    fn hash_matches_only_its_password() {
        let hashed = hash("secret", 4).expect("hashed");
        assert!(hashed.starts_with("$2a$04$"), "{hashed}");
        assert!(matches("secret", &hashed));
        assert!(!matches("Secret", &hashed));
        assert!(!matches("secret", ""));
        let empty = hash("", 4).expect("hashed");
        assert!(matches("", &empty) && !matches("x", &empty));
    }

    #[test]
    fn cache_keeps_only_correct_passwords_and_only_for_their_hash() {
        let cache = PasswordCache::default();
        let [old, new] = ["old", "new"].map(|password| hash(password, 4).expect("hashed"));
        for _ in 0..2 {
            assert!(cache.matches("old", &old) && cache.matches("new", &new));
            assert!(!cache.matches("old", &new) && !cache.matches("new", &old) && !cache.matches("", &old));
            assert_eq!(cache.lock().len(), 2);
        }
    }

    /// [AU-5]
    #[test]
    fn a_password_of_more_than_72_bytes_is_refused() {
        hash(&"p".repeat(72), 4).expect("hashed");
        let error = hash(&"p".repeat(73), 4).expect_err("too long");
        assert_eq!(error.to_string(), "bcrypt: password length exceeds 72 bytes");
    }

    /// Holdfast also verifies hashes that were made by Go's bcrypt library.
    #[test]
    fn go_bcrypt_hashes_verify() {
        let go_hash = "$2a$10$XajjQvNhvvRt5GSeFk1xFeyqRrsxkhBkUiQeg0dt.wU1qD4aFDcga";
        assert!(matches("allmine", go_hash));
    }
}
