//! `provision pki status`: shows every certificate.

use std::path::Path;

use serde_json::json;

use crate::clock;
use crate::command::Failure;
use crate::config::{CA_VALIDITY, ClientEntry, Spec, Tls, TlsMode};
use crate::exit_code::Exit;
use crate::output::{Output, StepLine, StepStatus};
use crate::paths::CLIENTS_DIR;
use crate::pki::results::CertificateCounts;
use crate::pki::{self, ApplicationDir, CertDir, CertificateStatus};

pub(super) fn run(spec: &Spec, output: &Output) -> Exit {
    let cert_dir = CertDir::for_host(&spec.tls);
    let rows = pki::certificate_statuses(&cert_dir, spec, &pki::host_name(), clock::unix_seconds());
    for row in &rows {
        show_row(row, output);
    }
    show_applications(CLIENTS_DIR.as_ref(), &spec.clients, &spec.tls, output);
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

/// Shows the certificates in the applications' directories below `parent`. An application runs with a copy, which it may have
/// renewed, so a problem here is only a warning.
pub(crate) fn show_applications(parent: &Path, clients: &[ClientEntry], tls: &Tls, output: &Output) {
    for client in clients {
        let dir = parent.join(&client.name);
        let leaf = match ApplicationDir::open(&dir).and_then(|dir| dir.leaf()) {
            Ok(leaf) => leaf,
            Err(error) => {
                let facts = json!({ "application": client.name });
                output.log(StepStatus::Warning, "app", &error.with_advice(), facts);
                continue;
            }
        };

        let days_left = leaf.days_left(clock::unix_seconds());
        let renewal = if client.validity(tls) == CA_VALIDITY {
            "provision pki rotate-ca"
        } else {
            "provision pki renew-client, in the application's copy"
        };
        let status = if days_left > 0 {
            StepStatus::Ok
        } else {
            StepStatus::Warning
        };
        let name = format!("clients/{}", client.name);
        let detail = columns(&name, &leaf.common_name, Some(days_left), renewal);
        let facts = json!({
            "application": client.name,
            "common_name": leaf.common_name,
            "not_after": leaf.not_after,
            "days_left": days_left,
            "renewed_by": renewal,
        });
        output.log(status, "app", &detail, facts);
    }
}

fn columns(name: &str, common_name: &str, days_left: Option<i64>, renewal: &str) -> String {
    let left = days_left.map_or("-".to_owned(), |days| format!("{days} days left"));
    format!("{name:<28} {common_name:<16} {left:<15} renewed by {renewal}")
}

fn show_row(row: &CertificateStatus, output: &Output) {
    let (common_name, names) = match &row.leaf {
        Some(leaf) => (leaf.common_name.as_str(), leaf.names.join(" ")),
        None => ("-", String::new()),
    };
    let mut detail = columns(&file_name(&row.path), common_name, row.days_left, &row.renewal);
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
