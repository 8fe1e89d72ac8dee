//! Reports on a host and its cluster, for operators and for monitoring.

pub(crate) mod commands;
pub(crate) mod metrics;
pub(crate) mod render;
mod results;

provision_base::command_results! {
    results::StatusResult => ["status"],
    results::StatusWithoutConfiguration => ["status"],
    results::MemberCounts => ["members"],
    results::GreetingResult => ["greet"],
    results::SavedReport => ["report"],
    results::PrintedReport => ["report"],
    results::SavedMetrics => ["metrics"],
    results::PrintedMetrics => ["metrics"],
}
