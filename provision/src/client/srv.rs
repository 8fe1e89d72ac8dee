//! The DNS records for the discovery of members.

use std::sync::Arc;
use std::time::Duration;

use hickory_resolver::TokioResolver;
use hickory_resolver::proto::rr::RData;

use crate::command::runtime;

/// The services that etcd looks up: members with TLS, and without.
const SERVICES: [&str; 2] = ["_etcd-server-ssl._tcp", "_etcd-server._tcp"];
/// Time limit for both lookups.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The target of one record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SrvTarget {
    pub(crate) host: String,
    pub(crate) port: u16,
}

/// The members' records in `domain`.
///
/// # Errors
/// When no name server responds. A domain without records returns an empty list.
pub(crate) fn srv_targets(domain: &str) -> Result<Vec<SrvTarget>, SrvError> {
    let runtime = runtime::current_thread().map_err(|error| SrvError::Resolver(Arc::new(error)))?;
    let lookup = async {
        let resolver = TokioResolver::builder_tokio()
            .and_then(hickory_resolver::ResolverBuilder::build)
            .map_err(|error| SrvError::Resolver(Arc::new(error)))?;
        let mut targets = Vec::new();
        let mut failed = Ok(());
        for service in SERVICES {
            // The trailing dot keeps the resolver from appending search domains.
            match resolver.srv_lookup(format!("{service}.{domain}.")).await {
                Ok(found) => targets.extend(found.answers().iter().filter_map(|record| {
                    let RData::SRV(srv) = &record.data else {
                        return None;
                    };
                    let host = srv.target.to_utf8().trim_end_matches('.').to_owned();
                    Some(SrvTarget { host, port: srv.port })
                })),
                Err(error) if error.is_no_records_found() => {}
                Err(error) => failed = Err(SrvError::Resolver(Arc::new(error))),
            }
        }
        // Some name servers return an error for a missing record, so a failed lookup is an error only if no targets
        // were found at all.
        if targets.is_empty() {
            failed?;
        }
        targets.sort();
        targets.dedup();
        Ok(targets)
    };
    runtime
        .block_on(async { tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await })
        .unwrap_or(Err(SrvError::TimedOut))
}

/// Why the SRV records are unknown.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum SrvError {
    #[error("{0}")]
    Resolver(Arc<dyn std::error::Error + Send + Sync>),
    #[error("no name server responded within {} s", LOOKUP_TIMEOUT.as_secs())]
    TimedOut,
}
