//! `provision remove`: removes a healthy member from its cluster.

use clap::Args;
use serde_json::json;

use crate::backup::commands as backup;
use crate::client::contact::contact_any;
use crate::client::{
    ClusterView, MemberAddress, MemberClient, MembershipClient, PeerMember, acquire_lock_unless_full, ensure_held,
    inspect_cluster,
};
use crate::command::confirm::{finish_plan_only, prompt_yes_no, show_steps};
use crate::command::{CommandError, ErrorKind};
use crate::config::{MemberId, Remote, SecretSource, Spec, TlsMode, size_warning};
use crate::exit_code::Exit;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{WhenMissing, prepare};
use crate::membership::check_departure;
use crate::membership::host::MembershipArguments;
use crate::membership::host::preparations;
use crate::membership::results::Removal;
use crate::output::{Output, StepStatus};
use crate::paths;

const PHASE: &str = "remove";

#[derive(Debug, Args)]
pub(crate) struct RemoveArguments {
    /// The member's name, or its id
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) membership: MembershipArguments,
    /// Do not ask for confirmation
    #[arg(long)]
    pub(crate) yes: bool,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &RemoveArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let prepared = prepare(global, WhenMissing::Refuse)?;
    let spec = &prepared.configuration.spec;
    let peer = arguments.membership.peer.as_ref();
    let contact = contact_any(spec, prepared.record(), peer)?;
    let (name, members) = (&arguments.name, &contact.view.listed());
    let by_name = members.iter().find(|member| member.name == *name);
    let by_id = || members.iter().find(|it| it.id.to_string() == *name);
    let Some(leaving) = by_name.or_else(by_id) else {
        output.result(Removal::NONE);
        output.line(&format!("There is no member {name}. Next: provision members"));
        return Ok(Exit::Done);
    };
    let serving = contact.view.serving();
    check_departure(members, &serving, leaving)?;
    // The leaving member may exit before it has responded, so send the request to a member that stays.
    let stays = |member: &&PeerMember| member.id != leaving.id && !member.is_learner && serving.contains(&member.id);
    let endpoint = members
        .iter()
        .filter(stays)
        .find_map(|member| contact.view.member(member.id)?.address.clone())
        .ok_or_else(|| CommandError::new(ErrorKind::Unhealthy, "no other member serves clients"))?;
    let mut steps = preparations(&arguments.membership);
    if leader(&contact.view, leaving.id).is_some() {
        steps.push((PHASE, format!("hand leadership over from {name}")));
    }
    steps.push((PHASE, format!("remove {name}; its server then exits")));
    show_steps(&steps, output);
    if arguments.membership.plan {
        return Ok(finish_plan_only(Exit::ChangesPending, output));
    }
    let prompt = format!("This removes member {name} from its cluster for good.");
    if !arguments.yes && !prompt_yes_no(&prompt)? {
        output.line("Nothing was changed.");
        return Ok(Exit::Done);
    }
    let lock = acquire_lock_unless_full(spec, &endpoint, PHASE)?;
    if !arguments.membership.no_backup {
        backup::before_change(global, &endpoint, paths::SERVER_BINARY.as_ref(), output)?;
        // Another member may have been lost meanwhile, so query the cluster again.
        let now = contact_any(spec, prepared.record(), peer)?;
        check_departure(&now.view.listed(), &now.view.serving(), leaving)?;
        ensure_held(lock.as_ref())?;
    }
    transfer_leadership(spec, &endpoint, leaving.id, output)?;
    MembershipClient::connect(&endpoint)?.remove(leaving.id)?;
    let text = format!("{name} was removed from the cluster; its server will exit");
    let facts = json!({ "member": leaving.id.to_string() });
    output.log(StepStatus::Changed, PHASE, &text, facts);
    output.result(Removal::of(leaving.id));
    let voters = members
        .iter()
        .filter(|member| !member.is_learner && member.id != leaving.id);
    // `deploy` passes through even sizes, and warns only about the final one.
    if let Some(note) = size_warning(voters.count()).filter(|_| !output.is_json()) {
        output.progress(&note);
    }
    output.line(&format!(
        "Its data stays on its host. Next, on that host: systemctl disable holdfast.service; or to add it again: provision replace {name}"
    ));
    if spec.tls.mode == TlsMode::ClusterCa {
        output.line(&format!("Its host deletes the CA's key at its next provision pki renew. Its other keys in {} work until their certificates expire. If its disk may be in other hands: provision pki rotate-ca", spec.tls.dir));
    }
    // This command leaves the host set up, so that `replace` can add it again.
    let secrets = spec.backup.remote.iter().flat_map(Remote::secrets);
    let files: Vec<String> = secrets.map(SecretSource::stored_path).collect();
    if !files.is_empty() {
        output.line(&format!(
            "Its host can still use the bucket. To retire it, make sure that you have a copy, and delete there: {}",
            files.join(", ")
        ));
    }
    Ok(Exit::Done)
}

/// The address of member `id`, if it is the leader.
fn leader(view: &ClusterView, id: MemberId) -> Option<&MemberAddress> {
    let leader = view.leader().filter(|leader| leader.listed.id == id)?;
    leader.address.as_ref()
}

/// Transfers leadership away from the leaving member. Otherwise the other members would have no leader until their
/// election timeout.
fn transfer_leadership(
    spec: &Spec,
    endpoint: &MemberAddress,
    leaving: MemberId,
    output: &Output,
) -> Result<(), CommandError> {
    let view = inspect_cluster(spec, endpoint)?;
    let Some(address) = leader(&view, leaving) else {
        return Ok(());
    };
    MemberClient::connect(address)?.move_leader(view.local_id)?;
    let text = "leadership moved to another member";
    output.log(StepStatus::Changed, PHASE, text, json!({}));
    Ok(())
}
