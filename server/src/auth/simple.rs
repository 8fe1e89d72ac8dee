//! Random tokens, kept in memory, such as `VfvOfLvVBYRDXaQS.76`: sixteen letters, and the index of the log entry
//! before the login. All members hold the same tokens, each since it applied the login.
//!
//! Only the letters are secret, and only they identify a token: members of etcd 3.4 and of earlier versions of Holdfast
//! put the index of the login itself after them.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use state_machine::AuthChange;

use crate::{clock, random};

const LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
const LENGTH: usize = 16;
/// Number of tokens above which expired ones are removed.
const SWEPT_FROM: usize = 1024;

/// The valid tokens.
pub struct SimpleTokens {
    /// How long a token is valid after its last use.
    lifetime: Duration,
    table: Mutex<Table>,
}

struct Table {
    by_token: HashMap<String, Given>,
    /// Number of tokens at which the next new one removes those that have expired.
    swept_from: usize,
}

struct Given {
    user: String,
    until: Instant,
}

impl SimpleTokens {
    /// Starts without tokens.
    pub fn new(lifetime: Duration) -> SimpleTokens {
        SimpleTokens {
            lifetime,
            table: Mutex::new(Table {
                by_token: HashMap::new(),
                swept_from: SWEPT_FROM,
            }),
        }
    }

    /// The secret prefix of a new token, from the system's secure random generator.
    pub(crate) fn first_part() -> Result<String, getrandom::Error> {
        let mut part = String::with_capacity(LENGTH);
        while part.len() < LENGTH {
            let mut bytes = [0; LENGTH];
            random::secret(&mut bytes)?;
            // 208 is 4 * 52, so every letter is equally likely.
            let letters = bytes.iter().filter(|byte| **byte < 208);
            let letters = letters.map(|byte| char::from(LETTERS[usize::from(*byte) % 52]));
            part.extend(letters.take(LENGTH - part.len()));
        }
        Ok(part)
    }

    pub(super) fn follow(&self, change: AuthChange) {
        let mut table = self.lock();
        match change {
            // Logged by a member that uses another kind of tokens.
            AuthChange::TokenGiven { token, .. } if token.is_empty() => {}
            AuthChange::TokenGiven { user, token } => {
                let now = clock::monotonic();
                if table.by_token.len() >= table.swept_from {
                    table.by_token.retain(|_, given| given.until > now);
                    table.swept_from = SWEPT_FROM.max(2 * table.by_token.len());
                }
                let until = now + self.lifetime;
                table
                    .by_token
                    .insert(letters(&token).to_owned(), Given { user, until });
            }
            AuthChange::UserTokensDropped(user) => {
                table.by_token.retain(|_, given| given.user != user);
            }
            AuthChange::AllTokensDropped => table.by_token.clear(),
        }
    }

    /// Whether the login of a token may follow the entry at `applied`.
    pub(super) fn is_ahead(&self, token: &str, applied: u64) -> bool {
        let index = token
            .rsplit_once('.')
            .and_then(|(_, index)| index.parse::<u64>().ok());
        index.is_some_and(|index| {
            index > applied
                || index == applied && !self.lock().by_token.contains_key(letters(token))
        })
    }

    /// The user that a token belongs to; its lifetime starts again.
    pub(super) fn user(&self, token: &str) -> Option<String> {
        let (token, now) = (letters(token), clock::monotonic());
        let mut table = self.lock();
        let given = table.by_token.get_mut(token)?;
        if given.until <= now {
            table.by_token.remove(token);
            return None;
        }
        given.until = now + self.lifetime;
        Some(given.user.clone())
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        // The table is consistent between any two calls.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn letters(token: &str) -> &str {
    token.split_once('.').map_or(token, |(letters, _)| letters)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn given(user: &str, token: &str) -> AuthChange {
        AuthChange::TokenGiven {
            user: user.to_owned(),
            token: token.to_owned(),
        }
    }

    /// [AU-10]
    #[test]
    fn tokens_are_letters_and_differ() {
        let part = SimpleTokens::first_part().expect("random numbers");
        assert_eq!(part.len(), LENGTH);
        assert!(part.chars().all(|letter| letter.is_ascii_alphabetic()));
        assert_ne!(part, SimpleTokens::first_part().expect("random numbers"));
    }

    /// [AU-10]
    #[test]
    fn tokens_end_with_their_time_their_user_or_authorization() {
        let tokens = SimpleTokens::new(Duration::from_secs(60));
        tokens.follow(given("a", "one"));
        tokens.follow(given("b", "two"));
        assert_eq!(tokens.user("one").as_deref(), Some("a"));
        assert_eq!(tokens.user("three"), None);
        tokens.follow(given("root", ""));
        assert_eq!(tokens.user(""), None);
        tokens.follow(AuthChange::UserTokensDropped("a".to_owned()));
        assert_eq!(tokens.user("one"), None);
        assert_eq!(tokens.user("two").as_deref(), Some("b"));
        tokens.follow(AuthChange::AllTokensDropped);
        assert_eq!(tokens.user("two"), None);
        let brief = SimpleTokens::new(Duration::ZERO);
        brief.follow(given("a", "one"));
        assert_eq!(brief.user("one"), None);
    }

    #[test]
    fn tokens_that_have_run_out_do_not_pile_up() {
        let tokens = SimpleTokens::new(Duration::ZERO);
        for number in 0..10 * SWEPT_FROM {
            tokens.follow(given("a", &number.to_string()));
        }
        assert!(tokens.lock().by_token.len() <= SWEPT_FROM);
    }
}
