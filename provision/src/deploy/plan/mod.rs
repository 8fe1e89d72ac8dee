//! The second step: decides which commands to run on which hosts. Does no I/O.
//!
//! The plan depends only on the observed state, so an interrupted run needs no journal; only a recovery leaves a
//! record. The commands check again that each step is safe; the refusals here make sure that a run which cannot succeed
//! changes nothing.

pub(crate) mod applications;
mod certificates;
mod checks;
mod exposure;
mod identity;
mod invariants;
mod membership;
#[cfg(test)]
mod model_tests;
mod mounts;
mod protection;
pub(crate) mod rotation;
pub(crate) mod securing;
#[cfg(test)]
mod securing_tests;
mod settings;
mod standing;
#[cfg(test)]
pub(super) mod tests;

pub(crate) use certificates::signing_host;
pub(crate) use checks::is_known_member;
pub(crate) use exposure::check_new_cluster;
pub(crate) use identity::refuse_foreign;
pub(crate) use settings::foreign_listeners;

use self::certificates::LostCa;
use super::observe::{Backups, ClusterMember, Host, RecoveryRecord};
use crate::checks::QuotaChange;
use crate::command::guard::{Consent, Loss};
use crate::command::{CommandError, Hint, ShellCommand, shell_command};
use crate::config::{ClientEntry, ClusterId, StoragePrefix};
use crate::exit_code::Exit;

/// What the operator has allowed, and what earlier runs have recorded.
#[derive(Clone, Debug, Default)]
pub(crate) struct Intent {
    /// The path of the cluster's file, for the commands that refusals suggest.
    pub(crate) file: String,
    /// The applications in the file.
    pub(crate) clients: Vec<ClientEntry>,
    pub(crate) consents: Vec<Consent>,
    pub(crate) replace: Vec<String>,
    pub(crate) adopt: bool,
    pub(crate) overwrite_drift: bool,
    /// The id of the cluster that was last deployed from this file.
    pub(crate) known_cluster: Option<ClusterId>,
    /// Whether the run is that of a CI job, which keeps no such record.
    pub(crate) is_job: bool,
    /// The id of another cluster that the operator has confirmed as this file's.
    pub(crate) accepted_cluster: Option<ClusterId>,
    /// Whether the command has the flag for that.
    pub(crate) can_accept_cluster: bool,
    /// Whether this run has changed hosts, and so may have created the cluster that it finds.
    pub(crate) has_begun: bool,
    /// The hosts of the file that are left alone.
    pub(crate) skipped: Vec<String>,
    /// The hosts of the file that the run does without, because they are lost or have no Holdfast.
    pub(crate) absent: Vec<String>,
    /// The CA whose key the operator's machine has.
    pub(crate) saved_ca: Option<CaIdentity>,
    /// Known only for a restore, and while no host has data.
    pub(crate) backups: Backups,
    /// The number of voters, if a recovery has read it from the data. The records of the hosts may be older.
    pub(crate) voters: Option<usize>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CaIdentity {
    pub(crate) fingerprint: String,
    /// In Unix seconds.
    pub(crate) created: u64,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Action<'a> {
    /// Check the host, and the network to all others.
    Check(QuotaChange),
    Install,
    /// Copy the bucket's credentials and key.
    InstallSecrets,
    Adopt,
    /// Move the certificates of another CA aside.
    DiscardCertificates,
    /// Copy the saved CA to the host.
    RestoreCa,
    /// Take the CA from the encrypted backups of this store. With `may_fail`, the operator has accepted a new one.
    FetchCa {
        store: StoragePrefix,
        may_fail: bool,
    },
    /// Create the CA unless the host has it, and the host's own certificates.
    InitCa,
    /// Copy the CA from this host, and issue the host's own certificates with it.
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

impl Action<'_> {
    pub(crate) fn is_check(&self) -> bool {
        matches!(self, Action::Check(_))
    }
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
    /// The hosts that restart once more after these steps, in the second round of securing the cluster.
    pub(crate) second_round: Vec<&'a Host>,
    /// The host from which the others get the CA.
    pub(crate) signer: Option<&'a Host>,
    pub(crate) notes: Vec<String>,
    /// What the steps take away. Each loss needs the operator's consent.
    pub(crate) losses: Vec<Loss>,
    /// Why the plan must not be executed.
    refusals: Vec<String>,
    /// The next steps after the refusals.
    hints: Vec<Hint>,
}

/// The steps towards the cluster that `hosts` describe.
///
/// # Errors
/// When a step cannot succeed, or needs a flag that changes the plan.
pub(crate) fn deployment<'a>(hosts: &'a [Host], intent: &Intent) -> Result<Plan<'a>, CommandError> {
    let intent = &intent.continuing_recovery(hosts);
    let mut plan = checked(hosts, intent);
    mounts::guard(&mut plan, hosts, intent);
    membership::converge(&mut plan, hosts, intent);
    securing::complete(&mut plan, hosts, intent);

    let plan = plan.finish()?;
    invariants::assert_deployment(&plan, hosts, intent);
    Ok(plan)
}

/// The steps after which every host can restore a backup. None of them starts or stops a server.
pub(crate) fn before_restore<'a>(hosts: &'a [Host], intent: &Intent) -> Result<Plan<'a>, CommandError> {
    let intent = &intent.continuing_recovery(hosts);
    let mut plan = checked(hosts, intent);
    membership::refuse_etcd(&mut plan, hosts);
    membership::prepare_restore(&mut plan, hosts, intent);
    certificates::guard_restore(&mut plan, hosts, intent);

    let plan = plan.finish()?;
    invariants::assert_preparation(&plan, hosts, intent);
    Ok(plan)
}

/// The steps after which every survivor can start. Usually there are none, but a wrong address must not cost another
/// cluster its member.
pub(crate) fn before_recovery<'a>(hosts: &'a [Host], intent: &Intent) -> Result<Plan<'a>, CommandError> {
    let intent = &intent.continuing_recovery(hosts);
    let mut plan = checked(hosts, intent);
    membership::refuse_etcd(&mut plan, hosts);

    // The new cluster starts with this release's units, which need its binaries. No server restarts for them.
    let outdated = select(hosts, |host| host.needs_install && host.present.is_some());
    plan.together(Action::Install, &outdated);

    let lacking = select(hosts, |host| {
        host.has_usable_data() && (certificates::has_lost_certificates(host) || has_moved(host, hosts))
    });
    certificates::provide(&mut plan, hosts, &lacking, intent, LostCa::Replace);

    let plan = plan.finish()?;
    invariants::assert_preparation(&plan, hosts, intent);
    Ok(plan)
}

/// Has no steps. It fails if a host belongs to another cluster, or cannot take its settings.
pub(crate) fn before_comparison<'a>(hosts: &'a [Host], intent: &Intent) -> Result<Plan<'a>, CommandError> {
    let mut plan = checked(hosts, &intent.continuing_recovery(hosts));
    membership::refuse_etcd(&mut plan, hosts);
    plan.finish()
}

/// An empty plan, with the refusals and losses that follow from giving the hosts their settings.
fn checked<'a>(hosts: &'a [Host], intent: &Intent) -> Plan<'a> {
    let mut plan = Plan::default();
    identity::check(&mut plan, hosts, intent);
    exposure::guard(&mut plan, hosts, intent);
    settings::check(&mut plan, hosts, intent);
    securing::check(&mut plan, hosts, intent);
    protection::guard(&mut plan, hosts, intent);
    plan
}

/// The members of the cluster, if it has a quorum.
fn running_cluster(hosts: &[Host]) -> Option<&[ClusterMember]> {
    hosts
        .iter()
        .map(|host| &host.state.members[..])
        .find(|members| !members.is_empty())
}

fn has_moved(host: &Host, hosts: &[Host]) -> bool {
    let address = |host: &Host| (host.name().to_owned(), host.entry().address.clone());
    let addresses = hosts.iter().map(address).collect();
    host.state.observation.former_address(host.name(), &addresses).is_some()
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
    /// Adds what the operator has confirmed for an unfinished recovery.
    fn continuing_recovery(&self, hosts: &[Host]) -> Intent {
        let mut intent = self.clone();
        if let Some((recovered, record)) = RecoveryRecord::find(hosts) {
            let given_up = hosts.iter().filter(|host| record.gives_up(host));
            intent.replace.extend(given_up.map(|host| host.name().to_owned()));

            // A recovery changes the cluster's ID. Under the file's name, the new ID needs no second confirmation.
            let present = recovered.present.as_ref();
            let has_name_of_file = present.is_some_and(|present| present.token == recovered.spec().token);
            if has_name_of_file {
                intent.accepted_cluster = intent.accepted_cluster.or(recovered.state.cluster_id());
            }
        }
        intent
    }

    /// The members that the operator has allowed to remove.
    pub(crate) fn removed(&self) -> impl Iterator<Item = &str> {
        self.consents.iter().filter_map(|consent| match consent {
            Consent::Remove(name) => Some(name.as_str()),
            _ => None,
        })
    }

    fn deploy_command(&self) -> ShellCommand {
        shell_command!["provision", "deploy", self.file]
    }

    fn status_command(&self) -> ShellCommand {
        shell_command!["provision", "status", "--cluster", self.file]
    }

    fn recover_command(&self) -> ShellCommand {
        shell_command!["provision", "recover", "--cluster", self.file]
    }

    fn replaces(&self, host: &Host) -> bool {
        self.replace.iter().any(|name| name == host.name())
    }

    /// Whether the host has data that is to be kept.
    fn keeps_data(&self, host: &Host) -> bool {
        host.state.has_data && !self.replaces(host)
    }

    /// Whether the host's member continues, with its own data or with that of an etcd.
    fn keeps_member(&self, host: &Host) -> bool {
        self.keeps_data(host) || host.state.etcd_config.is_some()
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
        let sources = host.entry().origins.notes_for(problem);
        self.refusals.push(format!("{}: {problem}{sources}", host.name()));
    }

    /// Refuses because of a problem that is not one host's.
    fn refuse_cluster(&mut self, problem: &str) {
        self.refusals.push(problem.to_owned());
    }

    fn advise(&mut self, hint: Hint) {
        self.hints.push(hint);
    }

    fn lose(&mut self, consent: Consent, text: String) {
        self.losses.push(Loss { consent, text });
    }

    fn finish(self) -> Result<Plan<'a>, CommandError> {
        if self.refusals.is_empty() {
            Ok(self)
        } else {
            Err(CommandError::of_hosts(Exit::RefusedForSafety, self.refusals.join("\n")).with_hints(self.hints))
        }
    }
}
