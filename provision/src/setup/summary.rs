//! The result with which `bootstrap` and the first boot end.

use provision_base::text::pluralize;

use super::converge::Outcome;
use super::plan::Plan;
use crate::applications::single_host;
use crate::client::{self, MemberAddress};
use crate::desired::space::DiskUsage;
use crate::host::records::deployed;
use crate::output::Output;
use crate::setup::results::ServingMember;
use crate::{config, paths};

/// Prints nothing unless the member serves.
pub(crate) fn show(outcome: &Outcome, output: &Output) {
    if let Outcome::Done(done) = outcome
        && let Some(status) = &done.status
    {
        show_member(&done.prepared.configuration.spec, &done.plan, status, output);
    }
}

/// Where clients reach the member; `None` if it does not respond.
pub(crate) fn client_urls(spec: &config::Spec) -> Option<String> {
    let advertised = client::advertised_client_urls(spec)?;

    // The member advertises the host's name, which may resolve only here. The applications' files have its address.
    let has_application_files = spec.tls.mode == config::TlsMode::ClusterCa && !spec.clients.is_empty();
    Some(if has_application_files {
        crate::pki::own_endpoints(spec).join(", ")
    } else {
        advertised
    })
}

/// An example of how clients connect to the member.
pub(crate) fn client_usage_hint(spec: &config::Spec) -> String {
    let url = MemberAddress::local(spec);
    let advertised = client_urls(spec).unwrap_or_else(|| url.to_string());

    // Only root and the service can read the certificates.
    let sudo = if url.tls.is_some() { "sudo " } else { "" };
    let applications = single_host::advice(spec).map(|line| line + "\n").unwrap_or_default();
    format!(
        "Clients connect to {advertised}\n{applications}Try it: {sudo}holdfast put hello world (for etcdctl: . {})",
        paths::CLIENT_FILE
    )
}

fn show_member(spec: &config::Spec, plan: &Plan, status: &client::MemberStatus, output: &Output) {
    let url = MemberAddress::local(spec);
    output.result(ServingMember {
        changed: plan.step_count(),
        in_sync: true,
        url: url.to_string(),
        member_id: status.member_id,
        cluster_id: status.cluster_id,
        revision: status.revision,
    });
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
        deployed::settings_file()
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
