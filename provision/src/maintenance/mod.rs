//! Operations on a running cluster, one member at a time: restarts, upgrades, reboots and defragmentation.

pub(crate) mod commands;
pub(crate) mod defrag_policy;
pub(crate) mod rolling;

pub(crate) use defrag_policy::fragmentation;

provision_base::command_results! {
    commands::defrag::results::ClusterDefragPlan => ["defrag"],
    commands::defrag::results::ClusterDefragResult => ["defrag"],
    commands::defrag::results::DefragVerdict => ["defrag"],
    commands::defrag::results::SingleDefragResult => ["defrag"],
    commands::lock::BrokenLock => ["lock break"],
    commands::lock::LockState => ["lock show", "lock break"],
    commands::restart::RestartResult => ["restart"],
    commands::update_os::UpdateResult => ["update-os"],
    commands::upgrade::ServerVersion => ["upgrade"],
    commands::upgrade::UpgradedServer => ["upgrade"],
    rolling::turn::TurnPlan => ["defrag", "restart", "upgrade"],
}
