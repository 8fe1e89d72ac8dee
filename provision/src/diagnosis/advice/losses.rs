//! What the command of each step takes away. Does no I/O.
//!
//! Whether a command refuses is for that command to say. `recover`, `deploy` and the commands that change the membership
//! also show their plans, and need the operator's consent for any further loss.

use super::{Permits, Remedy, Step};
use crate::client::WriteRefusal;
use crate::config::ByteSize;
use crate::diagnosis::{Member, Observation, Situation};

impl Situation {
    /// Each loss as a clause.
    pub(super) fn losses(&self, remedy: &Remedy) -> Vec<String> {
        let lose = |loss: &str| vec![loss.to_owned()];
        let is_target = |member: &Member| remedy.run_on.is_empty() || remedy.run_on.contains(&member.name);
        let targets = self.observed().filter(|(member, _)| is_target(member));

        match &remedy.step {
            // A person who acts first changes the settings or the files, so the host's present plan says nothing.
            Step::Apply(permits) if remedy.action.is_some() => permits.losses().collect(),
            Step::Apply(permits) => targets.flat_map(|(_, host)| of_apply(host, permits)).collect(),
            Step::Deploy(_, permits) => {
                let overwrites = permits
                    .overwrites_drift
                    .then(|| "the edits on the hosts are overwritten".to_owned());
                permits.losses().chain(overwrites).collect()
            }
            Step::Upgrade if self.members.len() == 1 => lose("clients get no service while the server restarts"),

            Step::Recover(_) | Step::RecoverAtNewAddresses(_) | Step::ForceNewCluster(_) => {
                let losses = targets.flat_map(|(member, host)| host.obstacles.disk_losses(&member.name).0);
                losses.map(|loss| loss.text).collect()
            }
            Step::Repeat { is_restore: true, .. } => lose("writes that the restored data lacks are set aside"),
            Step::Replace(name) => lose(&format!(
                "{name} gives up its data, and copies that of the other members"
            )),

            // Only a scan of all keys would show whether the history must go, so the advice names the worst case.
            Step::RecoverSpace(_) if self.may_discard_history() => lose(
                "unless reclaiming free space is enough, it discards the history of all keys, which holdfast undo needs",
            ),

            Step::PruneBackups => targets.filter_map(|(_, host)| of_pruning(host)).collect(),
            Step::RemoveBackup(dir) => lose(&format!("nothing can be restored from {dir} any more")),
            Step::AllowBackupRemoval(_) => lose("the next backup may remove older ones"),
            Step::DisableAuthentication => lose("every client may read and write all keys"),

            // These refuse every loss themselves, or wait for the operator before it.
            Step::Bootstrap | Step::Join | Step::Reload | Step::RotateCa(_) | Step::Repeat { .. } => Vec::new(),

            Step::Look(_)
            | Step::StartServer { .. }
            | Step::EnableServer
            | Step::ContinueServer
            | Step::ThawServer
            | Step::ResetCrashCount
            | Step::StartUnits(_)
            | Step::EnableUnits(_)
            | Step::DisableUnits(_)
            | Step::UnmaskUnits(_)
            | Step::ReloadSystemd
            | Step::Reboot
            | Step::RetryKernel
            | Step::Upgrade
            | Step::CancelAddition(_)
            | Step::DisarmAlarms
            | Step::ForgetCommand(_)
            | Step::RecoverSpace(_)
            | Step::Defragment(_)
            | Step::BackUp(_)
            | Step::RenewCertificates { .. }
            | Step::OwnTrees(_)
            | Step::GrantAccess(..) => Vec::new(),
        }
    }

    /// A budget counts only the current keys, so `--recover-space` changes nothing for one.
    fn may_discard_history(&self) -> bool {
        self.refusals().any(|(_, refusal)| refusal.is_of_store())
            && !self.observations().all(|host| host.settings.is_compaction_off)
    }

    /// The refusals of writes that each member reports.
    pub(in crate::diagnosis) fn refusals(&self) -> impl Iterator<Item = (&Member, &WriteRefusal)> {
        self.members.iter().flat_map(|member| {
            let own = member.observation.as_ref().map(|observation| &observation.refusals);
            let refusals = own.or(self.response_of(member).map(|response| &response.conditions.refusals));
            refusals.into_iter().flatten().map(move |refusal| (member, refusal))
        })
    }
}

fn of_apply(host: &Observation, permits: &Permits) -> Vec<String> {
    let mut losses = Vec::from_iter(permits.losses());
    let Some(drift) = host.drift() else {
        return losses;
    };

    // The cure is a plan without losses and without an interruption.
    if drift.cure.is_none() {
        losses.extend(drift.losses.iter().cloned());
    }
    if drift.conflicts > 0 && permits.overwrites_drift {
        losses.push("files that were changed by hand are overwritten; a copy of each is kept".to_owned());
    }
    losses
}

fn of_pruning(host: &Observation) -> Option<String> {
    let bytes = host.disks.iter().map(|disk| disk.prunable).sum();
    let size = ByteSize::from_bytes(bytes).rounded();
    (bytes > 0).then(|| format!("at least {size} of the oldest backups are removed"))
}
