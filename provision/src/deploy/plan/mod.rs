//! The second step: decides which commands to run on which hosts. Does no I/O.
//!
//! The plan depends only on the observed state, so an interrupted run needs no journal. The commands check again that
//! each step is safe; the refusals here make sure that a run which cannot succeed changes nothing.

pub(crate) mod applications;
mod certificates;
mod identity;
mod membership;
mod settings;
#[cfg(test)]
mod tests;

pub(crate) use certificates::signing_host;
pub(crate) use identity::refuse_foreign;

use super::DeployError;
use super::observe::{ClusterMember, Host};
use crate::config::ClusterId;
use crate::exit_code::Exit;

/// What the operator has allowed, and what earlier runs have recorded.
#[derive(Clone, Debug, Default)]
pub(crate) struct Intent {
    pub(crate) remove: Vec<String>,
    pub(crate) replace: Vec<String>,
    pub(crate) adopt: bool,
    pub(crate) recreate: bool,
    pub(crate) overwrite_drift: bool,
    /// The id of the cluster that was last deployed from this file.
    pub(crate) known_cluster: Option<ClusterId>,
    /// The id of another cluster that the operator has confirmed as this file's.
    pub(crate) accepted_cluster: Option<ClusterId>,
    /// Whether this run has changed hosts, and so may have created the cluster that it finds.
    pub(crate) has_begun: bool,
    /// The hosts of the file that are left alone.
    pub(crate) skipped: Vec<String>,
    /// The fingerprint of the CA whose key the operator's machine has.
    pub(crate) saved_ca: Option<String>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Action<'a> {
    /// Check the host, and the network to all others.
    Check,
    Install,
    /// Copy the bucket's credentials and key.
    InstallSecrets,
    Adopt,
    /// Move the certificates of another CA aside.
    DiscardCertificates,
    /// Copy the saved CA to the host.
    RestoreCa,
    /// Create the CA unless the host has it, and the host's own certificates.
    InitCa,
    /// Get certificates from this host.
    GetCertificates(&'a Host),
    /// Create the cluster, or start a member that has data.
    Bootstrap,
    /// Configure the host of a recovered member, and start its timers. No failing check may hold up a recovery.
    FinishRecovery,
    /// Remove the member of a rebuilt host.
    RemoveLost(String),
    Remove(String),
    Join,
    /// Like `Join`, but moves old data aside.
    Replace,
    /// Try the server of the package, and install the package if the member is healthy with it.
    Upgrade,
    /// With `now`, without the cluster's lock.
    Apply {
        now: bool,
    },
}

/// An action that runs on these hosts in parallel.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Step<'a> {
    pub(crate) action: Action<'a>,
    pub(crate) hosts: Vec<&'a Host>,
}

#[derive(Debug, Default)]
pub(crate) struct Plan<'a> {
    pub(crate) steps: Vec<Step<'a>>,
    /// Whether further steps can be determined only after these.
    pub(crate) is_partial: bool,
    /// The host that has, or gets, the CA.
    pub(crate) signer: Option<&'a Host>,
    pub(crate) notes: Vec<String>,
    /// Why the plan must not be executed.
    refusals: Vec<String>,
}

/// The steps towards the cluster that `hosts` describe.
///
/// # Errors
/// When a step would lose data or settings without the operator's consent, or cannot succeed.
pub(crate) fn deployment<'a>(hosts: &'a [Host], intent: &Intent) -> Result<Plan<'a>, DeployError> {
    let mut plan = Plan::default();
    identity::check(&mut plan, hosts, intent);
    settings::check(&mut plan, hosts, intent);
    membership::converge(&mut plan, hosts, intent);
    plan.finish()
}

/// The steps after which every host can restore a backup. None of them starts or stops a server.
pub(crate) fn before_restore<'a>(hosts: &'a [Host], intent: &Intent) -> Result<Plan<'a>, DeployError> {
    let mut plan = Plan::default();
    identity::check(&mut plan, hosts, intent);
    settings::check(&mut plan, hosts, intent);
    membership::prepare_restore(&mut plan, hosts, intent);
    plan.finish()
}

/// The steps after which every member has certificates that it can renew. No setting is applied, so one that was changed
/// by hand does not delay the response to a leak.
pub(crate) fn before_rotation<'a>(hosts: &'a [Host], intent: &Intent) -> Result<Plan<'a>, DeployError> {
    let mut plan = Plan::default();
    identity::check(&mut plan, hosts, intent);
    plan.refusals.extend(identity::describe_split(hosts, intent));
    if let Some(members) = running_cluster(hosts) {
        membership::surplus(&mut plan, hosts, members, intent);
    }
    for host in hosts.iter().filter(|host| host.state.member.is_none()) {
        plan.refuse(host, "its member is not healthy; run provision deploy first");
    }
    certificates::provide(&mut plan, hosts, &leader_last(hosts), intent);
    plan.finish()
}

/// The members of the cluster, if it has a quorum.
fn running_cluster(hosts: &[Host]) -> Option<&[ClusterMember]> {
    hosts
        .iter()
        .map(|host| &host.state.members[..])
        .find(|members| !members.is_empty())
}

fn select<'a>(hosts: impl IntoIterator<Item = &'a Host>, keep: impl Fn(&Host) -> bool) -> Vec<&'a Host> {
    hosts.into_iter().filter(|host| keep(host)).collect()
}

fn leader_last<'a>(hosts: impl IntoIterator<Item = &'a Host>) -> Vec<&'a Host> {
    let mut hosts = Vec::from_iter(hosts);
    hosts.sort_by_key(|host| host.state.is_leader());
    hosts
}

impl Intent {
    fn replaces(&self, host: &Host) -> bool {
        self.replace.iter().any(|name| name == host.name())
    }

    /// Whether the host has data that is to be kept.
    fn keeps_data(&self, host: &Host) -> bool {
        host.state.has_data && !self.replaces(host)
    }
}

impl<'a> Plan<'a> {
    fn together(&mut self, action: Action<'a>, hosts: &[&'a Host]) {
        if !hosts.is_empty() {
            let hosts = hosts.to_vec();
            self.steps.push(Step { action, hosts });
        }
    }

    fn one_by_one(&mut self, action: &Action<'a>, hosts: &[&'a Host]) {
        for host in hosts {
            self.together(action.clone(), &[host]);
        }
    }

    fn refuse(&mut self, host: &Host, problem: &str) {
        self.refusals.push(format!("{}: {problem}", host.name()));
    }

    fn finish(self) -> Result<Plan<'a>, DeployError> {
        if self.refusals.is_empty() {
            Ok(self)
        } else {
            Err(DeployError {
                exit: Exit::RefusedForSafety,
                problems: self.refusals,
            })
        }
    }
}
