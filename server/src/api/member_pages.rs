//! Provides the data for this member's HTTP endpoints: metrics, health checks and version.

use std::future::ready;
use std::sync::Arc;

use consensus::NodeId;
use http::{Extensions, HeaderMap};
use mvcc::{KeyRange, RangeQuery};
use nix::sys::resource::{Resource, getrlimit};
use serde_json::json;
use state_machine::AlarmKind;

use super::conditions::filling_prefixes;
use crate::config::{Config, ListenTls};
use crate::handle::credentials::CallMetadata;
use crate::handle::local_member::{LocalMember, MESSAGE_OVERHEAD};
use crate::http::{Alarms, CallLimits, CheckFuture, StatusProvider, Versions, remote_address};
use crate::sys::clock;
use crate::sys::memory_budget::BufferMemory;
use crate::tasks::prefix_metrics::PrefixMetricsCache;
use crate::telemetry::metrics::Metrics;

/// The data source for one member's HTTP endpoints.
pub(crate) struct MemberPages {
    pub member: Arc<LocalMember>,
    prefix_sizes: Arc<PrefixMetricsCache>,
    prefix_metrics: PrefixMetrics,
}

/// When `/metrics`, which is unauthenticated, may expose key prefixes.
#[derive(Debug, Clone, Copy)]
enum PrefixMetrics {
    Always,
    WhileAuthIsOff,
    Never,
}

impl MemberPages {
    /// Creates the data source for the client listeners, which also serve keys.
    pub(crate) fn new(member: Arc<LocalMember>, config: &Config) -> MemberPages {
        MemberPages {
            member,
            prefix_sizes: Arc::default(),
            prefix_metrics: if config.metrics_key_prefixes {
                PrefixMetrics::Always
            } else {
                PrefixMetrics::WhileAuthIsOff
            },
        }
    }

    /// Creates the data source for the separate metrics and HTTP listeners, whose callers may have no client
    /// certificate.
    pub(crate) fn for_separate_listeners(&self, config: &Config) -> MemberPages {
        let needs_certificate = matches!(
            &config.tls,
            Some(ListenTls::Files(tls)) if tls.client_auth || tls.ca_file.is_some()
        );
        MemberPages {
            member: self.member.clone(),
            prefix_sizes: self.prefix_sizes.clone(),
            prefix_metrics: match self.prefix_metrics {
                PrefixMetrics::WhileAuthIsOff if needs_certificate => PrefixMetrics::Never,
                same => same,
            },
        }
    }

    fn read(&self) -> Result<(), String> {
        // The health check only needs a read to succeed, so the key need not exist.
        let query = RangeQuery::new(KeyRange::Single("health".into()));
        let started = clock::monotonic();
        let result = self.member.state().view.range(&query);
        let (metrics, took) = (self.member.metrics(), clock::monotonic() - started);
        metrics.record_range(result.is_ok(), took);
        metrics.requests.observe(metrics.requests.range(), result.is_ok(), took);
        result.map(drop).map_err(|error| error.to_string())
    }
}

impl StatusProvider for MemberPages {
    fn metrics(&self) -> &Metrics {
        self.member.metrics()
    }

    fn refresh_metrics(&self) {
        let Metrics { server, mvcc, .. } = self.member.metrics();
        let state = self.member.state();
        let leads = self.member.leader() == self.member.identity().member.0;
        server.has_leader.set(i64::from(self.has_leader()));
        server.is_leader.set(i64::from(leads));
        server.is_learner.set(i64::from(self.member.is_learner()));
        server.proposals_committed.set(self.member.commit_index());
        server.proposals_applied.set(state.applied.index);
        let pending = i64::try_from(self.member.pending_requests()).unwrap_or(i64::MAX);
        server.proposals_pending.set(pending);
        let gauge = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
        let view = &state.view;
        mvcc.keys.set(gauge(view.live_keys()));
        mvcc.current_revision.set(view.revision().0);
        let compacted = view.compact_revision().map_or(-1, |revision| revision.0);
        mvcc.compact_revision.set(compacted);
        mvcc.auth_revision.set(gauge(state.auth.revision()));
        mvcc.db_total_size_in_bytes.set(state.size);
        mvcc.db_total_size_in_use_in_bytes.set(state.size_in_use);
        if let Some((major, minor)) = state.members.version_numbers() {
            let version = format!("{major}.{minor}");
            server.set_cluster_version(&version);
        }
    }

    fn prefix_metrics(&self) -> Option<String> {
        let is_allowed = match self.prefix_metrics {
            PrefixMetrics::Always => true,
            PrefixMetrics::WhileAuthIsOff => !self.is_auth_enabled(),
            PrefixMetrics::Never => false,
        };
        is_allowed.then(|| self.prefix_sizes.metrics(&self.member))
    }

    fn settings(&self) -> Vec<(&'static str, String)> {
        self.member.settings.borrow().labels()
    }

    fn member_urls(&self) -> Vec<String> {
        let state = self.member.state();
        state
            .members
            .iter()
            .flat_map(|member| member.client_urls.clone())
            .collect()
    }

    fn is_guard_refusing(&self) -> bool {
        filling_prefixes(&self.member).iter().any(|filling| filling.is_refused)
    }

    fn has_full_budget(&self) -> bool {
        let budgets = self.member.space.budgets();
        budgets.iter().any(|(budget, _)| budgets.is_full(budget))
    }

    fn connected_peers(&self) -> Vec<u64> {
        let (state, transport) = (self.member.state(), self.member.transport());
        state
            .members
            .iter()
            .map(|member| member.id.0)
            .filter(|id| transport.active_for(NodeId(*id)).is_some())
            .collect()
    }

    fn has_leader(&self) -> bool {
        self.member.leader() != 0
    }

    fn call_limits(&self) -> CallLimits {
        let limits = self.member.limits();
        CallLimits {
            message_bytes: limits.request_bytes + MESSAGE_OVERHEAD,
            slow_threshold: limits.slow_request,
        }
    }

    fn request_memory(&self, headers: &HeaderMap, extensions: &Extensions) -> BufferMemory {
        let credentials = CallMetadata::from_headers(headers).credentials(extensions.get());
        let owner = self.member.memory_owner(&credentials, remote_address(extensions));
        BufferMemory::new(self.member.request_memory.clone(), owner)
    }

    fn is_auth_enabled(&self) -> bool {
        self.member.state().auth.is_enabled()
    }

    fn is_learner(&self) -> bool {
        self.member.is_learner()
    }

    fn alarms(&self) -> Alarms {
        let state = self.member.state();
        Alarms {
            no_space: state.alarms.any(AlarmKind::NoSpace),
            corrupt: state.alarms.any(AlarmKind::Corrupt),
        }
    }

    fn serializable_read(&self) -> CheckFuture<'_> {
        Box::pin(ready(self.read()))
    }

    fn linearizable_read(&self) -> CheckFuture<'_> {
        Box::pin(async {
            if self.member.consensus.is_replication_stalled() {
                return Err("this member's entries reach no quorum".to_owned());
            }
            let state = self.member.linearizable_state().await;
            state.map_err(|status| status.message().to_owned())?;
            self.read()
        })
    }

    fn variables(&self) -> String {
        let member = &self.member;
        let state = member.state();
        let leads = member.leader() == member.identity().member.0;
        let status = json!({
            "id": member.identity().member.to_string(),
            "term": member.consensus.term(),
            "vote": format!("{:x}", member.consensus.vote()),
            "commit": member.commit_index(),
            "lead": format!("{:x}", member.leader()),
            "raftState": if leads { "StateLeader" } else { "StateFollower" },
            "applied": state.applied.index,
            "progress": {},
            "leadtransferee": "0",
        });
        let arguments: Vec<String> = std::env::args_os()
            .map(|argument| argument.to_string_lossy().into_owned())
            .collect();
        let files = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft);
        let members = [
            ("cmdline", json!(without_secrets(arguments))),
            ("file_descriptor_limit", json!(files)),
            ("memstats", json!({})),
            ("raft.status", status),
        ];
        let lines: Vec<String> = members
            .into_iter()
            .map(|(name, value)| format!("{:?}: {value}", name))
            .collect();
        format!("{{\n{}\n}}\n", lines.join(",\n"))
    }

    fn versions(&self) -> Versions {
        let version = self.member.state().members.version().map(str::to_owned);
        // The storage version always follows the cluster version, so the same value is reported for both.
        Versions {
            cluster: version.clone(),
            storage: version,
        }
    }
}

/// Hides the values of the flags that can have a password or a key prefix, because `/debug/vars` needs no user.
fn without_secrets(mut arguments: Vec<String>) -> Vec<String> {
    const HIDDEN: &str = "[hidden]";
    let is_secret = |flag: &str| {
        matches!(
            flag.trim_start_matches('-'),
            "discovery-password" | "discovery-user" | "prefix-budgets"
        )
    };
    let mut follows_flag = false;
    for argument in &mut arguments {
        let is_value = std::mem::replace(&mut follows_flag, is_secret(argument));
        match argument.split_once('=') {
            _ if is_value => HIDDEN.clone_into(argument),
            Some((flag, _)) if is_secret(flag) => *argument = format!("{flag}={HIDDEN}"),
            _ => {}
        }
    }
    arguments
}
