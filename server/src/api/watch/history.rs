//! Reads the next batch of history for unsynced watchers, within the limit on response memory.
//!
//! Each batch (a step) is as large as the free memory allows. If no memory is free, a step stays below the size at
//! which responses count against the limit, so watchers keep catching up. Watchers wait for memory only if a single
//! revision exceeds that size.

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;

use tokio::sync::Notify;
use tonic::Status;
use watchers::{CatchUp, CatchUpStep};

use crate::handle::local_member::LocalMember;
use crate::handle::status::{from_join_error, from_memory_error};
use crate::rpc::response_memory::{MemoryPermit, UNCOUNTED_BYTES_MAX};
use crate::sys::memory_budget::Owner;

/// A batch of history, and the memory permit for its events.
pub(super) type HistoryStep = (CatchUpStep, MemoryPermit);

/// Reads the next step. `late` is notified if the client holds the step's memory for too long while other requests wait
/// for memory.
pub(super) async fn read_step(
    member: Arc<LocalMember>,
    owner: Owner,
    missed: CatchUp,
    late: Arc<Notify>,
) -> Result<HistoryStep, Status> {
    let missed = Arc::new(missed);
    let mut permit = MemoryPermit::default();
    loop {
        let read_permit = member.watches.history_permit().await;
        let (reader, of_step, missed) = (member.clone(), owner.clone(), missed.clone());
        let attempt = tokio::task::spawn_blocking(move || {
            let _read_permit = read_permit;
            try_read(&reader, &of_step, &missed, permit)
        });
        match attempt.await.map_err(|lost| from_join_error(&lost))?? {
            Break((step, permit)) => {
                permit.mark_sending(&late);
                return Ok((step, permit));
            }
            // Do not hold a database snapshot while waiting: it would keep the file from shrinking.
            Continue(bytes) => {
                let acquired = member.response_memory.acquire_with_retry(&owner, bytes).await;
                permit = acquired.map_err(from_memory_error)?;
            }
        }
    }
}

/// Reads a step if the permit `held` or the free memory covers it. Otherwise returns the number of bytes to wait for.
fn try_read(
    member: &LocalMember,
    owner: &Owner,
    missed: &CatchUp,
    held: MemoryPermit,
) -> Result<ControlFlow<HistoryStep, u64>, Status> {
    let (state, memory) = (member.state(), &member.response_memory);
    let mut bytes_max = memory.spare_bytes();
    loop {
        let plan = missed
            .plan(&state.view, usize::try_from(bytes_max).unwrap_or(usize::MAX))
            .map_err(|fault| member.handle_read_error(fault))?;
        let bytes = plan.bytes() as u64;
        let permit = if held.covers(bytes, memory) {
            held
        } else if let Some(permit) = memory.try_acquire(owner, bytes).map_err(from_memory_error)? {
            permit
        } else if bytes <= bytes_max {
            // Other responses have taken the spare memory meanwhile, so retry with a step that is too small to need a
            // permit.
            bytes_max = UNCOUNTED_BYTES_MAX;
            continue;
        } else {
            return Ok(Continue(bytes));
        };
        let step = plan
            .read(|buffer| permit.attach_to(buffer))
            .map_err(|fault| member.handle_read_error(fault))?;
        return Ok(Break((step, permit)));
    }
}
