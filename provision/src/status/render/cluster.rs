//! `provision status --cluster` on one screen: the headline, a row for each member, and the further findings.

use provision_base::text::align_columns;

use crate::client::WriteRefusal;
use crate::config::ByteSize;
use crate::diagnosis::{Condition, Diagnosis, DiskLoss, Member, Situation, State};
use crate::exit_code::Exit;

pub(crate) fn render(situation: &Situation, diagnosis: &Diagnosis) -> String {
    let loss = format!("Loss: {}.", DiskLoss::of_cluster(situation));
    let mut sections = vec![diagnosis.headline(), table(situation, diagnosis), loss];
    sections.extend(diagnosis.further());
    sections.join("\n\n")
}

fn table(situation: &Situation, diagnosis: &Diagnosis) -> String {
    let is_split = diagnosis.find(State::TwoClusters).is_some();
    let mut table = vec![["NAME", "STATE", "ROLE", "VERSION", "REVISION", "DATABASE", "IMAGE"].map(str::to_owned)];
    for member in &situation.members {
        let observation = member.observation.clone().unwrap_or_default();
        let state = match member.cluster {
            Some(cluster) if is_split && member.is_serving() => format!("serves {cluster}"),
            _ => state_of(member, diagnosis).to_owned(),
        };
        let role = situation
            .response_of(member)
            .and_then(|response| response.status.role());
        let cells = [
            Some(member.name.clone()),
            Some(state),
            role.map(str::to_owned),
            observation.extended.server_version,
            member.revision.map(|revision| revision.to_string()),
            observation
                .member
                .map(|own| ByteSize::from_bytes(own.database_bytes).rounded()),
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
