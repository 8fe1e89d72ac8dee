//! Limits memory that clients can make a member hold. It never waits, because the holders of that memory may be waiting
//! for data behind this request.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tonic::Status;

/// A part with no more than this is not refused for the whole, so that clients who have used that up cannot block the
/// ordinary requests of others.
const PART_BYTES_MIN: usize = 2 << 20;

#[derive(Debug, Clone)]
pub(crate) struct MemoryBudget {
    own: Arc<Account>,
    whole: Option<Arc<Account>>,
}

#[derive(Debug)]
struct Account {
    /// What the memory is for, for the error.
    subject: &'static str,
    limit: usize,
    used: AtomicUsize,
}

/// Bytes of a budget, which are returned on drop.
#[derive(Debug)]
pub(crate) struct Reservation {
    budget: MemoryBudget,
    bytes: usize,
}

impl MemoryBudget {
    pub(crate) fn new(subject: &'static str, limit: usize) -> MemoryBudget {
        MemoryBudget {
            own: Arc::new(Account {
                subject,
                limit,
                used: AtomicUsize::new(0),
            }),
            whole: None,
        }
    }

    /// A budget whose reservations also count against this one.
    pub(crate) fn part(&self, subject: &'static str, limit: usize) -> MemoryBudget {
        MemoryBudget {
            whole: Some(self.own.clone()),
            ..MemoryBudget::new(subject, limit)
        }
    }

    pub(crate) fn reservation(&self) -> Reservation {
        Reservation {
            budget: self.clone(),
            bytes: 0,
        }
    }
}

impl Account {
    fn add(&self, bytes: usize) -> usize {
        self.used.fetch_add(bytes, Ordering::Relaxed) + bytes
    }

    fn refusal(&self) -> Status {
        Status::resource_exhausted(format!(
            "etcdserver: too many {}: they may take {} MiB",
            self.subject,
            self.limit >> 20
        ))
    }
}

impl Reservation {
    /// Reserves more, or fails and changes nothing.
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<(), Status> {
        let MemoryBudget { own, whole } = &self.budget;
        self.bytes += bytes;
        let used = own.add(bytes);
        let full_whole = whole
            .as_ref()
            .filter(|whole| whole.add(bytes) > whole.limit && used > PART_BYTES_MIN);
        let Some(refusal) = (used > own.limit).then_some(own).or(full_whole).map(|it| it.refusal()) else {
            return Ok(());
        };
        self.shrink(bytes);
        Err(refusal)
    }

    /// Returns up to `bytes`.
    pub(crate) fn shrink(&mut self, bytes: usize) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        for account in self.budget.whole.iter().chain([&self.budget.own]) {
            account.used.fetch_sub(bytes, Ordering::Relaxed);
        }
    }

    pub(crate) fn clear(&mut self) {
        self.shrink(self.bytes);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_have_their_own_limit_and_a_minimum_beyond_the_whole() {
        let whole = MemoryBudget::new("in all", 10 << 20);
        let [mut first, mut second] = [(); 2].map(|()| whole.part("here", 9 << 20).reservation());
        first.grow(9 << 20).unwrap();
        assert!(first.grow(1).unwrap_err().message().contains("here"));
        second.grow(PART_BYTES_MIN).unwrap();
        assert!(second.grow(1).unwrap_err().message().contains("in all"));
        drop(first);
        second.grow(7 << 20).unwrap();
    }
}
