//! The status text of the systemd unit: whether a running member accepts writes, and why a process has ended.

use std::time::Duration;

use state_machine::AlarmKind;

use crate::config::Config;
use crate::handle::local_member::LocalMember;
use crate::sys::service_notify::ServiceNotify;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Leaves the reason for a fatal exit in the unit, if a service manager has started this process.
pub fn report_failure(message: &str) {
    report_exit("failed", message);
}

/// `provision` reads `kind`, because one exit code stands for several of them.
pub(super) fn report_exit(kind: &str, message: &str) {
    if let Ok(notify) = ServiceNotify::from_env() {
        notify.error(&format!("{kind}: {}", storage::without_advice(message)));
    }
}

pub(super) fn serving(config: &Config) -> String {
    let addresses: Vec<&str> = config.listen_client_urls.iter().map(|url| url.as_str()).collect();
    format!("serving clients on {}", addresses.join(", "))
}

/// Updates the status whenever a refusal begins or ends. Never returns.
pub(super) async fn follow(config: &Config, member: &LocalMember, notify: &ServiceNotify) {
    if !notify.has_manager() {
        return std::future::pending().await;
    }
    let mut reported = Vec::new();
    loop {
        let refusals = refusals(member);
        if refusals != reported {
            if refusals.is_empty() {
                notify.status(&serving(config));
            } else {
                notify.status(&format!("refusing writes: {}", refusals.join("; ")));
            }
            reported = refusals;
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Every user of the host can read the status, so it names no prefix.
fn refusals(member: &LocalMember) -> Vec<&'static str> {
    let (state, budgets) = (member.state(), member.space.budgets());
    let filling = member
        .space
        .report(&state.view, member.transport.cluster_time().as_secs());
    let is_guard_refusing = filling.iter().any(|prefix| prefix.is_refused);
    let has_full_budget = budgets.iter().any(|(budget, _)| budgets.is_full(budget));
    [
        (member.leader() == 0, "there is no leader"),
        (state.alarms.any(AlarmKind::Corrupt), "the CORRUPT alarm is raised"),
        (state.alarms.any(AlarmKind::NoSpace), "the NOSPACE alarm is raised"),
        (is_guard_refusing, "the quota guard limits a nearly full store"),
        (has_full_budget, "the budget of a prefix is full"),
    ]
    .into_iter()
    .filter_map(|(applies, reason)| applies.then_some(reason))
    .collect()
}
