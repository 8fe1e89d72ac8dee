//! `provision check`: checks this host, and fixes what can be undone.

use std::path::Path;

use clap::{Args, ValueEnum};
use serde_json::json;

use crate::check::{self, BaselineChoice, Finding, Fix, OtherMembers, Verdict};
use crate::cluster::listed_by_dns;
use crate::commands::CommandError;
use crate::commands::shared::arguments::GlobalArguments;
use crate::commands::shared::prepare::{WhenMissing, configuration, lock_host};
use crate::exit_code::Exit;
use crate::host::HostError;
use crate::output::{Output, StepLine, StepStatus};
use crate::spec::{Cluster, HttpUrl, SkippedCheck, Spec};

#[derive(Debug, Args)]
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

/// Options for a run of the checks.
#[derive(Clone, Debug, Default)]
pub(crate) struct CheckOptions {
    pub(crate) others: OtherMembers,
    pub(crate) new_baseline: bool,
    fix: FixMode,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum FixMode {
    #[default]
    No,
    Plan,
    Apply,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &CheckArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    if global.root.is_some() {
        let message = "check works on this host only and does not accept --root".to_owned();
        return Err(CommandError::Usage(message));
    }
    if arguments.fix == Some(FixAction::Undo) {
        return undo(global, arguments.plan, output);
    }
    let configuration = configuration(global, WhenMissing::Defaults)?;
    let mut spec = configuration.spec;
    spec.skipped_checks.extend(arguments.skip.iter().cloned());
    output.progress(&format!(
        "Checking this host for {} (the disk probes take up to ten seconds)",
        configuration.source
    ));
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
    };
    let (findings, fixes) = findings_and_fixes(&spec, &options, output)?;
    let failed = has_failed(&findings);
    output.result(json!({
        "profile": spec.profile,
        "failed": failed,
        "source": configuration.source.to_string(),
        "fixes": fixes.len(),
    }));
    Ok(match (failed, fix) {
        (true, _) => Exit::CheckFailed,
        (false, FixMode::Plan) if !fixes.is_empty() => Exit::ChangesPending,
        (false, _) => Exit::Done,
    })
}

/// The other members, from the configuration or from DNS.
pub(crate) fn other_members(spec: &Spec) -> OtherMembers {
    let srv_domain = match &spec.cluster {
        Cluster::Srv { domain, .. } => Some(domain.as_str().to_owned()),
        _ => None,
    };
    // Errors in the records are reported by a check of their own.
    let by_dns = srv_domain
        .as_deref()
        .map(|domain| listed_by_dns(spec, domain));
    let by_dns = by_dns.and_then(Result::ok).unwrap_or_default();
    OtherMembers {
        peers: spec
            .cluster
            .listed()
            .iter()
            .chain(&by_dns)
            .filter(|member| Some(member.name.as_str()) != spec.fixed_name())
            .map(|member| member.peer.clone())
            .collect(),
        srv_domain,
    }
}

/// Runs the checks, prints the findings, and saves the report if run as root.
pub(crate) fn findings(spec: &Spec, output: &Output) -> Result<Vec<Finding>, CommandError> {
    let options = CheckOptions {
        others: other_members(spec),
        ..CheckOptions::default()
    };
    Ok(findings_and_fixes(spec, &options, output)?.0)
}

fn findings_and_fixes(
    spec: &Spec,
    options: &CheckOptions,
    output: &Output,
) -> Result<(Vec<Finding>, Vec<Fix>), CommandError> {
    let bar = output.bar("check");
    let mut measured = check::measure(spec, &options.others, |what| bar.message(what));
    bar.clear();
    let mut findings = check::evaluate(spec, &measured);
    let fixes = check::fixes(spec, &measured, &findings);
    if options.fix != FixMode::No {
        run_fixes(&fixes, options.fix, output)?;
    }
    if options.fix == FixMode::Apply && !fixes.is_empty() {
        check::measure_again(spec, &mut measured);
        findings = check::evaluate(spec, &measured);
    }
    check::print(&findings, spec.profile, output);
    if options.fix == FixMode::No && !fixes.is_empty() {
        output.line(&format!(
            "{} of these can be fixed automatically, and undone. Next: provision check --fix --plan",
            fixes.len()
        ));
    }
    if nix::unistd::geteuid().is_root() {
        let keep_baseline = if options.new_baseline {
            BaselineChoice::Replace
        } else {
            BaselineChoice::Keep
        };
        match check::save_report(&findings, spec.profile, keep_baseline) {
            Ok(path) => output.line(&format!("Report saved as {}", path.display())),
            // The findings are on the screen, including a full or read-only disk.
            Err(error) => output.progress(&format!("The report could not be saved: {error}")),
        }
    }
    Ok((findings, fixes))
}

/// Prints the fixes, and applies them unless only the plan is wanted.
fn run_fixes(fixes: &[Fix], mode: FixMode, output: &Output) -> Result<(), HostError> {
    let status = match mode {
        FixMode::Apply => StepStatus::Changed,
        FixMode::No | FixMode::Plan => StepStatus::Pending,
    };
    if fixes.is_empty() {
        output.line("There is nothing that --fix can fix.");
        return Ok(());
    }
    if mode == FixMode::Apply {
        check::apply_fixes(Path::new("/"), fixes)?;
    }
    for fix in fixes {
        show(output, status, &fix.to_string(), fix);
    }
    if mode == FixMode::Apply {
        output.line("The previous values are recorded; provision check --fix=undo restores them.");
    }
    Ok(())
}

fn undo(global: &GlobalArguments, is_plan: bool, output: &Output) -> Result<Exit, CommandError> {
    let root = Path::new("/");
    if is_plan {
        let recorded = check::recorded_fixes(root)?;
        for fix in &recorded {
            show(output, StepStatus::Pending, &format!("undo: {fix}"), fix);
        }
        output.result(json!({ "pending": recorded.len() }));
        return Ok(if recorded.is_empty() {
            Exit::Done
        } else {
            Exit::ChangesPending
        });
    }
    let _lock = lock_host(global)?;
    let recorded = check::recorded_fixes(root)?;
    let left_alone = check::undo_fixes(root)?;
    for fix in &recorded {
        let (status, word) = if left_alone.contains(fix) {
            (StepStatus::Skipped, "changed since then, left as it is")
        } else {
            (StepStatus::Changed, "undone")
        };
        show(output, status, &format!("{word}: {fix}"), fix);
    }
    if recorded.is_empty() {
        output.line("Nothing was fixed on this host.");
    }
    output.result(json!({
        "taken_back": recorded.len() - left_alone.len(),
        "left_alone": left_alone.len(),
    }));
    Ok(Exit::Done)
}

fn show(output: &Output, status: StepStatus, detail: &str, fix: &Fix) {
    output.step(&StepLine {
        status,
        phase: "fix",
        detail,
        elapsed: None,
        facts: json!({ "check": fix.check(), "fix": fix }),
    });
}

/// Whether a finding blocks further steps.
pub(crate) fn has_failed(findings: &[Finding]) -> bool {
    findings
        .iter()
        .any(|finding| finding.verdict == Verdict::Fail)
}
