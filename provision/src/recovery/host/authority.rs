//! Decides which CA a host gets, once its data is chosen. A CA that the host or its data directory has needs no step here.

use serde_json::json;

use super::rebuild::Rebuild;
use crate::backup::catalog::clone_check::record_clone;
use crate::backup::ownership::HostIdentity;
use crate::backup::reading::ca;
use crate::backup::recorded_ca;
use crate::clock;
use crate::command::CommandError;
use crate::command::guard::Loss;
use crate::config::{Cluster, Spec, StoragePrefix, TlsMode};
use crate::output::StepStatus;
use crate::pki::{self, CaCopy, CertDir, MissingCertificates};
use crate::recovery::decision::{Decision, Way};
use crate::recovery::plan::{Action, Plan, Step};
use crate::recovery::request::Goal;

pub(super) enum CaChange {
    /// The encrypted backups of the chosen store have it.
    Take(CaCopy),
    /// The operator has put its key back.
    Keep,
    /// It is lost.
    Create,
    /// The host is a clone, which must not pass for its original.
    Replace,
}

pub(super) fn missing_certificates(spec: &Spec) -> Option<MissingCertificates> {
    let dir = CertDir::for_host(&spec.tls);
    pki::missing_certificates(spec, &dir, &pki::host_name(), clock::unix_seconds())
}

/// A key that the operator has put back does not count yet, because it may be outdated. A member of a cluster gets its
/// certificates from another host instead.
pub(super) fn lacks_ca(spec: &Spec) -> bool {
    let has_bundle = CertDir::for_host(&spec.tls).bundle_path().exists();
    spec.cluster == Cluster::Single && spec.tls.mode == TlsMode::ClusterCa && !has_bundle && !CaCopy::exists(spec)
}

/// Adds the step to `plan`, and the loss of a CA that is gone.
pub(super) fn plan(rebuild: &Rebuild<'_>, goal: Goal, decision: &Decision, plan: &mut Plan) -> Option<CaChange> {
    let spec = rebuild.spec;
    if !rebuild.member.has_service() || spec.tls.mode != TlsMode::ClusterCa {
        return None;
    }
    let change = if decision.way == Way::Rebuild && is_clone(rebuild, goal) {
        CaChange::Replace
    } else if lacks_ca(spec) {
        let (change, loss) = find(rebuild, decision.newest.source.origin);
        plan.losses.extend(loss);
        change
    } else {
        return None;
    };

    let text = match change {
        CaChange::Take(_) => "take the CA from the bucket, and issue this host's certificates",
        CaChange::Keep => "issue this host's certificates with the CA's key that it has",
        CaChange::Create => "create a CA, and issue this host's certificates",
        CaChange::Replace => {
            "give this copy of another machine a CA of its own, so that neither accepts the files of the other's applications"
        }
    };
    let starts_member = |step: &Step| matches!(step.action, Action::Rebuild | Action::Assemble);
    let position = plan.steps.iter().position(starts_member).unwrap_or(plan.steps.len());
    plan.steps
        .insert(position, Step::new(Action::SetUp, vec![rebuild.own.name.clone()], text));
    Some(change)
}

/// The newest CA of the store `origin`. An earlier one may have been replaced after a leak, so it needs the same consent as a
/// new one.
fn find(rebuild: &Rebuild<'_>, origin: StoragePrefix) -> (CaChange, Option<Loss>) {
    let (spec, mut loss) = (rebuild.spec, pki::new_ca_loss(rebuild.spec));
    let dir = CertDir::for_host(&spec.tls);
    let failure = match ca::fetch(spec, origin, rebuild.output) {
        Ok(Some(copy)) if copy.supersedes(&dir) => return (CaChange::Take(copy), None),
        fetched => fetched.err(),
    };

    let change = match dir.authority() {
        Err(_) => CaChange::Create,
        Ok(own) => {
            // A bucket that cannot be listed has needed a consent already.
            let recorded = ca::recorded(spec, origin, rebuild.output).unwrap_or_else(|_| recorded_ca(spec));
            let Some(later) = recorded.filter(|ca| ca.fingerprint != own.fingerprint() && ca.time >= own.created())
            else {
                return (CaChange::Keep, None);
            };
            loss.text = format!(
                "the store last had the CA {:.16}, but {} is the key of another. With that one, the present clients are \
                 locked out, and its earlier certificates work again. To keep the CA, first put its key there",
                later.fingerprint,
                dir.authority_path("ca.key").display()
            );
            CaChange::Keep
        }
    };
    loss.text
        .extend(failure.map(|error| format!(". The bucket may have it: {}", error.cause())));
    (change, Some(loss))
}

/// A clone that shares no backups with its original only knows that its disk is on another machine. For a single host,
/// `--force-new-cluster` is the way to become a store of its own. A member of a cluster needs it after a lost quorum too.
fn is_clone(rebuild: &Rebuild<'_>, goal: Goal) -> bool {
    let host = HostIdentity::new(rebuild.spec, None, rebuild.member.data_dir(), rebuild.state_dir());
    rebuild.is_alone() && (host.is_clone() || (host.has_arrived() && host.is_single && goal == Goal::ForceNewCluster))
}

impl CaChange {
    /// The fingerprints of the CAs that the host has in common with the chosen data's store. `None` if it gets a new one.
    pub(super) fn trusted(change: Option<&CaChange>, spec: &Spec) -> Option<Vec<String>> {
        match change {
            None => Some(pki::trusted_cas(spec)).filter(|trusted| !trusted.is_empty() || !CaCopy::exists(spec)),
            Some(CaChange::Take(copy)) => copy.trusted().ok(),
            Some(CaChange::Keep | CaChange::Create | CaChange::Replace) => None,
        }
    }

    pub(super) fn execute(self, rebuild: &Rebuild<'_>) -> Result<(), CommandError> {
        let (spec, host, now) = (rebuild.spec, pki::host_name(), clock::unix_seconds());
        let dir = CertDir::for_host(&spec.tls);
        let text = match self {
            CaChange::Take(copy) => copy.install(&dir).map(|()| "took the CA from the bucket".to_owned())?,
            CaChange::Keep => "issued this host's certificates".to_owned(),
            CaChange::Create => "created a CA, so all clients need new files".to_owned(),
            CaChange::Replace => {
                record_clone(spec, rebuild.state_dir())?;
                let kept = pki::replace_ca(&dir, spec, now)?;
                let kept = kept.map(|kept| {
                    format!(
                        ". The original's keys are in {}; delete them once you are sure that it has them",
                        kept.display()
                    )
                });
                format!(
                    "created a CA, so the clients of this store need new files{}",
                    kept.unwrap_or_default()
                )
            }
        };
        pki::issue_missing(&dir, spec, &host, now)?;
        rebuild.output.log(StepStatus::Changed, "pki", &text, json!({}));
        Ok(())
    }
}
