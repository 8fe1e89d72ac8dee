//! `provision pki status`: shows every certificate.

use std::path::Path;

use serde_json::json;

use crate::clock;
use crate::config::{Spec, TlsMode};
use crate::exit_code::Exit;
use crate::output::{Output, StepLine, StepStatus};
use crate::pki::results::CertificateCounts;
use crate::pki::{self, CertDir, CertificateStatus};

pub(super) fn run(spec: &Spec, output: &Output) -> Exit {
    let cert_dir = CertDir::for_host(&spec.tls);
    let rows = pki::certificate_statuses(&cert_dir, spec, &pki::host_name(), clock::unix_seconds());
    for row in &rows {
        show_row(row, output);
    }
    for warning in pki::renewal_warnings(spec) {
        output.log(StepStatus::Warning, "renewal", &warning, json!({}));
    }
    let urgent = rows.iter().filter(|row| row.is_urgent()).count();
    output.result(CertificateCounts {
        certificates: rows.len(),
        urgent,
    });
    if urgent == 0 {
        return Exit::Done;
    }
    let next = match spec.tls.mode {
        TlsMode::ClusterCa if pki::can_renew(&cert_dir) => "provision pki renew",
        TlsMode::ClusterCa => {
            "provision pki init; or if another host signs: provision pki join TOKEN@HOST:2382, with the token that provision token create printed there"
        }
        _ if spec.tls.is_renewed() => "provision pki renew",
        _ => "install new files; the server reloads them by itself",
    };
    output.line(&format!("{urgent} of {} need attention. Next: {next}", rows.len()));
    Exit::Failed
}

fn show_row(row: &CertificateStatus, output: &Output) {
    let (common_name, names) = match &row.leaf {
        Some(leaf) => (leaf.common_name.as_str(), leaf.names.join(" ")),
        None => ("-", String::new()),
    };
    let left = row.days_left.map_or("-".to_owned(), |days| format!("{days} days left"));
    let mut detail = format!(
        "{:<28} {common_name:<16} {left:<15} renewed by {}",
        file_name(&row.path),
        row.renewal
    );
    if !names.is_empty() {
        detail.push_str(&format!("; for {names}"));
    }
    if let Some(problem) = row.problem() {
        detail = format!("{}: {problem}", row.path.display());
    }
    let status = match (row.problem().is_some(), row.is_urgent()) {
        (true, _) => StepStatus::Failed,
        (false, true) => StepStatus::Warning,
        (false, false) => StepStatus::Ok,
    };
    output.step(&StepLine {
        status,
        phase: row.role,
        detail: &detail,
        elapsed: None,
        facts: json!({
            "file": row.path,
            "common_name": row.leaf.as_ref().map(|leaf| &leaf.common_name),
            "names": row.leaf.as_ref().map(|leaf| &leaf.names),
            "not_after": row.leaf.as_ref().map(|leaf| leaf.not_after),
            "days_left": row.days_left,
            "renewed_by": row.renewal,
            "trouble": row.problem(),
        }),
    });
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}
