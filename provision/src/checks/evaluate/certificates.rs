//! Verdicts on certificates: present, trusted, valid, and with the right names.

use std::path::PathBuf;

use serde_json::json;

use super::unknown;
use crate::checks::certificates::Certificates;
use crate::checks::finding::{Finding, Verdict};
use crate::checks::measure::Measurements;
use crate::config::{CheckId, Spec, TlsMode};
use crate::pki::{CertificateStatus, ProblemKind};

const DAY: i64 = 86_400;
/// The minimum remaining validity of a certificate. With less, the operator has too little time to react.
const REMAINING_MIN: i64 = DAY;
/// The role of the file with the trusted CAs.
const CA_ROLE: &str = "ca";

pub(super) fn names(spec: &Spec, measured: &Measurements) -> Finding {
    let rule = CertificateCheck {
        id: CheckId::NameSan,
        threshold: "every advertised name",
        kinds: &[ProblemKind::Name],
        ok_text: "all names are present",
        advice: "install a certificate with that name, or advertise a name that the certificate contains",
    };
    rule.evaluate(spec, measured, |_| Vec::new())
}

pub(super) fn files(spec: &Spec, measured: &Measurements) -> Finding {
    let rule = CertificateCheck {
        id: CheckId::TlsFiles,
        threshold: "all files exist, keys match, only the server can read them",
        kinds: &[ProblemKind::Missing, ProblemKind::File, ProblemKind::KeyExposed],
        ok_text: "all files exist",
        advice: "install the files, keys with chown root:holdfast and chmod 0640; provision pki status lists each file",
    };
    rule.evaluate(spec, measured, |found| {
        // Files of the cluster's own CA may have been created before the service account existed. Bootstrap and renewal
        // correct their owner, so in that mode this is only a warning.
        let verdict = match spec.tls.mode {
            TlsMode::ClusterCa => Verdict::Warn,
            TlsMode::Files | TlsMode::Off => Verdict::Fail,
        };
        let text = |path: &PathBuf| {
            let text = format!("the server has no permission to read {}", path.display());
            (verdict, text)
        };
        found.unreadable.iter().map(text).collect()
    })
}

pub(super) fn chain(spec: &Spec, measured: &Measurements) -> Finding {
    let rule = CertificateCheck {
        id: CheckId::TlsChain,
        threshold: "signed by the CA of its role, with the usages of that role",
        kinds: &[ProblemKind::Chain],
        ok_text: "all are trusted",
        advice: "append the intermediate certificates to the certificate file, or name the file of its CA in tls.server_ca or tls.peer_ca",
    };
    rule.evaluate(spec, measured, |_| Vec::new())
}

pub(super) fn expiry(spec: &Spec, measured: &Measurements) -> Finding {
    let warning = warning_days(spec);
    let threshold = format!("{warning} days or a sixth of the lifetime, fails below 1 day");
    let advice = if spec.tls.kubeadm_dir.is_some() {
        "run provision pki renew; if a certificate is not valid yet, correct the clock"
    } else {
        "install new files, which the server reloads without a restart; if a certificate is not valid yet, correct the clock"
    };
    let rule = CertificateCheck {
        id: CheckId::TlsExpiry,
        threshold: &threshold,
        kinds: &[ProblemKind::Expired, ProblemKind::NotYetValid],
        ok_text: "all are valid",
        advice,
    };
    let now = i64::try_from(measured.unix_seconds).unwrap_or(i64::MAX);
    let finding = rule.evaluate(spec, measured, |found| {
        found
            .rows
            .iter()
            .filter_map(|row| expires_soon(spec, row, now))
            .collect()
    });
    let Some(Ok(found)) = &measured.certificates else {
        return finding;
    };
    let first = found.rows.iter().filter_map(|row| row.days_left).min();
    finding.numbers(json!({ "days_left": first }))
}

fn warning_days(spec: &Spec) -> i64 {
    let seconds = spec.alerts.certificate_warning.as_millis() / 1000;
    i64::try_from(seconds).unwrap_or(i64::MAX) / DAY
}

/// The verdict for a valid certificate that expires soon.
fn expires_soon(spec: &Spec, row: &CertificateStatus, now: i64) -> Option<(Verdict, String)> {
    let leaf = row.leaf.as_ref()?;
    let left = leaf.not_after.saturating_sub(now);
    if !row.is_overdue || left < 0 || leaf.not_before > now {
        return None;
    }
    let verdict = if left < REMAINING_MIN && !is_auto_renewed(spec, row) {
        Verdict::Fail
    } else {
        Verdict::Warn
    };
    let text = format!("{} expires in {} days", row.path.display(), left / DAY);
    Some((verdict, text))
}

/// Whether `provision pki renew` issues this certificate. Bootstrap also replaces such a certificate if it is unusable.
fn is_auto_renewed(spec: &Spec, row: &CertificateStatus) -> bool {
    spec.tls.mode == TlsMode::ClusterCa && row.role != CA_ROLE
}

/// One check of the certificates.
struct CertificateCheck<'a> {
    id: CheckId,
    threshold: &'a str,
    /// The kinds of problems that this check reports.
    kinds: &'a [ProblemKind],
    ok_text: &'a str,
    /// The advice for certificates that only the operator can renew.
    advice: &'a str,
}

impl CertificateCheck<'_> {
    fn evaluate(
        &self,
        spec: &Spec,
        measured: &Measurements,
        more: impl FnOnce(&Certificates) -> Vec<(Verdict, String)>,
    ) -> Finding {
        let passed = |value: &str| Finding::new(self.id, Verdict::Ok, value, self.threshold);
        let found = match &measured.certificates {
            None => return passed("TLS is off"),
            Some(Err(why)) => {
                return unknown(self.id, self.threshold, why).advice("run the check as root");
            }
            Some(Ok(found)) => found,
        };
        let is_missing = |row: &CertificateStatus| row.problems.iter().any(|it| it.kind == ProblemKind::Missing);
        if spec.tls.mode == TlsMode::ClusterCa && found.rows.iter().all(is_missing) {
            return passed("not issued yet: provision bootstrap or provision pki join does that");
        }
        let mut bad = more(found);
        bad.extend(found.rows.iter().flat_map(|row| self.problems(spec, row)));
        let Some(verdict) = worst(&bad) else {
            return passed(self.ok_text);
        };
        let texts: Vec<String> = bad.into_iter().map(|(_, text)| text).collect();
        let advice = match (spec.tls.mode, verdict) {
            (TlsMode::ClusterCa, Verdict::Warn) => "run provision pki renew",
            _ => self.advice,
        };
        Finding::new(self.id, verdict, texts.join("; "), self.threshold).advice(advice)
    }

    fn problems(&self, spec: &Spec, row: &CertificateStatus) -> Vec<(Verdict, String)> {
        let ours = row.problems.iter().filter(|problem| self.kinds.contains(&problem.kind));
        ours.map(|problem| {
            let is_fixable = is_auto_renewed(spec, row) && problem.kind.is_fixed_by_renewal();
            let verdict = if is_fixable { Verdict::Warn } else { Verdict::Fail };
            (verdict, format!("{}: {}", row.path.display(), problem.why))
        })
        .collect()
    }
}

fn worst(bad: &[(Verdict, String)]) -> Option<Verdict> {
    let has = |verdict| bad.iter().any(|(found, _)| *found == verdict);
    [Verdict::Fail, Verdict::Warn].into_iter().find(|verdict| has(*verdict))
}

#[cfg(test)]
mod tests {
    use super::super::tests::{check_with, finding_of};
    use super::*;
    use crate::config::parse;
    use crate::pki::{self, CertDir, CertificateProblem, FileOwner};

    /// The clock of the test host.
    const NOW: u64 = 1_800_000_000;
    const OWN: &str = "[tls]\nmode = \"cluster-ca\"\n";
    const FILES: &str = "[tls]\nmode = \"files\"\n";

    /// Certificates that are valid for 90 days, from a CA that is valid for ten years, checked after `days`.
    fn after(config: &str, days: u64) -> impl FnOnce(&mut Measurements) {
        let temporary = tempfile::tempdir().expect("temporary directory");
        let dir = CertDir::new(&temporary.path().join("pki"), FileOwner::current_user());
        let own = parse(OWN, None).expect("good");
        pki::issue_missing(&dir, &own, "n1", NOW).expect("made");
        let spec = parse(config, None).expect("good");
        let now = NOW + days * 86_400;
        let rows = pki::certificate_statuses(&dir, &spec, "n1", now);
        move |measured| {
            measured.unix_seconds = now;
            let unreadable = Vec::new();
            measured.certificates = Some(Ok(Certificates { rows, unreadable }));
        }
    }

    fn with(row: usize, kind: ProblemKind) -> impl FnOnce(&mut Measurements) {
        move |measured| {
            after(OWN, 0)(measured);
            let Some(Ok(found)) = &mut measured.certificates else {
                unreachable!("just set");
            };
            let why = "for a test".to_owned();
            found.rows[row].problems.push(CertificateProblem { kind, why });
        }
    }

    #[test]
    fn certificate_problem_fails_its_check_or_warns_if_renewable() {
        use CheckId::{NameSan, TlsChain, TlsExpiry, TlsFiles};
        use ProblemKind::{Chain, Expired, File, KeyExposed, Missing, Name, NotYetValid};
        use Verdict::{Fail, Warn};

        // Each case lists the row, its problem, the check that reports it, the verdict with mode "files", and the
        // verdict with the cluster's own CA.
        for (row, kind, id, files, own) in [
            (1, Missing, TlsFiles, Fail, Warn),
            (1, File, TlsFiles, Fail, Warn),
            (1, KeyExposed, TlsFiles, Fail, Fail),
            (0, File, TlsFiles, Fail, Fail),
            (2, Chain, TlsChain, Fail, Warn),
            (2, Name, NameSan, Fail, Warn),
            (2, Expired, TlsExpiry, Fail, Warn),
            (0, Expired, TlsExpiry, Fail, Fail),
            (2, NotYetValid, TlsExpiry, Fail, Warn),
        ] {
            check_with(FILES, id, files, with(row, kind));
            check_with(OWN, id, own, with(row, kind));
            for other in [TlsFiles, TlsChain, TlsExpiry, NameSan] {
                if other != id {
                    check_with(FILES, other, Verdict::Ok, with(row, kind));
                }
            }
        }
    }

    #[test]
    fn expiry_warning_depends_on_renewal_mode() {
        let id = CheckId::TlsExpiry;
        for (config, days, expected) in [
            (FILES, 74, Verdict::Ok),
            (FILES, 75, Verdict::Warn),
            (FILES, 89, Verdict::Warn),
            (FILES, 90, Verdict::Fail),
            (OWN, 74, Verdict::Ok),
            (OWN, 75, Verdict::Warn),
            (OWN, 91, Verdict::Warn),
            (OWN, 3651, Verdict::Fail),
        ] {
            let found = finding_of(config, id, after(config, days));
            assert_eq!(found.verdict, expected, "{config} {days}: {found:?}");
        }
    }

    #[test]
    fn file_unreadable_by_server_is_reported() {
        let id = CheckId::TlsFiles;
        for (config, expected) in [(FILES, Verdict::Fail), (OWN, Verdict::Warn)] {
            check_with(config, id, expected, |measured| {
                after(config, 0)(measured);
                if let Some(Ok(found)) = &mut measured.certificates {
                    found.unreadable.push("/srv/server.key".into());
                }
            });
        }
        check_with(OWN, id, Verdict::Unknown, |measured| {
            measured.certificates = Some(Err(std::io::Error::other("denied").into()));
        });
    }

    #[test]
    fn cluster_ca_certificates_may_be_missing_before_bootstrap() {
        let nothing = |config: &'static str| {
            move |measured: &mut Measurements| {
                let dir = CertDir::new("/nowhere".as_ref(), FileOwner::current_user());
                let spec = parse(config, None).expect("good");
                let rows = pki::certificate_statuses(&dir, &spec, "n1", NOW);
                let unreadable = Vec::new();
                measured.certificates = Some(Ok(Certificates { rows, unreadable }));
            }
        };
        check_with(OWN, CheckId::TlsFiles, Verdict::Ok, nothing(OWN));
        check_with(FILES, CheckId::TlsFiles, Verdict::Fail, nothing(FILES));
    }
}
