//! The rows of `provision status` about the certificates of this host and of its member's clients.

use proto::holdfastpb::ClientCertificate;

use super::status_conditions::{Row, Severity};
use crate::config::{Spec, shared_ca_note};
use crate::pki::{self, CertDir};

/// More clients than this are summarized.
const CLIENT_ROWS_MAX: usize = 10;

pub(super) fn rows(spec: &Spec, clients: &[ClientCertificate], now: u64) -> Vec<Row> {
    if !spec.tls.is_on() {
        return Vec::new();
    }
    let own = pki::certificate_statuses(&CertDir::for_host(&spec.tls), spec, &pki::host_name(), now);
    let first = own
        .iter()
        .filter_map(|it| Some((it, it.leaf.as_ref()?)))
        .min_by_key(|(_, leaf)| leaf.not_after);
    let mut rows = Vec::from_iter(first.map(|(status, leaf)| {
        expiry(
            spec,
            &status.path.display().to_string(),
            leaf.not_before..leaf.not_after,
            now,
        )
    }));
    rows.extend(
        pki::renewal_warnings(spec)
            .into_iter()
            .map(|text| row(Severity::Warning, text)),
    );
    rows.extend(shared_ca_note(&spec.tls, &spec.flags).map(|text| row(Severity::Warning, text)));

    let mut clients = Vec::from_iter(clients);
    clients.sort_by_key(|client| client.not_after);
    rows.extend(clients.iter().take(CLIENT_ROWS_MAX).map(|client| {
        let subject = format!("the certificate of {:?} at {}", client.name, client.address);
        expiry(spec, &subject, client.not_before..client.not_after, now)
    }));
    if clients.len() > CLIENT_ROWS_MAX {
        rows.push(row(
            Severity::Good,
            format!("{} more expire later", clients.len() - CLIENT_ROWS_MAX),
        ));
    }
    rows
}

/// Warns when the alerts do.
fn expiry(spec: &Spec, subject: &str, validity: std::ops::Range<i64>, now: u64) -> Row {
    let left = validity.end - now.cast_signed();
    let at = timespec::format_utc(u64::try_from(validity.end).unwrap_or(0));
    let warning = spec.alerts.certificate_warning.as_duration().as_secs().cast_signed();
    if left < 0 {
        row(Severity::Warning, format!("{subject} expired at {at}"))
    } else if left < warning.min((validity.end - validity.start) / 6) {
        row(
            Severity::Warning,
            format!("{subject} expires at {at}; its renewal is overdue"),
        )
    } else {
        row(Severity::Good, format!("{subject} is valid until {at}"))
    }
}

fn row(severity: Severity, text: String) -> Row {
    Row {
        severity,
        phase: "tls",
        text,
    }
}
