//! Gathers the state of members, units, backups and certificates.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{BackupOverview, CertificateOverview, ClusterOverview, ClusterQuery, Overview, UnitOverview};
use crate::command::Failure;
use crate::config::{AbsolutePath, LeafRole, Spec};
use crate::host::{Host, HostError, unit_failure};
use crate::status::metrics::first_to_expire;
use crate::{backup, clock};

/// Gathers the complete status once. `units` lists the units of this host, and whether each should be running. `next`
/// looks up the time at which a timer will next elapse.
///
/// # Errors
/// When systemd does not respond.
pub(crate) fn gather(
    query: ClusterQuery<'_>,
    host: &dyn Host,
    units: &[(&str, bool)],
    next: impl Fn(&str) -> Option<String>,
) -> Result<Overview, HostError> {
    let spec = query.spec;
    let ClusterOverview { members, alarms } = query.run();
    let unit = |(name, should_be): &(&str, bool)| {
        Ok(UnitOverview {
            name: (*name).to_owned(),
            is_active: host.unit(name)?.active,
            should_be_active: *should_be,
            failure: unit_failure(name),
            next: next(name),
        })
    };
    let units: Result<Vec<UnitOverview>, HostError> = units.iter().map(unit).collect();
    Ok(Overview {
        unix_seconds: clock::unix_seconds(),
        members,
        alarms,
        units: units?,
        backup: backup(spec),
        certificates: certificates(spec),
        quota: spec.quota,
    })
}

fn backup(spec: &Spec) -> BackupOverview {
    if !spec.backup.enabled {
        return BackupOverview::Off;
    }
    match backup::list(spec.backup.dir.as_path()) {
        Ok(backups) => match backups.last() {
            Some(newest) => BackupOverview::Newest {
                count: backups.len(),
                unix_seconds: newest.unix_seconds(),
            },
            None => BackupOverview::None,
        },
        Err(error) => BackupOverview::Unreadable(error.with_advice()),
    }
}

fn certificates(spec: &Spec) -> Vec<CertificateOverview> {
    let watched = spec
        .alerts
        .certificates
        .iter()
        .map(|(role, path)| (role.clone(), path.clone()));
    let roles = [LeafRole::Server, LeafRole::Peer, LeafRole::Client];
    let files: BTreeMap<String, AbsolutePath> = roles
        .into_iter()
        .filter(|_| spec.tls.is_on())
        .map(|role| (role.name().to_owned(), spec.tls.certificate(role)))
        .chain(watched)
        .collect();
    files
        .into_iter()
        .map(|(role, path)| CertificateOverview {
            role,
            expires_at: first_to_expire(path.as_path())
                .map(|validity| validity.not_after)
                .map_err(Arc::new),
        })
        .collect()
}
