//! Tells a stream when the grants of its own user change. A change of other users does not wake it.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Waker};

use state_machine::{Auth, Grants};
use tokio::sync::Notify;
use tokio::sync::futures::OwnedNotified;

/// The latest users, and the streams that depend on them.
pub(crate) struct GrantChanges(Mutex<Subscriptions>);

struct Subscriptions {
    auth: Arc<Auth>,
    /// `None` has the anonymous streams.
    by_user: HashMap<Option<String>, Arc<Notify>>,
}

/// The grants of one user at one moment.
pub(crate) struct GrantWatch {
    changes: Arc<GrantChanges>,
    user: Option<String>,
    version: (u64, bool),
    grants: Grants,
    changed: Pin<Box<OwnedNotified>>,
    /// The waker that `changed` has.
    waker: Option<Waker>,
}

/// Differs between two states whose grants may differ. The revision alone does not, because enabling authentication keeps it.
pub(crate) fn version(auth: &Auth) -> (u64, bool) {
    (auth.revision(), auth.is_enabled())
}

impl GrantChanges {
    pub(crate) fn new(auth: Arc<Auth>) -> GrantChanges {
        GrantChanges(Mutex::new(Subscriptions {
            auth,
            by_user: HashMap::new(),
        }))
    }

    /// Calls `publish`, which makes `auth` visible, and wakes the streams of the changed users. No stream subscribes meanwhile.
    pub(crate) fn announce(&self, auth: &Arc<Auth>, publish: impl FnOnce()) {
        let mut subscriptions = self.lock();
        publish();
        let before = std::mem::replace(&mut subscriptions.auth, auth.clone());
        for (user, streams) in &subscriptions.by_user {
            if before.grants(user.as_deref()) != auth.grants(user.as_deref()) {
                streams.notify_waiters();
            }
        }
    }

    /// Every state that is loaded after this call has these grants or later ones.
    pub(crate) fn watch(self: &Arc<GrantChanges>, user: Option<String>) -> GrantWatch {
        let Subscriptions { auth, by_user } = &mut *self.lock();
        // Users without streams are dropped whenever the table would have to grow.
        if by_user.len() == by_user.capacity() {
            by_user.retain(|_, streams| Arc::strong_count(streams) > 1);
            by_user.reserve(by_user.len());
        }
        GrantWatch {
            changes: self.clone(),
            version: version(auth),
            grants: auth.grants(user.as_deref()),
            changed: Box::pin(by_user.entry(user.clone()).or_default().clone().notified_owned()),
            waker: None,
            user,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Subscriptions> {
        // A panic while publishing stops the member, so poisoning can be ignored.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl GrantWatch {
    /// Waits until the grants may have changed, and continues with the latest ones.
    pub(crate) async fn changed(&mut self) {
        self.changed.as_mut().await;
        *self = self.changes.watch(self.user.take());
    }

    /// Whether the grants have changed since the last call. `latest` is the published state. This is cheap enough for every
    /// event.
    pub(crate) fn take_change(&mut self, latest: &Auth) -> bool {
        if version(latest) == self.version {
            return false;
        }
        let next = self.changes.watch(self.user.take());
        std::mem::replace(self, next).grants != self.grants
    }

    /// Wakes the task when [`GrantWatch::take_change`] should be called.
    pub(crate) fn register(&mut self, context: &mut Context<'_>) {
        // Polling takes a lock that all streams of the user share.
        if self
            .waker
            .as_ref()
            .is_some_and(|waker| waker.will_wake(context.waker()))
        {
            return;
        }
        self.waker = Some(context.waker().clone());
        if self.changed.as_mut().poll(context).is_ready() {
            context.waker().wake_by_ref();
        }
    }
}
