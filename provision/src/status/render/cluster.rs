//! `provision status --cluster` on one screen: the headline, a row for each member, and the further findings.

use provision_base::text::align_columns;

use crate::client::{MemberStatus, WriteRefusal};
use crate::config::ByteSize;
use crate::diagnosis::{Condition, Diagnosis, DiskLoss, Member, Observation, Situation, State};
use crate::exit_code::Exit;

const HEADINGS: [&str; 9] = [
    "NAME", "STATE", "ROLE", "VERSION", "REVISION", "DATABASE", "OF QUOTA", "BACKUP", "IMAGE",
];

pub(crate) fn render(situation: &Situation, diagnosis: &Diagnosis) -> String {
    let mut loss = format!(
        "Loss: {}.",
        DiskLoss::of_cluster(situation).describe(situation.observations())
    );
    // Without a bucket, each host has its own archive.
    let reaches = situation
        .observations()
        .filter_map(|host| host.extended.restorable_since);
    if let Some(since) = reaches.max() {
        loss += &format!(
            "\nUndo: a mistake can be undone back to {}.",
            timespec::format_utc(since)
        );
    }
    let mut sections = vec![diagnosis.headline(), table(situation, diagnosis), loss];
    // The links would fill the screen, and a finding names those that lose packets.
    let seen = situation
        .experience()
        .into_iter()
        .filter(|line| line.topic != "network");
    let seen = Vec::from_iter(seen.map(|line| format!("{}.", line.text)));
    sections.extend((!seen.is_empty()).then(|| seen.join("\n")));
    sections.extend(diagnosis.further());
    sections.join("\n\n")
}

fn table(situation: &Situation, diagnosis: &Diagnosis) -> String {
    let is_split = diagnosis.find(State::TwoClusters).is_some();
    let mut table = vec![HEADINGS.map(str::to_owned)];
    for member in &situation.members {
        let observation = member.observation.clone().unwrap_or_default();
        let state = match member.cluster {
            Some(cluster) if is_split && member.is_serving() => format!("serves {cluster}"),
            _ => state_of(member, diagnosis).to_owned(),
        };
        let status = situation.response_of(member).map(|response| &response.status);
        let role = status.and_then(MemberStatus::role);
        let has_quota = |status: &&MemberStatus| status.quota.is_some() || member.observation.is_some();
        let percent = status
            .filter(has_quota)
            .map(|status| observation.percent_of_quota(status));
        let backup = member.observation.as_ref().map(backup_age);
        let cells = [
            Some(member.name.clone()),
            Some(state),
            role.map(str::to_owned),
            observation.extended.server_version,
            member.revision.map(|revision| revision.to_string()),
            observation
                .member
                .map(|own| ByteSize::from_bytes(own.database_bytes).rounded()),
            percent.map(|percent| format!("{percent:.0} %")),
            backup,
            observation.image.map(|image| format!("{} {}", image.id, image.version)),
        ];
        table.push(cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())));
    }

    // Hosts that were installed from the package need no column for the image.
    if table[1..].iter().all(|[.., image]| image == "-") {
        table.iter_mut().for_each(|[.., image]| image.clear());
    }
    align_columns(&table)
}

/// The age of the host's newest backup, by its own clock.
fn backup_age(observation: &Observation) -> String {
    match observation.backups.as_ref().map(|backups| &backups.newest) {
        None => "-".to_owned(),
        Some(Err(_)) => "unknown".to_owned(),
        Some(Ok(None)) => "none".to_owned(),
        Some(Ok(Some(newest))) => match observation.unix_seconds.checked_sub(newest.unix_seconds) {
            Some(age) => format!("{} ago", sizing::describe_span(age as f64)),
            None => "future".to_owned(),
        },
    }
}

fn state_of(member: &Member, diagnosis: &Diagnosis) -> &'static str {
    let mut failures = diagnosis
        .findings
        .iter()
        .filter(|finding| finding.exit == Exit::Unhealthy);
    let failure = failures.find(|finding| finding.hosts.contains(&member.name));
    let is_out_of_space = member
        .observation
        .iter()
        .any(|own| own.refusals.contains(&WriteRefusal::NoSpace));
    match (&member.condition, failure.map(|finding| finding.state)) {
        (_, Some(State::Diverged)) => "diverged",
        (_, Some(State::DiskFull)) => "disk full",
        (_, Some(State::ServerFailed)) => "failed",
        (_, Some(State::WritesRefused)) if is_out_of_space => "out of space",
        (_, Some(State::WritesRefused)) => "refuses writes",
        (_, Some(State::WritesStalled)) => "stalled",
        (_, Some(State::CrashLoop)) => "crashing",
        (Condition::Serving, None) if member.observation.is_some() => "healthy",
        (Condition::Serving, Some(State::Corrupt | State::CertificateExpired)) => "unhealthy",
        (Condition::Serving, _) => "serving",
        (Condition::NoLeader, _) => "no leader",
        (Condition::Stopped, _) => "stopped",
        (Condition::Damaged(_), _) => "damaged",
        (Condition::Empty, _) => "empty",
        (Condition::Unreachable, _) => "unreachable",
        (Condition::Unknown(_), _) if member.other_release.is_some() => "see below",
        (Condition::Unknown(_), _) => "unknown",
    }
}
