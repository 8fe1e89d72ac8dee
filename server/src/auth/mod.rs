//! Tokens, which identify a client on each call once it has authenticated with a password.

mod jwt;
mod keys;
mod password;
mod simple;

use std::time::Duration;

use state_machine::{Auth, AuthChange, Identity};

pub(crate) use jwt::{JwtOptions, JwtTokens};
pub(crate) use password::{BCRYPT_COSTS, PasswordCache, hash};
pub(crate) use simple::SimpleTokens;

/// The configured kind of tokens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenSetting {
    /// No tokens.
    Off,
    /// Random tokens, kept in memory for this long after their last use.
    Simple(Duration),
    /// Signed tokens, which are not stored.
    Jwt(JwtOptions),
}

/// Issues and verifies tokens.
pub(crate) enum TokenProvider {
    /// Issues no tokens and accepts none.
    Off,
    /// See [`SimpleTokens`].
    Simple(SimpleTokens),
    /// See [`JwtTokens`].
    Jwt(Box<JwtTokens>),
}

/// The token is unknown, malformed or expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct InvalidToken;

impl TokenProvider {
    /// Creates tokens of the configured kind.
    ///
    /// # Errors
    /// Fails if a key is invalid. The error message says how to fix the key.
    pub(crate) fn new(setting: &TokenSetting) -> Result<TokenProvider, String> {
        Ok(match setting {
            TokenSetting::Off => TokenProvider::Off,
            TokenSetting::Simple(lifetime) => TokenProvider::Simple(SimpleTokens::new(*lifetime)),
            TokenSetting::Jwt(options) => TokenProvider::Jwt(Box::new(JwtTokens::new(options)?)),
        })
    }

    /// Applies the token changes that result from applied log entries.
    pub(crate) fn apply_changes(&self, changes: Vec<AuthChange>) {
        if let TokenProvider::Simple(tokens) = self {
            for change in changes {
                tokens.apply_change(change);
            }
        }
    }

    /// Whether the token may have been issued by a log entry that this member has not applied yet. `auth` is the local
    /// auth state, and `applied` is the local applied index.
    pub(crate) fn is_ahead(&self, token: &str, auth: &Auth, applied: u64) -> bool {
        match self {
            TokenProvider::Off => false,
            TokenProvider::Simple(tokens) => tokens.is_ahead(token, applied),
            // Enabling authentication does not raise the auth revision, so a token with the current revision may also
            // be ahead if authentication is still off locally.
            TokenProvider::Jwt(tokens) => tokens.claimed_revision(token).is_some_and(|revision| {
                revision > auth.revision() || revision == auth.revision() && !auth.is_enabled()
            }),
        }
    }

    /// Extends the lifetime of a simple token, as if it had been used.
    pub(crate) fn refresh(&self, token: &str) {
        if let TokenProvider::Simple(tokens) = self {
            tokens.user(token);
        }
    }

    /// The user that a token belongs to.
    pub(crate) fn identity(&self, token: &str, auth: &Auth) -> Result<Identity, InvalidToken> {
        match self {
            TokenProvider::Off => Err(InvalidToken),
            TokenProvider::Simple(tokens) => Ok(Identity {
                user: tokens.user(token).ok_or(InvalidToken)?,
                auth_revision: auth.revision(),
            }),
            TokenProvider::Jwt(tokens) => tokens.identity(token),
        }
    }
}
