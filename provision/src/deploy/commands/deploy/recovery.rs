//! `provision deploy --restore` and `provision recover-quorum --cluster`.
//!
//! Both find the best data before they stop anything, make its host a cluster of one, and let an ordinary deployment
//! add the others. So no server ever runs with an empty store.

use std::path::{Path, PathBuf};

use serde_json::json;

use super::steps::Executor;
use super::{DeployArguments, RunState, converge, summary, survey, with_next_step};
use crate::backup::BackupName;
use crate::backup::commands::recover_quorum::{RecoverArguments, SurvivorState};
use crate::backup::commands::restore::RestorePreview;
use crate::client::parallel_map;
use crate::clock;
use crate::command::CommandError;
use crate::command::confirm::{confirm, finish_plan_only};
use crate::deploy::fleet::{Fleet, STAGING_DIR, read_file};
use crate::deploy::outcome::Outcome;
use crate::deploy::{self, Action, SecretsDir, Step};
use crate::deploy::{ClusterFile, DeployError, Input};
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::output::{Output, StepStatus};

/// The archiver stops after the server, so that it stores the last entries. A disabled server stays down after a
/// reboot.
const STOP: &str = r#"
    if systemctl cat holdfast.service >/dev/null 2>&1; then systemctl disable --now --quiet holdfast.service; fi;
    if systemctl --quiet is-active holdfast-archive.service; then systemctl stop holdfast-archive.service; fi"#;
/// The restore verifies the hash at the end of the snapshot.
const UPLOAD: &str = r#"mkdir -p "$(dirname "$1")"; umask 077; cat >"$1""#;
const RESTORE: &str = "restore";
const RECOVER: &str = "recover";

/// What `--restore` names.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Source {
    Latest,
    /// A Unix time, resolved once so that the restore does what its preview has shown.
    Time(u64),
    Backup(String),
    File(PathBuf),
}

impl Source {
    pub(super) fn parse(text: &str) -> Result<Source, CommandError> {
        if text == "latest" {
            Ok(Source::Latest)
        } else if Path::new(text).is_file() {
            Ok(Source::File(text.into()))
        } else if BackupName::parse(text).is_some() {
            Ok(Source::Backup(text.to_owned()))
        } else {
            timespec::parse(text, clock::unix_seconds())
                .map(Source::Time)
                .map_err(|why| {
                    CommandError::Usage(format!("--restore {text}: there is no such file, and as a time: {why}"))
                })
        }
    }

    /// The argument of `provision restore` on a host.
    fn argument(&self) -> String {
        match self {
            Source::Latest => "--at=latest".to_owned(),
            Source::Time(second) => format!("--at=@{second}"),
            Source::Backup(name) => name.clone(),
            Source::File(_) => format!("--file={}", uploaded_snapshot()),
        }
    }
}

fn uploaded_snapshot() -> String {
    format!("{STAGING_DIR}/restored.db")
}

pub(super) fn restore(
    fleet: &mut Fleet<'_>,
    source: &Source,
    arguments: &DeployArguments,
    run: &mut RunState,
    output: &Output,
) -> Result<Exit, CommandError> {
    let secrets = SecretsDir::beside(&fleet.file.path);
    let hosts = survey::observe(fleet, arguments.downgrade, output)?;
    let plan = deploy::plan_before_restore(&hosts, &run.intent(arguments, &secrets)?)?;
    let executor = Executor {
        fleet,
        hosts: &hosts,
        secrets: &secrets,
        arguments,
        output,
    };
    if arguments.plan && plan.steps.iter().any(|step| step.action != Action::Check) {
        fleet.remove_staged_files();
        output.line("The backup is chosen and verified after these steps, which start no server.");
        return Ok(summary::show_plan(&executor, &plan, &[]));
    }
    if !arguments.plan {
        secrets.create()?;
        executor.execute_all(&plan.steps, &mut run.changes)?;
    }

    let (source_argument, cluster) = (
        source.argument(),
        arguments.cluster.as_ref().map(|id| format!("--cluster={id}")),
    );
    let mut line = vec!["restore", &source_argument];
    line.extend(cluster.as_deref());
    let (best, preview) = executor.preview(source, &line)?;
    executor.show(StepStatus::Pending, best, RESTORE, &preview.summary);
    let running = hosts
        .iter()
        .filter_map(|host| host.state.member.as_ref()?.revision)
        .max();
    if let Some(revision) = running.filter(|revision| *revision > preview.revision) {
        let lost = if *source == Source::Latest {
            "changes that are not archived"
        } else {
            "later changes"
        };
        let text = format!("the running cluster is ahead, at revision {revision}; its {lost} will be undone");
        executor.show(StepStatus::Warning, best, RESTORE, &text);
    }
    executor.show_rebuilt_hosts(best, RESTORE);
    if arguments.plan {
        fleet.remove_staged_files();
        return Ok(finish_plan_only(Exit::ChangesPending, output));
    }
    if hosts.iter().any(|host| host.state.has_data) || arguments.confirm.is_some() {
        confirm(
            hosts[0].entry.spec.token.as_str(),
            arguments.confirm.as_deref(),
            "replacing the cluster's data",
            output,
        )?;
    }
    executor.continue_alone(best, &line, RESTORE, run)?;
    converge(fleet, arguments, run, output)
}

/// Runs `provision recover-quorum --cluster PATH`.
pub(crate) fn recover_quorum(
    global: &GlobalArguments,
    path: &Path,
    request: &RecoverArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let mut file = read_file(global, path)?;
    let lost = drop_unreachable_hosts(&mut file, output)?;
    let arguments = DeployArguments::defaults(path);
    let mut run = RunState::new(&arguments);
    let mut fleet = Fleet::connect(&file, arguments.wait.as_duration(), output)?;
    let result = recover(&mut fleet, request, &arguments, &mut run, output);
    let exit = with_next_step(result, &file, &run, true)?;
    if exit != Exit::Done || run.recovered_on.is_none() || lost.is_empty() {
        return Ok(exit);
    }
    output.line(&format!(
        "Still missing: {}. With their old data these hosts may form a second cluster, so do not boot them. Reinstall or replace them, then run: provision deploy {}",
        lost.join(", "),
        path.display()
    ));
    Ok(Exit::PartlyDone)
}

/// Returns the names of the hosts that were dropped.
fn drop_unreachable_hosts(file: &mut ClusterFile, output: &Output) -> Result<Vec<String>, DeployError> {
    let mut lost = Vec::new();
    for (name, login) in parallel_map(&Fleet::new(file, None)?.hosts, |host| {
        (host.entry.name.to_string(), host.script(":", &[], Input::None, &|_| {}))
    }) {
        if let Err(error) = login {
            output.log(
                StepStatus::Warning,
                RECOVER,
                &format!("{error}. Its data is not considered"),
                json!({ "host": name }),
            );
            lost.push(name);
        }
    }
    file.hosts.retain(|host| !lost.contains(&host.name.to_string()));
    if file.hosts.is_empty() {
        return Err(DeployError::new(Exit::Failed, "no host is reachable"));
    }
    Ok(lost)
}

fn recover(
    fleet: &mut Fleet<'_>,
    request: &RecoverArguments,
    arguments: &DeployArguments,
    run: &mut RunState,
    output: &Output,
) -> Result<Exit, CommandError> {
    let secrets = SecretsDir::beside(&fleet.file.path);
    let hosts = survey::observe(fleet, false, output)?;
    // The same refusals apply: a wrong address must not cost another cluster its member.
    deploy::plan_before_restore(&hosts, &run.intent(arguments, &secrets)?)?;
    let executor = Executor {
        fleet,
        hosts: &hosts,
        secrets: &secrets,
        arguments,
        output,
    };
    let best = executor.best_survivor()?;
    executor.show(
        StepStatus::Pending,
        best,
        RECOVER,
        "continue with this member's data, which is the newest",
    );
    if request.look {
        output.result(json!({ "best": hosts[best].name() }));
        return Ok(Exit::Done);
    }
    // This refuses if a member that ssh does not reach still has a leader.
    executor.run_on(best, &["recover-quorum", "--plan"], RECOVER)?;
    executor.show_rebuilt_hosts(best, RECOVER);
    if request.plan {
        return Ok(finish_plan_only(Exit::ChangesPending, output));
    }
    confirm(
        hosts[0].entry.spec.token.as_str(),
        request.confirm.as_deref(),
        "continuing without the other members",
        output,
    )?;
    executor.continue_alone(best, &["recover-quorum"], RECOVER, run)?;
    converge(fleet, arguments, run, output)
}

impl Executor<'_> {
    /// Runs a command, or with `--plan` its preview.
    fn run_on(&self, index: usize, line: &[&str], phase: &str) -> Result<Outcome, DeployError> {
        let (remote, table) = (&self.fleet.hosts[index], self.output.progress_table(phase));
        let row = table.row(self.hosts[index].name());
        // The host's advice on the next steps does not apply here.
        row.show(&format!("provision {}", line.join(" ")));
        self.repeat_while_locked(remote, &|text| row.show(text), || {
            let mut outcome = remote.provision(line, Input::None, &|_| {})?;
            if outcome.exit == Exit::ChangesPending {
                outcome.exit = Exit::Done;
            }
            Ok(outcome)
        })
    }

    /// Has the hosts fetch and verify the data, and returns the one with the newest. Each host may have backups of its
    /// own, but those that never were members see the same.
    fn preview(&self, source: &Source, line: &[&str]) -> Result<(usize, RestorePreview), DeployError> {
        let mut asked = vec![0];
        if let Source::File(path) = source {
            self.fleet.hosts[0].script(UPLOAD, &[&uploaded_snapshot()], Input::File(path), &|_| {})?;
        } else {
            asked.extend((1..self.hosts.len()).filter(|host| self.hosts[*host].state.record.is_some()));
        }
        let (mut previews, mut failure) = (Vec::new(), None);
        for index in asked {
            match self
                .run_on(index, &[line, &["--plan"]].concat(), RESTORE)
                .and_then(|outcome| outcome.result::<RestorePreview>())
            {
                Ok(preview) if *source == Source::Latest => previews.push((index, preview)),
                Ok(preview) => return Ok((index, preview)),
                // A host that has backups and cannot decide may have the newest ones.
                Err(error) if *source == Source::Latest && self.has_backups(index) => return Err(error),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        previews
            .into_iter()
            .rev()
            .max_by_key(|(_, preview)| preview.revision)
            .ok_or_else(|| failure.expect("a host was asked"))
    }

    fn has_backups(&self, index: usize) -> bool {
        let listed = self.fleet.hosts[index].provision(&["backup", "list"], Input::None, &|_| {});
        !listed.is_ok_and(|outcome| outcome.lists_no_backup())
    }

    /// The host whose member has the most committed data.
    fn best_survivor(&self) -> Result<usize, DeployError> {
        let mut survivors = Vec::new();
        for index in (0..self.hosts.len()).filter(|host| self.hosts[*host].state.has_data) {
            match self
                .run_on(index, &["recover-quorum", "--look"], RECOVER)
                .and_then(|outcome| outcome.result::<SurvivorState>())
            {
                Ok(state) => {
                    self.show(StepStatus::Ok, index, RECOVER, &state.to_string());
                    survivors.push((state.revision, state.applied, index));
                }
                Err(mut error) => {
                    if error.exit != Exit::RefusedForSafety {
                        error.problems.push(
                            "It may have the newest data. To recover without it, move its data directory away."
                                .to_owned(),
                        );
                    }
                    return Err(error);
                }
            }
        }
        survivors.into_iter().max().map(|(.., index)| index).ok_or_else(|| {
            DeployError::new(
                Exit::RefusedForSafety,
                "no host has data; restore a backup with provision deploy --restore latest",
            )
        })
    }

    fn show_rebuilt_hosts(&self, best: usize, phase: &str) {
        for (index, host) in self.hosts.iter().enumerate() {
            let text = match (index == best, host.state.has_data) {
                (true, true) => "stop the member, keep a copy of its data, start as a cluster of one",
                (true, false) => "start as a cluster of one",
                (false, true) => "stop the member, move its data aside, join",
                (false, false) => "join",
            };
            self.show(StepStatus::Pending, index, phase, text);
        }
    }

    /// Stops all members, and makes `best` a cluster of one with the command `line`.
    fn continue_alone(&self, best: usize, line: &[&str], phase: &str, run: &mut RunState) -> Result<(), DeployError> {
        run.changes += 1;
        DeployError::collect(parallel_map(&self.fleet.hosts, |host| {
            host.script(STOP, &[], Input::None, &|_| {})
        }))?;
        let confirmation = format!("--confirm={}", self.hosts[best].entry.spec.token.as_str());
        let outcome = self
            .run_on(best, &[line, &[&confirmation]].concat(), phase)
            .map_err(|mut error| {
                error.exit = Exit::PartlyDone;
                error
                    .problems
                    .push("The members are stopped, and keep their data.".to_owned());
                error
            })?;
        run.recovered_on = Some(best);
        run.replace = self
            .hosts
            .iter()
            .enumerate()
            .filter(|(index, host)| *index != best && host.state.has_data)
            .map(|(_, host)| host.name().to_owned())
            .collect();
        for step in outcome
            .steps()?
            .iter()
            .filter(|step| step.status != StepStatus::Pending)
        {
            self.show(step.status, best, phase, &step.detail);
        }
        self.output.line(&format!(
            "If this run is interrupted from here on, continue with: {}",
            run.resume_command(self.fleet.file)
        ));
        self.execute(&Step {
            action: Action::FinishRecovery,
            hosts: vec![best],
        })
    }
}
