//! `holdfast undo`: returns keys to their state at a past revision or in a snapshot.
//!
//! A plan is the difference between that target and the keys at the *plan revision*. Both states are immutable, so the
//! same target and plan revision always give the same plan. Each key is written only if it is unchanged since the plan
//! revision.

mod arguments;
mod execute;
mod namespace;
mod plan;
mod quota;
mod report;
mod session;

use std::collections::HashSet;
use std::io::{self, IsTerminal};
use std::process::ExitCode;

use holdfast_server::console::{print, print_error};
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::{LeaseTimeToLiveRequest, RangeRequest, RangeResponse};

use super::client::block_on;
use super::keys::pages::{self, KeyVersions, PagedRange};
use super::keys::{self, KeySelector, changes, display};
use super::output_format::{TextOrJson, pluralize};
use super::snapshot::SnapshotKeys;
use super::{CommandError, ToolExit, time_format};
pub(crate) use arguments::Arguments;
use plan::{Plan, State};
use report::Report;
use session::Session;

/// The state to go back to.
struct Target {
    revision: i64,
    /// The target's Unix time, if the user gave a time.
    second: Option<i64>,
    /// The snapshot to restore from; `None` if the target is a past revision of the cluster.
    snapshot: Option<SnapshotKeys>,
}

impl Target {
    async fn resolve(arguments: &Arguments) -> Result<Target, CommandError> {
        if let Some(path) = &arguments.from_snapshot {
            let snapshot = SnapshotKeys::open(path.as_ref())?;
            let (oldest, newest) = snapshot.revisions().into_inner();
            let revision = arguments.to_revision.unwrap_or(newest);
            if !(oldest..=newest).contains(&revision) {
                return Err(CommandError::usage(format!(
                    "--to-revision {revision}: {path} has the revisions from {oldest} to {newest}"
                )));
            }
            return Ok(Target {
                revision,
                second: arguments.snapshot_time,
                snapshot: Some(snapshot),
            });
        }
        let (time, revision) = (arguments.to.as_deref(), arguments.to_revision);
        let (revision, second) = keys::resolve_revision(&arguments.client, "to", time, revision).await?;
        Ok(Target {
            revision,
            second,
            snapshot: None,
        })
    }

    /// Such as "revision 7 of the snapshot".
    fn describe(&self) -> String {
        let time = self.second.map(time_format::format_with_age);
        format!(
            "{}revision {}{}",
            time.map_or_else(String::new, |time| format!("{time}, ")),
            self.revision,
            self.snapshot.as_ref().map_or("", |_| " of the snapshot"),
        )
    }

    /// How to find a target that has the `keys`, which are given as on a command line.
    fn advice(&self, arguments: &Arguments, keys: &str) -> String {
        match &self.snapshot {
            None => format!("`holdfast history {keys}` shows the changes"),
            Some(_) if arguments.snapshot_time.is_some() => {
                format!("`provision backup history {keys}` shows the changes")
            }
            Some(snapshot) => {
                let (oldest, newest) = snapshot.revisions().into_inner();
                format!("--to-revision reads the snapshot at any revision from {oldest} to {newest}")
            }
        }
    }

    async fn page(&self, session: &mut Session<'_>, request: RangeRequest) -> Result<RangeResponse, CommandError> {
        if let Some(snapshot) = &self.snapshot {
            return snapshot.page(request);
        }
        let page = session.page(request).await;
        let advice = "with a log archive, use `provision backup undo`; with a backup, use --from-snapshot";
        page.map_err(|status| keys::past_read_error(&session.connection, self.revision, &status, advice))
    }
}

pub(super) fn run(arguments: &Arguments) -> Result<String, ToolExit> {
    block_on(undo(arguments))?;
    Ok(String::new())
}

async fn undo(arguments: &Arguments) -> Result<(), CommandError> {
    let target = Target::resolve(arguments).await?;
    let mut session = Session::connect(&arguments.client).await?;
    let mut plan = make_plan(&mut session, arguments, &target).await?;
    let report = Report::new(arguments, &target, plan.revision);
    let is_text = arguments.write_out == TextOrJson::Simple;
    if is_text {
        print_now(&report.plan(&plan))?;
    }
    let mut is_executed = false;
    let result = async {
        quota::check(&mut session, &plan).await?;
        if !arguments.yes {
            if !is_text || plan.count(State::Pending) == 0 || !confirm()? {
                return Ok(());
            }
            // The user may have taken minutes to read the plan, so check the keys and the database quota again.
            recheck(&mut session, arguments, &mut plan).await?;
            quota::check(&mut session, &plan).await?;
        }
        is_executed = true;
        let result = execute::run(&mut session, &mut plan, arguments.namespace().as_ref()).await;
        result.map_err(|failure| failure.with_advice(&report.resume_hint()))
    };
    let result = result.await;
    if !is_text {
        print_now(&report.json(&plan, is_executed, result.as_ref().err()))?;
    } else if is_executed {
        print_now(&report.result(&plan))?;
    } else if result.is_ok() && plan.count(State::Pending) > 0 {
        print_now(&report.execute_hint())?;
    }
    result?;
    match plan.failed().count() {
        failed @ 1.. if is_executed => Err(CommandError::environment(format!(
            "{} could not be undone; make a new plan to see what still differs",
            pluralize(failed, "key")
        ))),
        _ => Ok(()),
    }
}

async fn make_plan(session: &mut Session<'_>, arguments: &Arguments, target: &Target) -> Result<Plan, CommandError> {
    let keys = arguments.keys();
    let pinned = arguments.plan_revision.unwrap_or(0);
    if target.snapshot.is_none() && (1..target.revision).contains(&pinned) {
        return Err(CommandError::usage(format!(
            "--plan-revision {pinned} is before revision {}, to which undo would go back",
            target.revision
        )));
    }
    let mut plan = compare(session, arguments, target, &keys, pinned).await?;
    let revision = plan.revision;
    if plan.steps.is_empty() && arguments.is_one_key() {
        let below = count_under_prefix(session, arguments, target, revision).await;
        let text = format!(
            "{} with the prefix {} changed; add --prefix to undo that",
            pluralize(below, "key"),
            display::key(arguments.key().as_encoded_bytes())
        );
        match below {
            0 => {}
            _ if plan.has_no_keys() => return Err(CommandError::usage(text)),
            _ => print_error(&format!("note: {text}")),
        }
    }
    if let Some(namespace) = arguments.namespace() {
        namespace::check(session, arguments, target, &plan, &namespace).await?;
    } else if plan.has_no_keys() {
        return Err(no_keys_error(arguments, target));
    }

    for lease in plan.leases() {
        if !is_lease_alive(session, lease).await? {
            plan.skip_lease(lease);
        }
    }
    if !plan.steps.is_empty() {
        let revisions = target.revision + 1..=revision;
        plan.last_changes = changes::last_changes_in(&session.connection, &keys, revisions).await?;
    }
    if pinned != 0 {
        recheck(session, arguments, &mut plan).await?;
    }
    Ok(plan)
}

fn no_keys_error(arguments: &Arguments, target: &Target) -> CommandError {
    let key = display::key(arguments.key().as_encoded_bytes());
    let (what, prefix_flag) = if arguments.prefix {
        (format!("no key has the prefix {key}, and none had it"), " --prefix")
    } else {
        (format!("the key {key} does not exist, and did not exist"), "")
    };
    let advice = target.advice(arguments, &format!("{key}{prefix_flag}"));
    CommandError::usage(format!("{what} at {}; check the spelling; {advice}", target.describe()))
}

/// The number of keys that --prefix would add to the plan; 0 if the user may not read them.
async fn count_under_prefix(session: &mut Session<'_>, arguments: &Arguments, target: &Target, revision: i64) -> usize {
    let keys = KeySelector::new(arguments.key(), true);
    let compared = compare(session, arguments, target, &keys, revision).await;
    compared.map_or(0, |plan| plan.steps.len())
}

/// Plans the steps from the keys at `revision` (0 for the newest) to the target.
async fn compare(
    session: &mut Session<'_>,
    arguments: &Arguments,
    target: &Target,
    keys: &KeySelector,
    revision: i64,
) -> Result<Plan, CommandError> {
    let observe = async |session: &mut Session<'_>, request: RangeRequest| {
        let advice = "later writes can no longer be told apart, so a plan at the present revision reverts them too; \
                      use --exclude for the keys to keep";
        let page = session.page(request).await;
        page.map_err(|status| keys::past_read_error(&session.connection, revision, &status, advice))
    };
    let mut desired = PagedRange::open(keys, target.revision, async |request| {
        target.page(session, request).await
    })
    .await?;
    let mut observed = PagedRange::open(keys, revision, async |request| observe(session, request).await).await?;

    let mut plan = Plan::new(observed.revision());
    while let Some(versions) = KeyVersions::take(&mut desired, &mut observed) {
        plan.add(&versions, arguments);
        desired
            .refill(async |request| target.page(session, request).await)
            .await?;
        observed.refill(async |request| observe(session, request).await).await?;
    }
    Ok(plan)
}

async fn is_lease_alive(session: &mut Session<'_>, id: i64) -> Result<bool, CommandError> {
    let response = session
        .call(async |connection| {
            let request = connection.request(LeaseTimeToLiveRequest { id, keys: false });
            let mut client = LeaseClient::new(connection.channel.clone());
            client.lease_time_to_live(request).await
        })
        .await
        .map_err(|status| session.call_failure("look up a lease", &status))?;
    Ok(response.into_inner().ttl > 0)
}

/// Finds the keys that were written after the plan revision.
async fn recheck(session: &mut Session<'_>, arguments: &Arguments, plan: &mut Plan) -> Result<(), CommandError> {
    let keys = arguments.keys();
    let read = session.call(async |connection| {
        let mut current = Vec::new();
        let revision = pages::for_each(connection, &keys, 0, |pair| current.extend(plan.needed_part(pair))).await?;
        Ok((current, revision))
    });
    let read = read.await;
    let (current, revision) = read.map_err(|status| session.call_failure("read the keys", &status))?;
    // A key that was created and deleted again is missing from the current keys, so consult the history too.
    let written: HashSet<_> = changes::last_changes_in(&session.connection, &keys, plan.revision + 1..=revision)
        .await?
        .into_keys()
        .collect();
    plan.recheck(current, &written, arguments);
    Ok(())
}

/// Asks the user to confirm the plan. Returns false if there is no terminal.
fn confirm() -> Result<bool, CommandError> {
    if !io::stdin().is_terminal() || !io::stdout().is_terminal() {
        return Ok(false);
    }
    print_now("Execute this plan? [y/N] ")?;
    let mut line = String::new();
    let is_read = io::stdin().read_line(&mut line).is_ok();
    Ok(is_read && matches!(line.trim().to_lowercase().as_str(), "y" | "yes"))
}

/// Prints `text` immediately, because the plan must be visible before it is executed.
fn print_now(text: &str) -> Result<(), CommandError> {
    if print(text) == ExitCode::SUCCESS {
        Ok(())
    } else {
        Err(CommandError::environment(
            "stopped because the output cannot be written",
        ))
    }
}
