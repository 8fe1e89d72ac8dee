//! When a certificate is due for renewal, and when that renewal is overdue.
//!
//! ```text
//! issued                        due            overdue         expired
//!   |---- tls.renew_at ----------|--------------|---------------|
//!                                 at least RUNS_MIN   a sixth of
//!                                 runs of the timer   the lifetime
//! ```

use std::time::Duration;

use super::LeafCertificate;
use super::authority::backdating;
use crate::config::{
    OVERDUE_DIVISOR, RENEWAL_INTERVAL, SHORT_RENEWAL_INTERVAL, SHORT_VALIDITY, TimeSpan, Tls, TlsMode, VALIDITY_MIN,
    renewal_interval,
};

/// A run may be deferred by a lock, or skipped by the end of summer time.
const RUNS_MIN: i64 = 3;

// A certificate is not due as soon as it is issued. With its backdating, the lifetime is at most 1.5 validities.
const fn leaves_time(validity: TimeSpan, interval: TimeSpan) -> bool {
    let [validity, interval] = [validity.as_millis() as i64, interval.as_millis() as i64];
    validity * 3 / 2 / OVERDUE_DIVISOR + RUNS_MIN * interval <= validity / 2
}
const _: () =
    assert!(leaves_time(VALIDITY_MIN, SHORT_RENEWAL_INTERVAL) && leaves_time(SHORT_VALIDITY, RENEWAL_INTERVAL));

/// Whether the certificate should have been renewed by `now`. Any longer time than `warning` before the expiry is early
/// enough. The alerts have the same rule. All times are in Unix seconds.
pub(crate) fn is_overdue(not_before: i64, not_after: i64, warning: Duration, now: i64) -> bool {
    let margin = not_after.saturating_sub(not_before) / OVERDUE_DIVISOR;
    not_after.saturating_sub(now) < margin.min(warning.as_secs().cast_signed())
}

/// When the certificate is due, in Unix seconds. `issued_for` is the validity with which it is renewed, if that is known:
/// a certificate that was issued in doubt about the clock has a longer lifetime, but is due as early before its end.
pub(crate) fn due_at(leaf: &LeafCertificate, issued_for: Option<TimeSpan>, renew_at: f64) -> i64 {
    let seconds = |span: TimeSpan| span.as_duration().as_secs().cast_signed();
    let validity = leaf.validity().min(issued_for.map_or(i64::MAX, seconds));
    let by_setting = (validity as f64 * (1.0 - renew_at)).round() as i64;

    let interval = renewal_interval(issued_for.unwrap_or(TimeSpan::from_secs(validity.max(0).cast_unsigned())));
    let by_timer = (validity + backdating(validity)) / OVERDUE_DIVISOR + RUNS_MIN * seconds(interval);
    leaf.not_after.saturating_sub(by_setting.max(by_timer))
}

/// [`due_at`] for a certificate of a host. Those of kubeadm have their own validity.
pub(crate) fn due_on_host(leaf: &LeafCertificate, tls: &Tls) -> i64 {
    due_at(
        leaf,
        (tls.mode == TlsMode::ClusterCa).then_some(tls.validity),
        tls.renew_at,
    )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::config::{self, LeafRole, VALIDITY_MAX};
    use crate::pki::{CertificateAuthority, certificate_spec};

    const NOW: u64 = 1_800_000_000;

    fn validity() -> impl Strategy<Value = u64> {
        let [min, short, max] = [VALIDITY_MIN, SHORT_VALIDITY, VALIDITY_MAX].map(|span| span.as_duration().as_secs());
        prop_oneof![
            Just(min),
            Just(short - 1),
            Just(short),
            Just(max),
            min..4 * short,
            min..max
        ]
    }

    proptest! {
        #[test]
        fn every_accepted_validity_is_renewed_before_it_is_overdue(
            validity in validity(),
            renew_at in prop_oneof![Just(0.1), Just(0.9), 0.1..0.9],
            first_run in 0.0..1.0,
        ) {
            let text = format!("tls.validity = '{validity}s'\ntls.renew_at = {renew_at}");
            let spec = config::parse(&text, None).expect("accepted");
            let authority = CertificateAuthority::generate("test", NOW).expect("a CA");
            let (pem, _) = authority.issue(&certificate_spec(&spec, LeafRole::Peer, "n1"), NOW).expect("issued");
            let leaf = LeafCertificate::read(&pem).expect("a certificate");
            let interval = renewal_interval(spec.tls.validity).as_duration().as_secs().cast_signed();

            // An application's host does not know the validity that is configured.
            for due in [due_on_host(&leaf, &spec.tls), due_at(&leaf, None, renew_at)] {
                assert!(due > NOW.cast_signed(), "it is due at once");
                assert!(due - NOW.cast_signed() <= (validity as f64 * renew_at) as i64 + 60, "it is due too late");

                // Two runs fail, and the third still comes before any alarm.
                let third_run = due + (first_run * interval as f64) as i64 + 2 * interval;
                assert!(!is_overdue(leaf.not_before, leaf.not_after, Duration::from_secs(1 << 40), third_run));
            }
        }
    }
}
