//! Decides which etcd is the predecessor of this host's member. All others are left alone.

use std::path::Path;

use crate::command::{CommandError, Hint};
use crate::config::Spec;
use crate::existing_etcd::{EtcdServer, RunningEtcd, Supervisor};
use crate::host::has_data;
use crate::host::systemd;
use crate::invocation::arguments::{ConfigVersion, GlobalArguments};
use crate::invocation::prepare::{WhenMissing, configuration};
use crate::paths::SERVER_UNIT;

const DEFAULT_CLIENT_PORT: u16 = 2379;

/// How the caller describes the member.
#[derive(Clone, Copy)]
pub(super) enum Wanted<'a> {
    Any,
    DataDir(&'a Path),
    /// The etcd with the data of this configuration, or else the one with its ports.
    Member(&'a Spec),
}

/// The etcd servers of this host.
pub(super) struct Candidates {
    pub(super) servers: Vec<EtcdServer>,
    /// Whether Holdfast has a member here, running or not. No etcd can then be adopted.
    pub(super) has_member: bool,
    configured: Option<Spec>,
}

impl Candidates {
    pub(super) fn find() -> Result<Candidates, CommandError> {
        let servers = EtcdServer::all()?;
        // The applied configuration would still be there after `--back`.
        let own = GlobalArguments::for_this_host(ConfigVersion::Edited);
        let configured = configuration(&own, WhenMissing::Refuse)
            .ok()
            .map(|configuration| configuration.spec);

        // After a rollback, the configuration describes data that etcd has.
        let is_etcds = |spec: &Spec| servers.iter().any(|server| server.runs_on(spec.data_dir.as_path()));
        let has_member = configured
            .as_ref()
            .is_some_and(|spec| has_data(spec) && !is_etcds(spec))
            || systemd::unit_state(SERVER_UNIT).as_deref() == Some("active");
        Ok(Candidates {
            servers,
            has_member,
            configured,
        })
    }

    /// The etcd to take over, if there is one.
    ///
    /// # Errors
    /// When several fit equally well.
    pub(super) fn select(&self, wanted: Wanted<'_>) -> Result<Option<&EtcdServer>, CommandError> {
        if self.has_member {
            return Ok(None);
        }
        let ranks: Vec<Option<u8>> = self.servers.iter().map(|server| self.rank(server, wanted)).collect();
        let Some(best) = ranks.iter().flatten().min().copied() else {
            return Ok(None);
        };
        let ranked = self.servers.iter().zip(ranks);
        let fitting: Vec<&EtcdServer> = ranked
            .filter(|(_, rank)| *rank == Some(best))
            .map(|(server, _)| server)
            .collect();
        match fitting[..] {
            [only] => Ok(Some(only)),
            _ => Err(CommandError::usage(format!(
                "several etcd servers run on this host, with their data in {}",
                describe(fitting)
            ))
            .hint(Hint::text(
                "name the one to take over with --data-dir, or with node.data_dir in a cluster's file",
            ))),
        }
    }

    /// The lowest rank wins. A server without a rank is not the wanted one.
    fn rank(&self, server: &EtcdServer, wanted: Wanted<'_>) -> Option<u8> {
        let has_data_of = |spec: &Spec| server.runs_on(spec.data_dir.as_path());
        match wanted {
            Wanted::DataDir(dir) => server.runs_on(dir).then_some(0),
            Wanted::Member(spec) if has_data_of(spec) => Some(0),
            _ if self.configured.as_ref().is_some_and(has_data_of) => Some(1),
            Wanted::Member(spec) => server.has_port_of(spec).then_some(2),
            Wanted::Any
                if server
                    .listeners()
                    .iter()
                    .any(|address| address.port() == DEFAULT_CLIENT_PORT) =>
            {
                Some(2)
            }
            Wanted::Any => Some(match RunningEtcd::read(server).map(|etcd| etcd.supervisor) {
                Ok(Supervisor::Unit(_) | Supervisor::StaticPod) => 3,
                Ok(Supervisor::Hand(_)) => 4,
                // This etcd runs in a container. If it is selected, the error explains how to move it.
                Err(_) => 5,
            }),
        }
    }

    /// Fails if the operator may mean an etcd, although the host has its member.
    pub(super) fn refuse_second_adoption(&self, wanted: Wanted<'_>) -> Result<(), CommandError> {
        let may_be_meant =
            |server: &&EtcdServer| self.rank(server, wanted).is_some() && RunningEtcd::read(server).is_ok();
        let meant: Vec<&EtcdServer> = self.servers.iter().filter(may_be_meant).collect();
        if !self.has_member || meant.is_empty() {
            return Ok(());
        }
        Err(CommandError::refused(format!(
            "this host already has a member of holdfast, and cannot have a second one; the etcd on {} is left alone",
            describe(meant)
        )))
    }
}

pub(super) fn describe<'a>(servers: impl IntoIterator<Item = &'a EtcdServer>) -> String {
    servers
        .into_iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}
