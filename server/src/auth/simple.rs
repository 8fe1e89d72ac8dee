//! Random tokens that are kept in memory, such as `VfvOfLvVBYRDXaQS.76`. A token consists of sixteen letters and the
//! index of the log entry before the login. Every member learns a token when it applies the login entry.
//!
//! Only the letters are secret, and only the letters identify a token. The index is not compared, because etcd 3.4 and
//! earlier versions of Holdfast append the index of the login entry itself.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use state_machine::AuthChange;

use crate::sys::{clock, random};

const LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
const LENGTH: usize = 16;
/// The table is not swept for expired tokens until it holds at least this many tokens.
const SWEEP_THRESHOLD_MIN: usize = 1024;

/// The valid tokens.
pub(crate) struct SimpleTokens {
    /// How long a token is valid after its last use.
    lifetime: Duration,
    table: Mutex<TokenTable>,
}

struct TokenTable {
    by_token: HashMap<String, TokenEntry>,
    /// When there are this many tokens, issuing the next one removes the expired tokens.
    sweep_threshold: usize,
}

struct TokenEntry {
    user: String,
    expires_at: Instant,
}

impl SimpleTokens {
    /// Creates an empty token table.
    pub(crate) fn new(lifetime: Duration) -> SimpleTokens {
        SimpleTokens {
            lifetime,
            table: Mutex::new(TokenTable {
                by_token: HashMap::new(),
                sweep_threshold: SWEEP_THRESHOLD_MIN,
            }),
        }
    }

    /// The secret prefix of a new token, from the system's secure random generator.
    pub(crate) fn random_prefix() -> Result<String, getrandom::Error> {
        let mut part = String::with_capacity(LENGTH);
        while part.len() < LENGTH {
            let mut bytes = [0; LENGTH];
            random::fill_secure(&mut bytes)?;
            // Only bytes below 208 (4 * 52) are used, so that every letter is equally likely.
            let letters = bytes
                .iter()
                .filter(|byte| **byte < 208)
                .map(|byte| char::from(LETTERS[usize::from(*byte) % 52]));
            part.extend(letters.take(LENGTH - part.len()));
        }
        Ok(part)
    }

    pub(super) fn apply_change(&self, change: AuthChange) {
        let mut table = self.lock();
        match change {
            // An empty token comes from a member that uses another kind of token, so there is nothing to store.
            AuthChange::TokenIssued { token, .. } if token.is_empty() => {}
            AuthChange::TokenIssued { user, token } => {
                let now = clock::monotonic();
                if table.by_token.len() >= table.sweep_threshold {
                    table.by_token.retain(|_, entry| entry.expires_at > now);
                    table.sweep_threshold = SWEEP_THRESHOLD_MIN.max(2 * table.by_token.len());
                }
                let expires_at = now + self.lifetime;
                table
                    .by_token
                    .insert(secret_part(&token).to_owned(), TokenEntry { user, expires_at });
            }
            AuthChange::UserTokensRevoked(user) => {
                table.by_token.retain(|_, entry| entry.user != user);
            }
            AuthChange::AllTokensRevoked => table.by_token.clear(),
        }
    }

    /// Whether this member may not yet have applied the login that issued the token. `applied` is its applied index.
    pub(super) fn is_ahead(&self, token: &str, applied: u64) -> bool {
        let index = token.rsplit_once('.').and_then(|(_, index)| index.parse::<u64>().ok());
        index.is_some_and(|index| {
            index > applied || index == applied && !self.lock().by_token.contains_key(secret_part(token))
        })
    }

    /// Returns the token's user, and restarts the token's lifetime.
    pub(super) fn user(&self, token: &str) -> Option<String> {
        let (token, now) = (secret_part(token), clock::monotonic());
        let mut table = self.lock();
        let entry = table.by_token.get_mut(token)?;
        if entry.expires_at <= now {
            table.by_token.remove(token);
            return None;
        }
        entry.expires_at = now + self.lifetime;
        Some(entry.user.clone())
    }

    fn lock(&self) -> MutexGuard<'_, TokenTable> {
        // The table is consistent between any two calls, so a poisoned lock is safe to use.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn secret_part(token: &str) -> &str {
    token.split_once('.').map_or(token, |(letters, _)| letters)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn issued(user: &str, token: &str) -> AuthChange {
        AuthChange::TokenIssued {
            user: user.to_owned(),
            token: token.to_owned(),
        }
    }

    /// [AU-10]
    #[test]
    fn token_prefixes_are_random_letters() {
        let part = SimpleTokens::random_prefix().expect("random numbers");
        assert_eq!(part.len(), LENGTH);
        assert!(part.chars().all(|letter| letter.is_ascii_alphabetic()));
        assert_ne!(part, SimpleTokens::random_prefix().expect("random numbers"));
    }

    /// [AU-10]
    #[test]
    fn tokens_are_invalidated_by_expiry_user_change_or_auth_disable() {
        let tokens = SimpleTokens::new(Duration::from_secs(60));
        tokens.apply_change(issued("a", "one"));
        tokens.apply_change(issued("b", "two"));
        assert_eq!(tokens.user("one").as_deref(), Some("a"));
        assert_eq!(tokens.user("three"), None);
        tokens.apply_change(issued("root", ""));
        assert_eq!(tokens.user(""), None);
        tokens.apply_change(AuthChange::UserTokensRevoked("a".to_owned()));
        assert_eq!(tokens.user("one"), None);
        assert_eq!(tokens.user("two").as_deref(), Some("b"));
        tokens.apply_change(AuthChange::AllTokensRevoked);
        assert_eq!(tokens.user("two"), None);
        let brief = SimpleTokens::new(Duration::ZERO);
        brief.apply_change(issued("a", "one"));
        assert_eq!(brief.user("one"), None);
    }

    #[test]
    fn expired_tokens_are_swept() {
        let tokens = SimpleTokens::new(Duration::ZERO);
        for number in 0..10 * SWEEP_THRESHOLD_MIN {
            tokens.apply_change(issued("a", &number.to_string()));
        }
        assert!(tokens.lock().by_token.len() <= SWEEP_THRESHOLD_MIN);
    }
}
