//! `provision repair`: replaces this host's member if it has stopped because of damaged data. A unit runs it.

use serde_json::json;

use crate::backup::check_free_space;
use crate::backup::commands::before_change;
use crate::client::contact::{ContactError, contact, own_peer};
use crate::client::{
    ClusterLock, ClusterView, MembershipClient, acquire_lock_unless_full, ensure_held, inspect_cluster,
};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::MemberId;
use crate::exit_code::Exit;
use crate::host::disk::data_origin;
use crate::host::{MemberDirs, server_damage};
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{PreparedTarget, WhenMissing, configuration, lock_host, prepare};
use crate::membership::check_removal;
use crate::membership::host::{MembershipArguments, replace_holding};
use crate::membership::repair::{LastRepair, require_agreeing_majority};
use crate::membership::results::Removal;
use crate::output::{Output, StepStatus};
use crate::setup;
use crate::setup::plan::Goal;
use crate::{clock, paths};

const REMOVED: &str = "this member has been removed from its cluster";

pub(crate) fn run(global: &GlobalArguments, output: &Output) -> Result<Exit, CommandError> {
    let now = clock::unix_seconds();
    let last = LastRepair::read()?;
    let resumed = last.clone().filter(|last| last.is_in_progress(now));
    let Some(damage) = resumed.as_ref().map(|it| it.damage.clone()).or_else(server_damage) else {
        output.result(Removal::NONE);
        output.line("Nothing to do: the server has not stopped because of damage.");
        return Ok(Exit::Done);
    };
    output.progress(&format!("The server has reported: {damage}"));
    if !configuration(global, WhenMissing::Refuse)?.spec.auto_repair {
        return Err(refusal("storage.auto_repair is off"));
    }
    if resumed.is_none() && last.is_some_and(|last| last.is_recent(now)) {
        return Err(refusal(
            "this member was rebuilt less than a day ago, so check its disk and memory",
        ));
    }

    let _host_lock = lock_host(global)?;
    let prepared = prepare(global, WhenMissing::Refuse)?;
    let spec = &prepared.configuration.spec;
    if let Some(conflict) = crate::checks::divergence(spec.data_dir.as_path()) {
        return Err(refusal(&format!(
            "it may have writes that no other member has: {conflict}"
        )));
    }
    let dirs = MemberDirs::of(spec);
    if let Some(missing) = data_origin::find_missing(spec, dirs, paths::MAINTENANCE_DIR.as_ref())?.first() {
        return Err(refusal(&missing.to_string()));
    }
    let via = match contact(spec, prepared.record(), None) {
        Err(ContactError::NoOtherMember) => {
            let why = "no other member is known to have the data";
            return Err(CommandError::refused(why).hint(Hint::run(
                "to continue from its backups",
                shell_command!["provision", "recover"],
            )));
        }
        contact => contact?.via,
    };
    let lock = acquire_lock_unless_full(spec, &via, "repair")?
        .filter(|lock| matches!(lock, ClusterLock::Cluster(_)))
        .ok_or_else(|| refusal("the cluster is out of space or has one member, so it grants no lock"))?;
    let view = inspect_cluster(spec, &via)?;
    let recorded = prepared.record().and_then(|record| record.cluster_id);
    if recorded.is_some_and(|id| id != view.cluster_id) {
        return Err(refusal("the other hosts belong to another cluster now"));
    }
    let mut repair = match resumed {
        Some(resumed) => resumed,
        None => LastRepair {
            damage,
            member_id: own_member(&prepared, &view)?,
            started: now,
            has_removed: false,
            finished: None,
        },
    };
    let own = prepared.record().and_then(|record| record.member_id);
    if repair.was_overruled(own, |id| view.member(id).is_some()) {
        return Err(refusal(REMOVED));
    }
    if view.member(repair.member_id).is_some() {
        require_agreeing_majority(&view, repair.member_id)?;
        check_host(&prepared, &view)?;
        repair.write()?;
        if spec.backup.enabled {
            before_change(global, &via, paths::SERVER_BINARY.as_ref(), output)?;
        }
        // The backup may take long.
        let view = inspect_cluster(spec, &via)?;
        let damaged = view.member(repair.member_id).ok_or_else(|| refusal(REMOVED))?;
        check_removal(&view.listed(), &view.serving(), &damaged.listed)?;
        ensure_held(Some(&lock))?;
        MembershipClient::connect(&via)?.remove(repair.member_id)?;
        repair.has_removed = true;
        repair.write()?;
        output.log(StepStatus::Changed, "remove", "removed the damaged member", json!({}));
    }
    let membership = MembershipArguments {
        no_backup: true,
        // A host that has served so far is better than a missing member.
        checked: true,
        ..MembershipArguments::default()
    };
    let exit = replace_holding(lock, global, prepared, &membership, output)?;
    repair.finished = Some(clock::unix_seconds());
    repair.write()?;
    Ok(exit)
}

fn own_member(prepared: &PreparedTarget, view: &ClusterView) -> Result<MemberId, CommandError> {
    let peer = own_peer(&prepared.configuration.spec).unwrap_or_default();
    let own = view.members.iter().find(|it| it.listed.peer_urls.contains(&peer));
    own.map(|own| own.listed.id).ok_or_else(|| refusal(REMOVED))
}

/// Finds what would stop the replacement halfway.
fn check_host(prepared: &PreparedTarget, view: &ClusterView) -> Result<(), CommandError> {
    if !setup::plan_files(prepared, Goal::Configured, false)
        .conflicts
        .is_empty()
    {
        return Err(refusal("provision plan shows conflicts"));
    }
    setup::confirm::refuse_shared_dirs(prepared)?;
    let data_dir = &prepared.configuration.spec.data_dir;
    let largest = view.members.iter().flat_map(|it| &it.status).map(|it| it.size).max();
    if largest.is_some_and(|size| check_free_space(data_dir.as_path(), size).is_err()) {
        return Err(refusal(&format!(
            "{data_dir} has no space for a second copy of the data"
        )));
    }
    Ok(())
}

fn refusal(why: &str) -> CommandError {
    CommandError::refused(format!("not repaired: {why}"))
        .hint(Hint::run("by hand", shell_command!["provision", "recover"]))
}
