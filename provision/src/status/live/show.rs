//! Formats the state of a cluster for a terminal, as one line for a log, and as JSON.

use std::time::Duration;

use serde_json::{Value, json};

use super::{BackupOverview, CertificateOverview, MemberOverview, Overview, UnitOverview};
use crate::client::{Alarm, MemberStatus, OUT_OF_SPACE};
use crate::cluster::fragmentation;
use crate::output::wrap_text;

/// The assumed width of a terminal.
const WIDTH: usize = 80;
/// Width of the first column.
const LABEL_WIDTH: usize = 16;

/// Thresholds for the database size, as a percentage of the quota; the alerts use the same values.
const QUOTA_WARN: f64 = 75.0;
const QUOTA_BAD: f64 = 90.0;
/// Thresholds for the number of days until a certificate expires.
const CERTIFICATE_WARN: i64 = 30;
const CERTIFICATE_BAD: i64 = 7;
/// The number of entries that a member may lag behind without a warning; under load there is always some lag.
const LAG_WARN: u64 = 1000;

/// How alarming a value is. The caller maps each severity to a colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Severity {
    Plain,
    Good,
    Warn,
    Bad,
    Faint,
}

impl Severity {
    fn code(self) -> &'static str {
        match self {
            Severity::Plain => "0",
            Severity::Good => "32",
            Severity::Warn => "33",
            Severity::Bad => "31",
            Severity::Faint => "2",
        }
    }
}

/// Colours a text according to its severity.
type Paint<'a> = &'a dyn Fn(Severity, &str) -> String;

/// Formats the overview for a terminal. `paint` colours a text with an ANSI code, or returns the text unchanged.
pub(crate) fn render_table(overview: &Overview, paint: &dyn Fn(&str, &str) -> String) -> Vec<String> {
    let paint = |severity: Severity, text: &str| match severity {
        Severity::Plain => text.to_owned(),
        severity => paint(severity.code(), text),
    };
    let severity = if overview.is_healthy() {
        Severity::Good
    } else {
        Severity::Bad
    };
    let leader = leader_name(&overview.members).unwrap_or("none");
    let head = format!("{}   leader {leader}", timespec::format_utc(overview.unix_seconds));
    let answering = responding_summary(&overview.members);
    let fits = head.chars().count() + 3 + answering.len() <= WIDTH;
    let answering = paint(severity, &answering);
    let mut lines = if fits {
        vec![format!("{head}   {answering}")]
    } else {
        vec![head, answering]
    };
    lines.push(String::new());
    lines.push(paint(
        Severity::Faint,
        "member          role       version  database     free   quota  latency  behind",
    ));
    let applied = applied_max(overview);
    for member in &overview.members {
        lines.extend(member_lines(member, overview, applied, &paint));
    }
    lines.push(String::new());
    let (severity, text) = alarms(overview);
    lines.extend(labelled("alarms", &text, severity, &paint));
    for unit in &overview.units {
        lines.extend(unit_lines(unit, &paint));
    }
    let (severity, text) = backup(overview);
    lines.extend(labelled("backup", &text, severity, &paint));
    for certificate in &overview.certificates {
        let (severity, text) = match &certificate.expires_at {
            Ok(expires_at) => certificate_expiry(*expires_at, overview.unix_seconds),
            Err(why) => (Severity::Bad, why.to_string()),
        };
        let text = format!("{}: {text}", certificate.role);
        lines.extend(labelled("certificate", &text, severity, &paint));
    }
    lines
}

/// Formats `text` next to its label, on as many lines as necessary. A label that is too long gets its own line.
fn labelled(mut label: &str, text: &str, severity: Severity, paint: Paint<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    if label.chars().count() + 2 > LABEL_WIDTH {
        lines.push(label.to_owned());
        label = "";
    }
    for line in wrap_text(text, WIDTH - LABEL_WIDTH) {
        lines.push(format!("{label:<LABEL_WIDTH$}{}", paint(severity, &line)));
        label = "";
    }
    lines
}

fn unit_lines(unit: &UnitOverview, paint: Paint<'_>) -> Vec<String> {
    let word = match (unit.is_active, unit.should_be_active) {
        (true, true) => "active",
        (true, false) => "active, but should not be",
        (false, true) => "not active, but should be",
        (false, false) => "disabled",
    };
    let severity = if unit.is_healthy() {
        Severity::Good
    } else {
        Severity::Bad
    };
    let next = unit.next.as_ref();
    let next = next.map(|next| format!(", next {next}")).unwrap_or_default();
    let mut lines = vec![format!("{:<27} {}{next}", unit.name, paint(severity, word))];
    if let Some(failure) = &unit.failure {
        lines.extend(labelled("", failure, Severity::Bad, paint));
    }
    lines
}

fn member_lines(member: &MemberOverview, overview: &Overview, applied: u64, paint: Paint<'_>) -> Vec<String> {
    let (status, latency) = match &member.response {
        Ok((status, latency)) => (status, *latency),
        Err(why) => {
            let text = format!("does not answer: {why}");
            return labelled(&member.name, &text, Severity::Bad, paint);
        }
    };
    let (quota_severity, share) = quota_usage(status, overview);
    let behind = applied.saturating_sub(status.applied_index);
    let role = role(status);
    let role_severity = if role == "no leader" {
        Severity::Bad
    } else {
        Severity::Plain
    };
    let lag_severity = if behind > LAG_WARN {
        Severity::Warn
    } else {
        Severity::Plain
    };
    let row = format!(
        "{}  {:<7}  {:<10}  {:>5}  {}  {:>7}  {}",
        paint(role_severity, &format!("{role:<9}")),
        status.version,
        status.size.rounded(),
        format!("{:.0} %", fragmentation(status) * 100.0),
        paint(quota_severity, &format!("{:>6}", format!("{share:.0} %"))),
        millis(latency),
        paint(lag_severity, &format!("{behind:>6}")),
    );
    let mut lines = if member.name.chars().count() + 2 > LABEL_WIDTH {
        vec![member.name.clone(), format!("{:<LABEL_WIDTH$}{row}", "")]
    } else {
        vec![format!("{:<LABEL_WIDTH$}{row}", member.name)]
    };
    // Alarms have their own line, and the role column shows a missing leader, so these errors are not repeated here.
    let is_shown_elsewhere = |error: &&String| error.contains("alarm:") || error.contains("no leader");
    for error in status.errors.iter().filter(|error| !is_shown_elsewhere(error)) {
        lines.extend(labelled("", error, Severity::Bad, paint));
    }
    lines
}

/// A summary of how many members respond, such as `2 of 3 members answer`.
pub(crate) fn responding_summary(members: &[MemberOverview]) -> String {
    let answering = members.iter().filter(|member| member.response.is_ok());
    format!("{} of {} members answer", answering.count(), members.len())
}

/// Formats the overview as one line, which shows only the worst value of each kind.
pub(crate) fn render_line(overview: &Overview) -> String {
    let responses = || overview.members.iter().flat_map(|member| &member.response);
    let share = responses()
        .map(|(status, _)| quota_usage(status, overview).1)
        .fold(0.0, f64::max);
    let latency = responses().map(|(_, latency)| *latency).max();
    let units: Vec<&str> = overview
        .units
        .iter()
        .filter(|unit| !unit.is_healthy())
        .map(|unit| unit.name.as_str())
        .collect();
    let mut parts = vec![
        format!("{} of {} members", responses().count(), overview.members.len()),
        format!("leader {}", leader_name(&overview.members).unwrap_or("none")),
        format!("{share:.1} % of quota"),
        latency.map_or("no latency".to_owned(), |latency| {
            format!("latency {}", millis(latency))
        }),
        format!("alarms {}", alarms(overview).1),
        if units.is_empty() {
            "units as expected".to_owned()
        } else {
            format!("unexpected unit state: {}", units.join(" "))
        },
        format!("backup {}", backup(overview).1),
    ];
    let first = overview
        .certificates
        .iter()
        .filter_map(|one| one.expires_at.as_ref().ok())
        .min();
    if let Some(expires_at) = first {
        parts.push(format!(
            "certificates {}",
            certificate_expiry(*expires_at, overview.unix_seconds).1
        ));
    }
    format!("{}  {}", timespec::format_utc(overview.unix_seconds), parts.join(", "))
}

/// Formats the overview as JSON.
pub(crate) fn render_json(overview: &Overview) -> Value {
    let applied = applied_max(overview);
    let member = |member: &MemberOverview| match &member.response {
        Ok((status, latency)) => json!({
            "name": member.name,
            "id": status.member_id.to_string(),
            "role": role(status),
            "version": status.version,
            "size": status.size.bytes(),
            "in_use": status.in_use.bytes(),
            "quota": status.quota.unwrap_or(overview.quota).bytes(),
            "latency_us": u64::try_from(latency.as_micros()).unwrap_or(u64::MAX),
            "behind": applied.saturating_sub(status.applied_index),
            "revision": status.revision,
            "errors": status.errors,
        }),
        Err(why) => json!({ "name": member.name, "error": why.to_string() }),
    };
    let unit = |unit: &UnitOverview| {
        json!({
            "unit": unit.name,
            "active": unit.is_active,
            "wanted": unit.should_be_active,
            "trouble": unit.failure,
            "next": unit.next,
        })
    };
    let certificate = |certificate: &CertificateOverview| match &certificate.expires_at {
        Ok(expires_at) => json!({ "role": certificate.role, "ends": expires_at }),
        Err(why) => json!({ "role": certificate.role, "error": why.to_string() }),
    };
    json!({
        "time": overview.unix_seconds,
        "well": overview.is_healthy(),
        "leader": leader_name(&overview.members),
        "members": overview.members.iter().map(member).collect::<Vec<_>>(),
        "alarms": match &overview.alarms {
            Ok(alarms) => json!(alarms.iter().map(|alarm| alarm_name(*alarm)).collect::<Vec<_>>()),
            Err(_) => Value::Null,
        },
        "units": overview.units.iter().map(unit).collect::<Vec<_>>(),
        "newest_backup": match overview.backup {
            BackupOverview::Newest { unix_seconds, .. } => json!(unix_seconds),
            _ => Value::Null,
        },
        "certificates": overview.certificates.iter().map(certificate).collect::<Vec<_>>(),
    })
}

/// The member that reports itself as the leader.
pub(crate) fn leader_name(members: &[MemberOverview]) -> Option<&str> {
    let leads = |member: &&MemberOverview| {
        member
            .response
            .as_ref()
            .is_ok_and(|(status, _)| status.leader_id == Some(status.member_id))
    };
    members.iter().find(leads).map(|leader| &*leader.name)
}

fn applied_max(overview: &Overview) -> u64 {
    overview
        .members
        .iter()
        .flat_map(|member| &member.response)
        .map(|(status, _)| status.applied_index)
        .max()
        .unwrap_or(0)
}

fn role(status: &MemberStatus) -> &'static str {
    match status.leader_id {
        Some(leader) if leader == status.member_id => "leader",
        Some(_) if status.is_learner => "learner",
        Some(_) => "follower",
        None => "no leader",
    }
}

fn quota_usage(status: &MemberStatus, overview: &Overview) -> (Severity, f64) {
    let quota = status.quota.unwrap_or(overview.quota).bytes().max(1);
    let share = status.size.bytes() as f64 / quota as f64 * 100.0;
    let severity = if share >= QUOTA_BAD {
        Severity::Bad
    } else if share >= QUOTA_WARN {
        Severity::Warn
    } else {
        Severity::Good
    };
    (severity, share)
}

fn alarms(overview: &Overview) -> (Severity, String) {
    match &overview.alarms {
        Ok(alarms) if alarms.is_empty() => (Severity::Good, "none".to_owned()),
        Ok(alarms) => {
            let words: Vec<String> = alarms.iter().map(|alarm| alarm_name(*alarm)).collect();
            let advice = if alarms.contains(&Alarm::NoSpace) {
                format!(": {OUT_OF_SPACE}")
            } else {
                String::new()
            };
            (Severity::Bad, words.join(", ") + &advice)
        }
        Err(_) => (Severity::Faint, "unknown".to_owned()),
    }
}

fn alarm_name(alarm: Alarm) -> String {
    match alarm {
        Alarm::NoSpace => "NOSPACE".to_owned(),
        Alarm::Corrupt => "CORRUPT".to_owned(),
        Alarm::Unknown(number) => format!("alarm {number}"),
    }
}

fn backup(overview: &Overview) -> (Severity, String) {
    match &overview.backup {
        BackupOverview::Off => (Severity::Faint, "disabled".to_owned()),
        BackupOverview::None => (
            Severity::Warn,
            "none yet; create one: provision backup create".to_owned(),
        ),
        BackupOverview::Unreadable(why) => (Severity::Bad, why.clone()),
        BackupOverview::Newest { count, unix_seconds } => {
            let age = overview.unix_seconds.saturating_sub(*unix_seconds);
            (Severity::Good, format!("{} old, {count} in all", format_age(age)))
        }
    }
}

fn certificate_expiry(expires_at: i64, now: u64) -> (Severity, String) {
    let left = expires_at - i64::try_from(now).unwrap_or(i64::MAX);
    let days = left / 86_400;
    let severity = if days < CERTIFICATE_BAD {
        Severity::Bad
    } else if days < CERTIFICATE_WARN {
        Severity::Warn
    } else {
        Severity::Good
    };
    let text = if left <= 0 {
        "expired".to_owned()
    } else {
        format!("{days} days left")
    };
    (severity, text)
}

/// Formats a duration in the largest suitable unit.
fn format_age(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

fn millis(latency: Duration) -> String {
    let millis = latency.as_secs_f64() * 1000.0;
    if millis < 100.0 {
        format!("{millis:.1} ms")
    } else {
        format!("{millis:.0} ms")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ByteSize, ClusterId, MemberId};
    use crate::status::live::NoResponse;

    fn status(member_id: u64, applied_index: u64) -> MemberStatus {
        MemberStatus {
            version: "3.6.0".to_owned(),
            cluster_id: ClusterId(1),
            member_id: MemberId(member_id),
            revision: 5,
            size: ByteSize::from_mib(100),
            in_use: ByteSize::from_mib(60),
            quota: Some(ByteSize::from_mib(1000)),
            leader_id: Some(MemberId(1)),
            is_learner: false,
            term: 2,
            applied_index,
            errors: Vec::new(),
        }
    }

    fn member(name: &str, status: MemberStatus) -> MemberOverview {
        MemberOverview {
            name: name.to_owned(),
            response: Ok((status, Duration::from_micros(1500))),
        }
    }

    fn overview() -> Overview {
        Overview {
            unix_seconds: 1_800_000_000,
            members: vec![member("n1", status(1, 2000)), member("n2", status(2, 1990))],
            alarms: Ok(Vec::new()),
            units: vec![UnitOverview {
                name: "holdfast.service".to_owned(),
                is_active: true,
                should_be_active: true,
                failure: None,
                next: None,
            }],
            backup: BackupOverview::Newest {
                count: 3,
                unix_seconds: 1_800_000_000 - 7_300,
            },
            certificates: vec![CertificateOverview {
                role: "server".to_owned(),
                expires_at: Ok(1_800_000_000 + 90 * 86_400),
            }],
            quota: ByteSize::from_gib(2),
        }
    }

    fn plain(overview: &Overview) -> String {
        render_table(overview, &|_, text| text.to_owned()).join("\n")
    }

    #[test]
    fn healthy_cluster_renders_as_table_line_and_json() {
        let overview = overview();
        assert!(overview.is_healthy());
        let text = plain(&overview);
        let expected = "\
2027-01-15T08:00:00Z   leader n1   2 of 2 members answer

member          role       version  database     free   quota  latency  behind
n1              leader     3.6.0    100.0 MiB    40 %    10 %   1.5 ms       0
n2              follower   3.6.0    100.0 MiB    40 %    10 %   1.5 ms      10

alarms          none
holdfast.service            active
backup          2 h old, 3 in all
certificate     server: 90 days left";
        assert_eq!(text, expected);
        assert_eq!(
            render_line(&overview),
            "2027-01-15T08:00:00Z  2 of 2 members, leader n1, 10.0 % of quota, latency 1.5 ms, alarms none, units as expected, backup 2 h old, 3 in all, certificates 90 days left"
        );
        let event = render_json(&overview);
        assert_eq!(event["members"][1]["behind"], 10);
        assert_eq!(event["leader"], "n1");
        assert_eq!(event["well"], true);
    }

    #[test]
    fn each_problem_is_shown_and_marks_cluster_unhealthy() {
        let check = |change: &dyn Fn(&mut Overview), words: &str| {
            let mut overview = overview();
            change(&mut overview);
            assert!(!overview.is_healthy(), "{words}");
            let text = plain(&overview);
            assert!(text.contains(words), "{words} is not in {text}");
        };
        let gone =
            |overview: &mut Overview| overview.members[0].response = Err(NoResponse::Unusable("refused".to_owned()));
        check(&gone, "n1              does not answer: refused");
        check(&gone, "leader none   1 of 2");
        let n2_follows = |leader_id| {
            let status = MemberStatus {
                leader_id,
                ..status(2, 1)
            };
            move |overview: &mut Overview| overview.members[1] = member("n2", status.clone())
        };
        check(&n2_follows(None), "no leader");
        check(
            &|overview| overview.alarms = Ok(vec![Alarm::NoSpace]),
            "alarms          NOSPACE: the cluster rejects writes; to make room: provision\n                defrag --recover-space",
        );
        check(
            &|overview| overview.units[0].is_active = false,
            "not active, but should be",
        );
        check(
            &|overview| overview.units[0].failure = Some("failed (exit code 3)".to_owned()),
            "\n                failed (exit code 3)\n",
        );
        check(
            &|overview| overview.alarms = Err(NoResponse::Unusable("gone".to_owned())),
            "unknown",
        );
        // The members disagree about which of them is the leader.
        check(&n2_follows(Some(MemberId(2))), "leader n1");
    }

    #[test]
    fn table_fits_80_columns() {
        let mut overview = overview();
        let words = "cannot open the database /var/lib/holdfast/member/snap/db: ".repeat(3);
        overview.members[0].name = "holdfast-0.holdfast.svc.example.net".to_owned();
        overview.members[1] = member(
            "n2",
            MemberStatus {
                version: "3.6.12".to_owned(),
                size: ByteSize::from_mib(1023),
                in_use: ByteSize::from_mib(0),
                quota: Some(ByteSize::from_mib(1023)),
                leader_id: None,
                errors: vec![words.clone()],
                ..status(2, 1000)
            },
        );
        overview.members.push(MemberOverview {
            name: "n3".to_owned(),
            response: Err(NoResponse::Unusable(words.clone())),
        });
        overview.alarms = Ok(vec![Alarm::NoSpace, Alarm::Corrupt]);
        overview.backup = BackupOverview::Unreadable(words.clone());
        overview.certificates[0].expires_at = Err(std::sync::Arc::new(std::io::Error::other(words.clone()).into()));
        overview.units.push(UnitOverview {
            name: "holdfast-backup-drill.timer".to_owned(),
            is_active: true,
            should_be_active: true,
            failure: Some(words),
            next: Some("Sun 2027-01-17 03:12:00 CEST".to_owned()),
        });
        for line in render_table(&overview, &|_, text| text.to_owned()) {
            assert!(line.chars().count() <= 80, "{line}");
        }
    }

    #[test]
    fn colours_follow_severity_thresholds() {
        let code = |share_mib: u64, expires_at: i64| {
            let mut overview = overview();
            overview.members.truncate(1);
            overview.members[0] = member(
                "n1",
                MemberStatus {
                    size: ByteSize::from_mib(share_mib),
                    ..status(1, 1)
                },
            );
            overview.certificates[0].expires_at = Ok(1_800_000_000 + expires_at * 86_400);
            let text = render_table(&overview, &|code, text| format!("<{code}>{text}")).join("\n");
            let of = |mark: &str| {
                let at = text.find(mark).expect("shown");
                let painted = &text[text[..at].rfind('<').expect("painted")..];
                let end = painted.find('>').expect("a code");
                painted[..=end].to_owned()
            };
            let quota = of(&format!("{:>4.0} %", share_mib as f64 / 10.0));
            let certificate = if expires_at > 0 {
                of(&format!("{expires_at} days"))
            } else {
                of("expired")
            };
            (quota, certificate)
        };
        let pair = |quota: &str, certificate: &str| (quota.to_owned(), certificate.to_owned());
        assert_eq!(code(749, 30), pair("<32>", "<32>"));
        assert_eq!(code(750, 29), pair("<33>", "<33>"));
        assert_eq!(code(900, 6), pair("<31>", "<31>"));
        assert_eq!(code(900, -1).1, "<31>");
    }
}
