//! Reads the next batch of history for unsynced watchers, within the limit on response memory.
//!
//! A step is as large as the free memory allows. Without free memory it stays below the accounting threshold, so
//! watchers keep catching up; they wait only for a single revision that exceeds the threshold.

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;

use tokio::sync::Notify;
use tonic::Status;
use watchers::{CatchUp, Step};

use crate::response_memory::{MemoryPermit, UNCOUNTED_BYTES_MAX};
use crate::status::{of_lost_task, of_too_large};
use crate::this_member::Member;

/// A step, and the memory that its events hold.
pub(super) type Read = (Step, MemoryPermit);

/// Reads the next step. `late` is notified if the client then holds the memory for too long while others wait.
pub(super) async fn read(
    member: Arc<Member>,
    missed: CatchUp,
    late: Arc<Notify>,
) -> Result<Read, Status> {
    let missed = Arc::new(missed);
    let mut permit = MemoryPermit::default();
    loop {
        let turn = member.watches.history_permit().await;
        let (reader, missed) = (member.clone(), missed.clone());
        let attempt = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            try_read(&reader, &missed, permit)
        });
        match attempt.await.map_err(|lost| of_lost_task(&lost))?? {
            Break((step, permit)) => {
                permit.sent_by(&late);
                return Ok((step, permit));
            }
            // No state is held during the wait: it would keep the database file from shrinking.
            Continue(bytes) => {
                let taken = member.response_memory.take_eventually(bytes).await;
                permit = taken.map_err(of_too_large)?;
            }
        }
    }
}

/// Reads a step under `held` or under free memory; or returns the bytes to wait for.
fn try_read(
    member: &Member,
    missed: &CatchUp,
    held: MemoryPermit,
) -> Result<ControlFlow<Read, u64>, Status> {
    let (state, memory) = (member.state(), &member.response_memory);
    let mut bytes_max = memory.spare_bytes();
    loop {
        let plan = missed.plan(
            &state.view,
            usize::try_from(bytes_max).unwrap_or(usize::MAX),
        );
        let plan = plan.map_err(|fault| member.cannot_read(fault))?;
        let bytes = plan.bytes() as u64;
        let permit = if held.holds(bytes, memory) {
            held
        } else if let Some(permit) = memory.try_take(bytes).map_err(of_too_large)? {
            permit
        } else if bytes <= bytes_max {
            // Other responses have taken the spare memory meanwhile.
            bytes_max = UNCOUNTED_BYTES_MAX;
            continue;
        } else {
            return Ok(Continue(bytes));
        };
        let step = plan.read(|buffer| permit.kept_by(buffer));
        let step = step.map_err(|fault| member.cannot_read(fault))?;
        return Ok(Break((step, permit)));
    }
}
