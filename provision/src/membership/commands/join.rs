//! `provision join` and `provision replace`.

use clap::Args;

use crate::backup::commands as backup;
use crate::client::contact::{ClusterContact, contact_any};
use crate::client::{MembershipClient, acquire_lock_unless_full, ensure_held};
use crate::command::CommandError;
use crate::command::confirm::{finish_plan_only, prompt_yes_no, show_steps};
use crate::exit_code::Exit;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{PreparedTarget, WhenMissing, configuration, lock_host, prepare};
use crate::membership::host::{self, MembershipArguments, preparations, report_step};
use crate::membership::results::Removal;
use crate::membership::{JoinMode, JoinStep, check_removal};
use crate::output::Output;
use crate::paths::{self};

#[derive(Debug, Args)]
pub(crate) struct JoinArguments {
    #[command(flatten)]
    membership: MembershipArguments,
    /// Cancel the addition, provided this host has not started as a member
    #[arg(long)]
    undo: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ReplaceArguments {
    /// The name of the lost member
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) membership: MembershipArguments,
    /// Do not ask for confirmation
    #[arg(long)]
    pub(crate) yes: bool,
}

pub(crate) fn run_join(
    global: &GlobalArguments,
    arguments: &JoinArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    if arguments.undo {
        return host::undo_join(global, &arguments.membership, output);
    }
    host::join(global, &arguments.membership, JoinMode::Join, output)
}

pub(crate) fn run_replace(
    global: &GlobalArguments,
    arguments: &ReplaceArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let ReplaceArguments { name, membership, yes } = arguments;
    if configuration(global, WhenMissing::Refuse)?.spec.fixed_name() != Some(name) {
        let _lock = lock_host(global)?;
        return remove_other(global, &prepare(global, WhenMissing::Refuse)?, arguments, output);
    }

    let prompt = format!("This host replaces member {name}; its old data on this host is moved aside.");
    host::join_if(
        global,
        membership,
        JoinMode::Replace,
        || Ok(*yes || prompt_yes_no(&prompt)?),
        output,
    )
}

/// Handles `provision replace` on a host other than the lost member's host. There, the command only removes the lost
/// member.
fn remove_other(
    global: &GlobalArguments,
    prepared: &PreparedTarget,
    arguments: &ReplaceArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let ReplaceArguments { name, membership, yes } = arguments;
    let spec = &prepared.configuration.spec;
    let refresh = || contact_any(spec, prepared.record(), membership.peer.as_ref());
    let contact = refresh()?;
    let next = format!("On the rebuilt host: provision replace {name}");
    let Some(old) = contact
        .view
        .members
        .iter()
        .map(|it| &it.listed)
        .find(|it| it.name == *name)
    else {
        output.result(Removal::NONE);
        output.line(&format!("There is no member {name}. {next}"));
        return Ok(Exit::Done);
    };
    let check = |contact: &ClusterContact| check_removal(&contact.view.listed(), &contact.view.serving(), old);
    check(&contact)?;
    let remove = JoinStep::Remove { id: old.id };
    let mut steps = preparations(membership);
    steps.push((remove.phase(), remove.to_string()));
    show_steps(&steps, output);
    if membership.plan {
        return Ok(finish_plan_only(Exit::ChangesPending, output));
    }
    let prompt = format!("This removes member {name} from its cluster.");
    if !yes && !prompt_yes_no(&prompt)? {
        output.line("Nothing was changed.");
        return Ok(Exit::Done);
    }
    let lock = acquire_lock_unless_full(&prepared.configuration.spec, &contact.via, "replace")?;
    if !membership.no_backup {
        backup::before_change(global, &contact.via, paths::SERVER_BINARY.as_ref(), output)?;
        // The lost member may have come back meanwhile, so check again that the removal is safe.
        check(&refresh()?)?;
        ensure_held(lock.as_ref())?;
    }
    MembershipClient::connect(&contact.via)?.remove(old.id)?;
    report_step(output, &remove, None);
    output.result(Removal::of(old.id));
    if spec.tls.mode == crate::config::TlsMode::ClusterCa {
        output.line("Its disk has the CA's key. If that may be in other hands, later run: provision pki rotate-ca");
    }
    output.line(&next);
    Ok(Exit::Done)
}
