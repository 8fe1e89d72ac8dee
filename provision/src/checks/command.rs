//! `provision check`: checks this host, and applies fixes that can be undone.

use std::path::Path;

use clap::{Args, ValueEnum};
use schemars::JsonSchema;
use serde::Serialize;

use crate::checks;
use crate::checks::preflight::{CheckOptions, FixMode, findings_and_fixes, has_failed, other_members, show_fix};
use crate::command::CommandError;
use crate::config::{HttpUrl, Profile, SkippedCheck};
use crate::exit_code::Exit;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{WhenMissing, configuration, lock_host};
use crate::output::{Output, StepStatus};

#[derive(Debug, Default, Args)]
pub(crate) struct CheckArguments {
    /// Fix what can be undone: kernel settings and time synchronisation
    #[arg(
        long,
        value_name = "WHAT",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "safe"
    )]
    fix: Option<FixAction>,
    /// With --fix: print the fixes and change nothing
    #[arg(long, visible_alias = "dry-run", requires = "fix")]
    plan: bool,
    /// Override a check in this run; the report shows the reason
    #[arg(long, value_name = "NAME=REASON", value_parser = SkippedCheck::from_argument)]
    skip: Vec<SkippedCheck>,
    /// Also check the network to the member at this peer URL; can be repeated
    #[arg(long = "peer", value_name = "URL")]
    peers: Vec<HttpUrl>,
    /// Check that the DNS records of this domain list the members
    #[arg(long, value_name = "DOMAIN")]
    discovery_srv: Option<String>,
    /// Use this run's disk measurements as the new baseline
    #[arg(long)]
    new_baseline: bool,
}

/// What `--fix` does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum FixAction {
    /// Fix what can be undone
    Safe,
    /// Undo earlier fixes
    Undo,
}

/// The summary of the checks. Each finding has its own line before the result.
#[derive(Serialize, JsonSchema)]
pub(crate) struct CheckSummary {
    profile: Profile,
    /// Whether a check has failed.
    failed: bool,
    /// Where the configuration is from.
    source: String,
    /// The number of fixes that were found. Only `--fix` applies them.
    fixes: usize,
}

/// The plan of `--fix=undo`.
#[derive(Serialize, JsonSchema)]
pub(crate) struct FixesToUndo {
    /// The number of recorded fixes.
    pending: usize,
}

/// The outcome of `--fix=undo`.
#[derive(Serialize, JsonSchema)]
pub(crate) struct UndoneFixes {
    /// The number of fixes that were undone.
    taken_back: usize,
    /// The number of fixes that stay, because their setting has changed since.
    left_alone: usize,
}

pub(crate) fn run(global: &GlobalArguments, arguments: &CheckArguments, output: &Output) -> Result<Exit, CommandError> {
    if arguments.fix == Some(FixAction::Undo) {
        return undo(global, arguments.plan, output);
    }
    let configuration = configuration(global, WhenMissing::Defaults)?;
    let mut spec = configuration.spec;
    spec.skipped_checks.extend(arguments.skip.iter().cloned());
    if !output.is_json() {
        output.progress(&format!(
            "Checking this host for {} (the disk probes take up to ten seconds)",
            configuration.source
        ));
    }
    let mut others = other_members(&spec);
    others.peers.extend(arguments.peers.iter().cloned());
    others.srv_domain = arguments.discovery_srv.clone().or(others.srv_domain);
    let fix = match (arguments.fix, arguments.plan) {
        (None, _) => FixMode::No,
        (Some(_), true) => FixMode::Plan,
        (Some(_), false) => FixMode::Apply,
    };
    let _lock = match fix {
        FixMode::Apply => Some(lock_host(global)?),
        FixMode::No | FixMode::Plan => None,
    };
    let options = CheckOptions {
        others,
        new_baseline: arguments.new_baseline,
        fix,
        ..CheckOptions::default()
    };
    let (findings, fixes) = findings_and_fixes(&spec, &options, output)?;
    let failed = has_failed(&findings);
    output.result(CheckSummary {
        profile: spec.profile,
        failed,
        source: configuration.source.to_string(),
        fixes: fixes.len(),
    });
    Ok(match (failed, fix) {
        (true, _) => Exit::CheckFailed,
        (false, FixMode::Plan) if !fixes.is_empty() => Exit::ChangesPending,
        (false, _) => Exit::Done,
    })
}

fn undo(global: &GlobalArguments, is_plan: bool, output: &Output) -> Result<Exit, CommandError> {
    let root = Path::new("/");
    if is_plan {
        let recorded = checks::recorded_fixes(root)?;
        for fix in &recorded {
            show_fix(output, StepStatus::Pending, &format!("undo: {fix}"), fix);
        }
        output.result(FixesToUndo {
            pending: recorded.len(),
        });
        return Ok(if recorded.is_empty() {
            Exit::Done
        } else {
            Exit::ChangesPending
        });
    }
    let _lock = lock_host(global)?;
    let recorded = checks::recorded_fixes(root)?;
    let left_alone = checks::undo_fixes(root)?;
    for fix in &recorded {
        let (status, word) = if left_alone.contains(fix) {
            (StepStatus::Skipped, "changed since then, left as it is")
        } else {
            (StepStatus::Changed, "undone")
        };
        show_fix(output, status, &format!("{word}: {fix}"), fix);
    }
    if recorded.is_empty() {
        output.line("Nothing was fixed on this host.");
    }
    output.result(UndoneFixes {
        taken_back: recorded.len() - left_alone.len(),
        left_alone: left_alone.len(),
    });
    Ok(Exit::Done)
}
