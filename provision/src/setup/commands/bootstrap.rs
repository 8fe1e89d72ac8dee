//! `provision bootstrap`: turns a fresh host into a running member.

use clap::Args;
use provision_base::text::pluralize;
use serde_json::json;

use crate::applications::single_host;
use crate::client::{self, MemberAddress};
use crate::command::CommandError;
use crate::command::guard::Consent;
use crate::config::{self, TimeSpan};
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::host::space::DiskUsage;
use crate::output::Output;
use crate::paths::{self};
use crate::setup::plan::Plan;
use crate::setup::{Checks, Outcome, Request, converge};

#[derive(Debug, Args)]
pub(crate) struct BootstrapArguments {
    /// Print the plan and change nothing
    #[arg(long, visible_alias = "dry-run")]
    pub(crate) plan: bool,
    /// Overwrite files that were edited by hand; a copy is kept as NAME.orig-TIME
    #[arg(long)]
    pub(crate) overwrite_drift: bool,
    /// Consent to a loss without a prompt: disable:SETTING or revoke:CLIENT; can be repeated
    #[arg(long, value_name = "STEP:TARGET")]
    allow: Vec<Consent>,
    /// In a cluster, how long to wait for the other members, or for this host's turn to restart
    #[arg(long, value_name = "TIME", default_value = "10m")]
    pub(crate) wait: TimeSpan,
    /// Start with an empty store, although this host has had data; NAME is the cluster's name (cluster.token)
    #[arg(long, value_name = "NAME")]
    pub(crate) recreate: Option<String>,
    /// On a terminal, print every check and step, as in a log
    #[arg(long)]
    pub(crate) verbose: bool,
    /// Skip the checks of this host, which provision deploy has just run
    #[arg(long, hide = true)]
    pub(crate) checked: bool,
}

/// On a host from an image, this also takes the place of a first boot that has not made the host a member.
pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &BootstrapArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let request = Request {
        is_plan: arguments.plan,
        overwrite_drift: arguments.overwrite_drift,
        consents: arguments.allow.clone(),
        checks: if arguments.checked { Checks::Skip } else { Checks::Run },
        recreate: arguments.recreate.clone(),
        ..Request::bootstrap(arguments.wait.as_duration())
    };

    let is_brief = output.is_interactive() && !arguments.verbose && !arguments.plan;
    let output = &if is_brief { output.brief() } else { output.clone() };
    let outcome = converge(global, &request, output);
    output.print_deferred_warnings();

    let outcome = outcome?;
    if let Outcome::Done(done) = &outcome
        && let Some(status) = &done.status
    {
        show_result(&done.prepared.configuration.spec, &done.plan, status, output);
    }
    Ok(outcome.exit())
}

/// An example of how clients connect to the member.
pub(crate) fn client_usage_hint(spec: &config::Spec) -> String {
    let url = MemberAddress::local(spec);
    let advertised = client::advertised_client_urls(spec).unwrap_or_else(|| url.to_string());

    // Only root and the service can read the certificates.
    let sudo = if url.tls.is_some() { "sudo " } else { "" };
    let applications = single_host::advice(spec).map(|line| line + "\n").unwrap_or_default();
    format!(
        "Clients connect to {advertised}\n{applications}Try it: {sudo}holdfast put hello world (for etcdctl: . {})",
        paths::CLIENT_FILE
    )
}

fn show_result(spec: &config::Spec, plan: &Plan, status: &client::MemberStatus, output: &Output) {
    let url = MemberAddress::local(spec);
    output.result(json!({
        "changed": plan.step_count(),
        "in_sync": true,
        "url": url.to_string(),
        "member_id": status.member_id.to_string(),
        "cluster_id": status.cluster_id.to_string(),
        "revision": status.revision,
    }));
    if plan.is_empty() {
        output.line("Nothing changed: the host matches the configuration, and the server is healthy.");
    } else {
        output.line(&format!(
            "{} done, and the server is healthy.",
            pluralize(plan.step_count(), "step")
        ));
    }
    if !output.is_brief() {
        output.line(&format!(
            "  member {} of cluster {}, etcd {} at {url}, revision {}",
            status.member_id, status.cluster_id, status.version, status.revision
        ));
    }
    output.line(&format!(
        "  data in {}, configuration in {}",
        spec.data_dir,
        paths::CONFIG_FILE
    ));
    if spec.backup.enabled
        && let Ok(usage) = DiskUsage::measure(spec, spec.backup.dir.as_path())
    {
        let (dir, quota) = (&spec.backup.dir, spec.quota);
        output.line(&match usage.backups_at_quota(spec) {
            0 => format!(
                "  backups in {dir}: space only for a store of up to {}",
                usage.largest_backup(spec).rounded()
            ),
            count => format!("  backups in {dir}: space for {count} of a full store ({quota})"),
        });
    }
    let details = if output.is_brief() {
        "; for the details of the checks: provision check"
    } else {
        ""
    };
    output.line(&format!("Next: provision status{details}"));
    output.line(&client_usage_hint(spec));
}
