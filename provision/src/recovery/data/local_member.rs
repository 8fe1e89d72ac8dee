//! The member of this host, for commands that replace its data: its directories, its service, its addresses.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;

use crate::client::{MemberAddress, MemberClient, MemberStatus};
use crate::command::{CommandError, ErrorKind, Hint, signals};
use crate::config::{Cluster, ClusterId, ClusterRecord, RecordedMember, Spec, Stage};
use crate::host::facts::{recorded_state, write_state};
use crate::host::{self, Host, MemberDirs, RealHost, ServerTool, UnitAction};
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::lock_host;
use crate::paths::SERVER_UNIT;
use crate::recovery::data::NewMember;
use crate::setup::execute::request_authentication;

/// How long the server may take to read its new data.
const SERVE_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for inspecting the database, which reads only a few pages.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Default, Args)]
pub(crate) struct ServiceArguments {
    /// Neither stop nor start holdfast.service, as the server was stopped manually
    #[arg(long)]
    no_service: bool,
    /// The member's data; for tests
    #[arg(long, value_name = "DIR", hide = true)]
    data_dir: Option<PathBuf>,
    /// The member's log, if it is in another directory; for tests
    #[arg(long, value_name = "DIR", hide = true)]
    wal_dir: Option<PathBuf>,
}

pub(crate) struct LocalMember<'a> {
    spec: &'a Spec,
    arguments: &'a ServiceArguments,
    host: Option<RealHost>,
    active: bool,
}

impl<'a> LocalMember<'a> {
    pub(crate) fn new(spec: &'a Spec, arguments: &'a ServiceArguments) -> Result<LocalMember<'a>, CommandError> {
        let host = if arguments.no_service {
            None
        } else {
            Some(RealHost::open(None)?)
        };
        let active = match &host {
            Some(host) => host.unit(SERVER_UNIT)?.active,
            None => false,
        };
        Ok(LocalMember {
            spec,
            arguments,
            host,
            active,
        })
    }

    /// Locks the host against other commands that change it. From here on this command completes its work even if its
    /// terminal is lost.
    ///
    /// # Errors
    /// When another command is changing the host.
    pub(crate) fn lock(&self, global: &GlobalArguments) -> Result<Option<host::files::lock::FileLock>, CommandError> {
        if self.has_service() {
            return lock_host(global).map(Some);
        }
        signals::ignore_hangup().map_err(host::file_error("handle", "signals"))?;
        Ok(None)
    }

    pub(crate) fn data_dir(&self) -> &Path {
        self.arguments
            .data_dir
            .as_deref()
            .unwrap_or(self.spec.data_dir.as_path())
    }

    pub(crate) fn wal_dir(&self) -> Option<&Path> {
        match (&self.arguments.wal_dir, &self.arguments.data_dir) {
            (None, None) => self.spec.wal_dir.as_ref().map(|dir| dir.as_path()),
            (given, _) => given.as_deref(),
        }
    }

    pub(crate) fn dirs(&self) -> MemberDirs<'_> {
        MemberDirs {
            data: self.data_dir(),
            wal: self.wal_dir(),
        }
    }

    /// Formats and mounts the data disk, and creates the directories that were lost. Restored files get the owner of their directory.
    pub(crate) fn prepare_dirs(&self) -> Result<(), CommandError> {
        if !self.has_service() {
            return Ok(());
        }
        // Without the disk, the restored data would lie below the mount point.
        if host::is_data_disk_unmounted(self.spec) || !host::disk_steps(self.spec).is_empty() {
            host::check_data_disk(self.spec).map_err(|error| error.with_kind(ErrorKind::RefusedForSafety))?;
            host::attach_data_disk(self.spec)?;
        }

        let account = RealHost::open(None)?.service_ids()?;
        let mut dirs = Vec::new();
        for (kind, dir) in self.dirs().with_kinds() {
            if kind.may_take(dir, account.map(|ids| ids.user))? {
                dirs.push(dir);
            }
        }
        dirs.extend(Some(self.spec.backup.dir.as_path()).filter(|dir| !dir.exists()));
        for dir in dirs {
            std::fs::create_dir_all(dir)
                .and_then(|()| std::fs::set_permissions(dir, Permissions::from_mode(0o700)))
                .and_then(|()| chown(dir, account.map(|ids| ids.user), account.map(|ids| ids.group)))
                .map_err(host::file_error("prepare", dir.display()))?;
        }
        Ok(())
    }

    /// Whether the unit is active or starting.
    pub(crate) fn is_active(&self) -> bool {
        self.active
    }

    pub(crate) fn has_service(&self) -> bool {
        self.host.is_some()
    }

    /// All peer URLs known on this host, each with the name of its member: from the configuration, from earlier runs, and
    /// from the member's own data. Only that data reflects every membership change, but it may be the reason for the
    /// restore, so it is left out if it cannot be read.
    ///
    /// # Errors
    /// When the state of the earlier runs cannot be read. It may name the only members that still run.
    pub(crate) fn known_peers(&self, tool: &ServerTool) -> Result<BTreeMap<String, String>, CommandError> {
        let configured = self.spec.cluster.listed().iter();
        let mut peers: BTreeMap<_, _> = configured
            .map(|member| (member.peer.to_string(), member.name.to_string()))
            .collect();

        let record = match &self.host {
            Some(host) => recorded_state(host)?.cluster,
            None => None,
        };
        let recorded = record.into_iter().flat_map(|record| record.members);
        peers.extend(recorded.map(|member| (member.peer, member.name)));

        let listed = MemberClient::connect(&MemberAddress::local(self.spec)).and_then(|mut own| own.members());
        for member in listed
            .or_else(|_| tool.peers(self.data_dir(), INSPECT_TIMEOUT))
            .unwrap_or_default()
        {
            peers.extend(member.peer_urls.iter().map(|url| (url.clone(), member.label())));
        }
        Ok(peers)
    }

    /// The cluster that this host has last joined or created.
    pub(crate) fn recorded_cluster(&self) -> Option<ClusterId> {
        recorded_state(self.host.as_ref()?).ok()?.cluster?.cluster_id
    }

    pub(crate) fn status(&self) -> Option<MemberStatus> {
        MemberClient::status_at(&MemberAddress::local(self.spec)).ok()
    }

    /// Whether the server says that its scrub has found damage.
    pub(crate) fn reports_damage(&self) -> bool {
        let client = MemberClient::connect(&MemberAddress::local(self.spec));
        let conditions = client.and_then(|mut client| client.conditions());
        conditions.is_ok_and(|conditions| !conditions.damage.is_empty())
    }

    /// A description of the member's status, if it responds and has a leader.
    pub(crate) fn describe_if_has_leader(&self) -> Option<String> {
        let status = self.status()?;
        let leader = status.leader_id?;
        Some(format!(
            "member {} of cluster {}, revision {}, led by {leader}",
            status.member_id, status.cluster_id, status.revision
        ))
    }

    /// Stops the server. If no systemd unit manages the server, the server must already be stopped.
    pub(crate) fn stop(&self) -> Result<(), CommandError> {
        match RealHost::open(None) {
            Ok(mut host) if self.has_service() => {
                host.act_on_unit(SERVER_UNIT, UnitAction::Stop)?;
            }
            _ if self.status().is_some() => {
                return Err(
                    CommandError::usage(format!("a server responds at {}", self.spec.local_client()))
                        .hint(Hint::text("stop it first")),
                );
            }
            _ => {}
        }
        Ok(())
    }

    /// Records the IDs of the new cluster. Otherwise `bootstrap` would take the data for that of a foreign cluster,
    /// because the other configured members have not joined yet. With `may_be_open`, the server enables authentication
    /// before it serves.
    pub(crate) fn record(&self, new: &NewMember<'_>, may_be_open: bool) -> Result<(), CommandError> {
        if !self.has_service() {
            return Ok(());
        }
        let mut host = RealHost::open(None)?;
        request_authentication(&mut host, &self.data_dir().to_string_lossy(), may_be_open)?;
        let mut state = recorded_state(&host)?;
        state.has_had_store = Some(true);
        let former = state.cluster.take().filter(|record| !record.is_single);
        let is_single = self.spec.cluster == Cluster::Single && former.is_none();

        let initial = new
            .initial_cluster
            .split(',')
            .filter_map(|member| member.split_once('='))
            .map(|(name, peer)| RecordedMember {
                name: name.to_owned(),
                peer: peer.to_owned(),
            });
        state.cluster = Some(ClusterRecord {
            stage: Stage::Member,
            is_single,
            cluster_id: Some(new.cluster_id()),
            member_id: Some(new.member_id()),
            // The former members stay on record, so that another restore finds them if they run.
            members: former.map_or_else(|| initial.filter(|_| !is_single).collect(), |record| record.members),
        });
        Ok(write_state(&mut host, &state)?)
    }

    /// Starts the server. If `alone` is set, the server needs no other member, so this also waits until it is healthy.
    pub(crate) fn start(&self, alone: bool) -> Result<(), CommandError> {
        if !self.has_service() {
            return Ok(());
        }
        let mut host = RealHost::open(None)?;
        // The operator may have disabled the unit to keep the server from starting on the old data, so enable the unit
        // again.
        if !host.unit(SERVER_UNIT)?.enabled {
            host.act_on_unit(SERVER_UNIT, UnitAction::Enable)?;
            host.reload_manager()?;
        }
        host.act_on_unit(SERVER_UNIT, UnitAction::Start)?;
        if alone {
            host.wait_until_serving(&MemberAddress::local(self.spec), SERVE_TIMEOUT)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::paths::STATE_FILE;

    #[test]
    fn damaged_state_is_not_taken_for_a_host_without_peers() {
        let root = tempfile::tempdir().expect("temporary directory");
        let host = RealHost::open(Some(root.path())).expect("a tree");
        let state = host.target().path(STATE_FILE);
        std::fs::create_dir_all(host::parent_dir(&state)).expect("a directory");
        std::fs::write(&state, "{").expect("a file");

        let member = LocalMember {
            spec: &crate::config::parse("", None).expect("valid"),
            arguments: &ServiceArguments {
                no_service: false,
                data_dir: None,
                wal_dir: None,
            },
            host: Some(host),
            active: false,
        };
        let tool = ServerTool::new(&root.path().join("holdfast"));
        let error = member.known_peers(&tool).expect_err("the state is damaged");
        assert!(error.to_string().contains(STATE_FILE), "{error}");
    }
}
