//! The list of the tools. clap derives their names, their help and the parser from it.

use clap::{CommandFactory, Parser, Subcommand};

use crate::command_line::ToolCall;
use crate::{ToolExit, admin, check, defrag, hashkv, inspect, keys, kv, level, lock, settings, snapshot, txn, undo};

/// A tool with its arguments, in the order of the help. The first paragraph of a tool's help is its summary.
#[derive(Parser)]
#[command(name = "holdfast")]
pub(crate) enum Tool {
    Get(kv::get::Arguments),
    Put(kv::put::Arguments),
    Del(kv::del::Arguments),
    Txn(txn::Arguments),
    Watch(kv::watch::Arguments),
    Lock(lock::Arguments),
    Status(kv::status::Arguments),
    Health(kv::health::Arguments),
    Member(admin::member::Arguments),
    Alarm(admin::alarm::Arguments),
    #[command(alias = "compaction")]
    Compact(admin::maintenance::CompactArguments),
    MoveLeader(admin::maintenance::MoveLeaderArguments),
    Lease(admin::lease::Arguments),
    User(admin::user::Arguments),
    Role(admin::role::Arguments),
    Auth(admin::auth::Arguments),
    /// Show the status, health or hash of running members.
    #[command(subcommand, override_usage = "holdfast endpoint status|health|hashkv [OPTIONS]")]
    Endpoint(EndpointTool),
    Snapshot(snapshot::Arguments),
    History(keys::history::Arguments),
    Diff(keys::diff::Arguments),
    Undo(undo::Arguments),
    Du(keys::disk_usage::Arguments),
    Level(level::Arguments),
    Check(check::Arguments),
    Defrag(defrag::Arguments),
    Hashkv(hashkv::Arguments),
    Inspect(inspect::Arguments),
    Settings(settings::Arguments),
}

#[derive(Subcommand)]
pub(crate) enum EndpointTool {
    Status(kv::status::Arguments),
    Health(kv::health::Arguments),
    Hashkv(admin::maintenance::HashArguments),
}

/// Runs a tool, and returns the text that remains to be printed.
pub(crate) fn run(call: ToolCall) -> Result<String, ToolExit> {
    // The client prints its results itself, because they need not be text.
    let printed = |()| String::new();
    match call.tool {
        Tool::Get(arguments) => kv::get::run(&arguments).map(printed),
        Tool::Put(arguments) => kv::put::run(&arguments).map(printed),
        Tool::Del(arguments) => kv::del::run(&arguments).map(printed),
        Tool::Txn(arguments) => txn::run(&arguments).map(printed),
        Tool::Watch(arguments) => kv::watch::run(&arguments, &call.matches, &call.words).map(printed),
        Tool::Lock(arguments) => lock::run(&arguments).map(printed),
        Tool::Status(arguments) | Tool::Endpoint(EndpointTool::Status(arguments)) => {
            kv::status::run(&arguments).map(printed)
        }
        Tool::Health(arguments) | Tool::Endpoint(EndpointTool::Health(arguments)) => {
            kv::health::run(arguments).map(printed)
        }
        Tool::Endpoint(EndpointTool::Hashkv(arguments)) => admin::maintenance::hash_kv(arguments),
        Tool::Member(arguments) => admin::member::run(arguments),
        Tool::Alarm(arguments) => admin::alarm::run(arguments),
        Tool::Compact(arguments) => admin::maintenance::compact(arguments),
        Tool::MoveLeader(arguments) => admin::maintenance::move_leader(arguments),
        Tool::Lease(arguments) => admin::lease::run(arguments),
        Tool::User(arguments) => admin::user::run(arguments),
        Tool::Role(arguments) => admin::role::run(arguments),
        Tool::Auth(arguments) => admin::auth::run(arguments),
        Tool::Snapshot(arguments) => snapshot::run(arguments),
        Tool::History(arguments) => keys::history::run(&arguments).map(printed),
        Tool::Diff(arguments) => keys::diff::run(&arguments).map(printed),
        Tool::Undo(arguments) => undo::run(&arguments),
        Tool::Du(arguments) => keys::disk_usage::run(&arguments),
        Tool::Level(arguments) => level::run(&arguments),
        Tool::Check(arguments) => check::run(&arguments),
        Tool::Defrag(arguments) => defrag::run(&arguments, &call.matches),
        Tool::Hashkv(arguments) => hashkv::run(arguments),
        Tool::Inspect(arguments) => inspect::run(arguments),
        Tool::Settings(arguments) => settings::run(&arguments),
    }
}

/// The first part of `holdfast --help`. The flags of the server follow it.
pub fn usage() -> String {
    let mut text = String::from(
        "Holdfast, an etcd-compatible key-value server.\n\n\
         Usage: holdfast [serve] [--FLAG=VALUE]...\n       \
         holdfast TOOL --help\n\n\
         Tools:\n",
    );
    for tool in Tool::command().get_subcommands() {
        let summary = tool.get_about().expect("every tool has a help text");
        text.push_str(&format!("  {:13}{summary}\n", tool.get_name()));
    }
    text
}
