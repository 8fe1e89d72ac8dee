//! The users of applications that were removed. A certificate names its user and outlives it, so such a name is never
//! used again: if `web` returns, its user and its certificates are called `web+2`, and then `web+3`.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// No application has this character in its name.
const SEPARATOR: char = '+';

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub(crate) struct RevokedUsers(pub(crate) BTreeSet<String>);

impl RevokedUsers {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The user that `application` has now.
    pub(crate) fn user_of(&self, application: &str) -> String {
        let earlier = self.0.iter().map(|user| split(user));
        let last = earlier.filter(|(name, _)| *name == application).max();
        join(application, last.map_or(1, |(_, number)| number.saturating_add(1)))
    }

    /// Adds what the existence of `user` proves: that the previous user of its application was revoked.
    pub(crate) fn add_predecessor(&mut self, user: &str) {
        let (application, number) = split(user);
        self.0.extend((number > 1).then(|| join(application, number - 1)));
    }
}

pub(crate) fn application_of(user: &str) -> &str {
    split(user).0
}

fn split(user: &str) -> (&str, u32) {
    let numbered = user.rsplit_once(SEPARATOR);
    let numbered = numbered.and_then(|(application, number)| Some((application, number.parse().ok()?)));
    numbered.unwrap_or((user, 1))
}

fn join(application: &str, number: u32) -> String {
    if number == 1 {
        application.to_owned()
    } else {
        format!("{application}{SEPARATOR}{number}")
    }
}
