//! The `Space` service: database usage by key prefix.

use std::collections::BTreeMap;
use std::sync::Arc;

use mvcc::{Fault, Revision};
use proto::holdfastpb::{
    SpaceUsage, SpaceUsageRequest, SpaceUsageResponse, SpaceWriter, space_server,
};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status, async_trait};

use crate::prefix::keys_with;
use crate::status::of_lost_task;
use crate::this_member::Member;
use crate::usage::{Folders, Sum, total};

/// Maximum concurrent scans; further callers wait.
const AT_ONCE: usize = 1;

pub(super) struct Space {
    member: Arc<Member>,
    turns: Arc<Semaphore>,
}

impl Space {
    pub(super) fn new(member: Arc<Member>) -> Space {
        let turns = Arc::new(Semaphore::new(AT_ONCE));
        Space { member, turns }
    }
}

#[async_trait]
impl space_server::Space for Space {
    async fn usage(
        &self,
        request: Request<SpaceUsageRequest>,
    ) -> Result<Response<SpaceUsageResponse>, Status> {
        let caller = self.member.caller(&request)?;
        let SpaceUsageRequest { prefix, top } = request.into_inner();
        let (first, end) = keys_with(&prefix);
        caller.require_read(&self.member.state(), &first.into(), &end.into())?;
        let turn = self.turns.clone().acquire_owned().await;
        let turn = turn.expect("nobody closes it");
        let minute_ago = self.member.minute_ago();
        let state = self.member.state();
        let revision = state.view.revision();
        let chronicle = self.member.chronicle.clone();
        let looked = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            let mut reader = chronicle.reader();
            let mut writers: BTreeMap<String, u64> = BTreeMap::new();
            let see_fresh = |revision: Revision| {
                // Treat a read error as an unknown author; the history of a key reports the cause.
                let known = reader.of(revision.0).unwrap_or_default();
                if let Some(user) = known.user {
                    *writers.entry(user).or_default() += 1;
                }
            };
            let folders = Folders::of(&state.view, &prefix, minute_ago, see_fresh)?;
            Ok((folders.rows(), writers))
        });
        let looked = looked.await;
        let looked = looked.map_err(|lost| of_lost_task(&lost))?;
        let (rows, writers) = looked.map_err(|fault: Fault| self.member.cannot_read(fault))?;
        let writers = writers.into_iter().map(|(user, writes)| SpaceWriter {
            user,
            writes_last_minute: writes,
        });
        let mut writers: Vec<SpaceWriter> = writers.collect();
        writers.sort_by_key(|writer| std::cmp::Reverse(writer.writes_last_minute));
        let listed = match top {
            0 => rows.len(),
            top => rows.len().min(top as usize),
        };
        Ok(Response::new(SpaceUsageResponse {
            header: self.member.header(revision),
            more: (rows.len() - listed) as u64,
            all: Some(to_wire(&[], total(&rows))),
            writers,
            prefixes: rows[..listed]
                .iter()
                .map(|(prefix, sum)| to_wire(prefix, *sum))
                .collect(),
        }))
    }
}

fn to_wire(prefix: &[u8], sum: Sum) -> SpaceUsage {
    SpaceUsage {
        prefix: prefix.to_vec().into(),
        keys: sum.keys,
        bytes: sum.bytes,
        past_bytes: sum.past_bytes,
        writes: sum.writes,
        writes_last_minute: sum.writes_last_minute,
    }
}
