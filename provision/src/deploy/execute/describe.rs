//! The actions of a plan in words.

use crate::deploy::context::Context;
use crate::deploy::observe::Host;
use crate::deploy::plan::Action;

/// The phase of an action, and what it does on a host.
pub(crate) fn describe(context: &Context<'_>, action: &Action<'_>, host: &Host) -> (&'static str, String) {
    let version = host.remote.machine().package.map(|it| it.version).unwrap_or_default();
    let restart = match (host.needs_restart, host.state.is_leader() && context.remotes.len() > 1) {
        (false, _) if host.needs_reload => ", reload the member",
        (false, _) => "",
        (true, false) => ", restart the member",
        (true, true) => ", hand leadership over, restart the member",
    };
    let apply = if let Some(round) = host.round {
        format!("{round}{restart}")
    } else if host.has_manual_config {
        format!("replace provision.toml, keeping a copy{restart}")
    } else {
        format!("apply the configuration{restart}")
    };
    let (phase, text) = match action {
        Action::Check(_) if host.checks_only_settings() => ("check", "check that the new settings suit the host"),
        Action::Check(_) => ("check", "check the host and its network to the others"),
        Action::Install => ("package", &*format!("install version {version}")),
        Action::InstallSecrets => ("backup", "copy the files for the access to the bucket"),
        Action::Adopt => ("adopt", "replace etcd with holdfast, on the same data"),
        Action::DiscardCertificates => ("pki", "move the certificates of another CA aside"),
        Action::RestoreCa => {
            let path = context.secrets.ca_path();
            ("pki", &*format!("install the CA from {}", path.display()))
        }
        Action::FetchCa { .. } => ("pki", "take the CA from the bucket"),
        Action::InitCa if host.state.pki.authority.is_some() => ("pki", "issue certificates"),
        Action::InitCa => ("pki", "set up the CA, issue certificates"),
        Action::GetCertificates(signer) => (
            "pki",
            &*format!("copy the CA from {}, issue certificates", signer.name()),
        ),
        Action::Bootstrap if host.state.member.is_some() => ("config", &*apply),
        Action::Bootstrap if host.state.has_data => ("start", "start the member"),
        Action::Bootstrap => ("start", "start as a first member, with its timers"),
        Action::FinishRecovery => ("start", "start the timers of the recovered member"),
        Action::RemoveLost(name) => ("members", &*format!("remove the lost member {name}")),
        Action::Remove(name) => ("members", &*format!("remove the member {name}")),
        Action::Replace if host.state.has_data => ("members", "move the data aside, join as a learner, then vote"),
        Action::Join | Action::Replace => ("members", "join as a learner, then vote"),
        Action::Upgrade => (
            "upgrade",
            &*format!(
                "restart with version {version}; roll back unless healthy within {}",
                context.options.upgrade.trial
            ),
        ),
        Action::Apply { .. } => ("config", &*apply),
    };
    (phase, text.to_owned())
}
