//! The `Space` service: database usage by key prefix, and over time.

use std::collections::BTreeMap;
use std::sync::Arc;

use mvcc::{MvccError, Revision};
use proto::holdfastpb::{
    SpaceForecastRequest, SpaceForecastResponse, SpaceLoadRequest, SpaceLoadResponse, SpaceUsage, SpaceUsageRequest,
    SpaceUsageResponse, SpaceWriter, space_server,
};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status, async_trait};

use crate::handle::credentials::Credentials;
use crate::handle::local_member::LocalMember;
use crate::handle::status::run_blocking;
use crate::rpc::prefix::prefix_range;
use crate::tasks::load_samples;
use crate::telemetry::usage::{KeyUsage, ScanOptions, UsageByPrefix, directory, total};
use crate::threads::views::AppliedState;

/// Maximum concurrent scans; further callers wait.
const CONCURRENT_SCANS_MAX: usize = 1;

pub(super) struct SpaceService {
    member: Arc<LocalMember>,
    scan_permits: Arc<Semaphore>,
}

impl SpaceService {
    pub(super) fn new(member: Arc<LocalMember>) -> SpaceService {
        let scan_permits = Arc::new(Semaphore::new(CONCURRENT_SCANS_MAX));
        SpaceService { member, scan_permits }
    }
}

#[async_trait]
impl space_server::Space for SpaceService {
    async fn usage(&self, request: Request<SpaceUsageRequest>) -> Result<Response<SpaceUsageResponse>, Status> {
        let credentials = Credentials::from_request(&request).into_owned();
        let SpaceUsageRequest { prefix, top } = request.into_inner();
        let (first, end) = prefix_range(&prefix);
        let (first, end) = (first.into(), end.into());
        let require_read = |state: &AppliedState| {
            self.member
                .caller_in(state, &credentials)?
                .require_read(state, &first, &end)
        };
        require_read(&self.member.state())?;
        let permit = self
            .scan_permits
            .clone()
            .acquire_owned()
            .await
            .expect("the semaphore is never closed");
        let minute_ago = self.member.revision_a_minute_ago();
        // The client may have lost its permission while it waited for another scan.
        let state = self.member.state();
        require_read(&state)?;
        let revision = state.view.revision();
        let revision_log = self.member.revision_log.clone();
        let scanned = run_blocking(move || {
            let _permit = permit;
            let mut reader = revision_log.reader();
            let mut writers: BTreeMap<String, u64> = BTreeMap::new();
            let on_recent_change = |revision: Revision| {
                // Treat a read error as an unknown author. A request for the history of a key reports the error itself.
                let metadata = reader.get(revision.0).unwrap_or_default();
                if let Some(user) = metadata.user {
                    *writers.entry(user).or_default() += 1;
                }
            };
            let options = ScanOptions {
                prefix: &prefix,
                minute_ago,
            };
            let dirs = UsageByPrefix::scan(&state.view, &options, directory, on_recent_change)?;
            Ok((dirs.rows(), writers))
        });
        let scanned = scanned.await?;
        let (rows, writers) = scanned.map_err(|error: MvccError| self.member.handle_read_error(error))?;
        let mut writers: Vec<SpaceWriter> = writers
            .into_iter()
            .map(|(user, writes)| SpaceWriter {
                user,
                writes_last_minute: writes,
            })
            .collect();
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

    async fn load(&self, request: Request<SpaceLoadRequest>) -> Result<Response<SpaceLoadResponse>, Status> {
        self.member.caller(&request)?.require_root(&self.member.state())?;
        let _permit = self
            .scan_permits
            .acquire()
            .await
            .expect("the semaphore is never closed");
        load_samples::take_sample(&self.member).await?;
        Ok(Response::new(SpaceLoadResponse {
            load: Some(load_samples::record(&self.member).await?),
            header: self.member.header_of(&self.member.state()),
        }))
    }

    async fn forecast(
        &self,
        request: Request<SpaceForecastRequest>,
    ) -> Result<Response<SpaceForecastResponse>, Status> {
        self.member.caller(&request)?.require_user(&self.member.state())?;
        let forecast = sizing::forecast(&load_samples::record(&self.member).await?);
        Ok(Response::new(SpaceForecastResponse {
            header: self.member.header_of(&self.member.state()),
            text: forecast.to_string(),
            seconds_left: forecast.seconds_left(),
        }))
    }
}

fn to_wire(prefix: &[u8], sum: KeyUsage) -> SpaceUsage {
    SpaceUsage {
        prefix: prefix.to_vec().into(),
        keys: sum.keys,
        bytes: sum.bytes,
        past_bytes: sum.past_bytes,
        writes: sum.writes,
        writes_last_minute: sum.writes_last_minute,
    }
}
