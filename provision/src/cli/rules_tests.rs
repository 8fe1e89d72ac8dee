//! Walks the whole tree of commands, and checks each against its row in the table. No command is executed, because many
//! would act on the machine that runs the tests.

use std::collections::BTreeSet;

use clap::ArgMatches;

use super::definition;
use super::rules::Invocation;
use super::table::{COMMANDS, Changes, PlanExit, Properties};
use crate::command::locks::Lock;
use crate::exit_code::Exit;
use crate::invocation::arguments::ConfigVersion;
use crate::output::{Output, StepStatus};

/// Every command without subcommands, hidden ones included, with the words that lead to it.
fn leaves(command: &clap::Command) -> Vec<(String, clap::Command)> {
    let mut found = Vec::new();
    for inner in command.get_subcommands() {
        let name = inner.get_name();
        if inner.has_subcommands() {
            found.extend(
                leaves(inner)
                    .into_iter()
                    .map(|(rest, leaf)| (format!("{name} {rest}"), leaf)),
            );
        } else {
            found.push((name.to_owned(), inner.clone()));
        }
    }
    found
}

/// The arguments without which the command's line does not parse.
fn required_arguments(name: &str) -> &'static str {
    match name {
        "deploy" | "teardown" | "replace" | "remove" | "backup history" | "pki renew-client" | "pki join" => "x",
        "token revoke" | "image test" | "image start" | "image start-cluster" | "image check" => "x",
        "render" | "backup keygen" => "--out x",
        "seeds" | "pki issue" => "x --out x",
        "backup undo" => "x --to 1m",
        "token create" => "--allow x",
        "package" => "--holdfast x",
        "image install" | "image review" => "single",
        "image sign" => "x --key x",
        "image verify" => "x --digests-only",
        "image diff" => "x y",
        "init-config --import" => "--hosts x",
        "completion" => "bash",
        "package-hook" => "installed",
        "request" => "0.0.0 Inspect",
        // Only with this flag does it accept `--plan`.
        "check" => "--fix",
        _ => "",
    }
}

/// Parses the row's command, with flags before and after it.
fn parse(program: &mut clap::Command, before: &str, row: &Properties, after: &str) -> ArgMatches {
    let line = format!(
        "provision {before} {} {} {after}",
        row.name,
        required_arguments(row.name)
    );
    let parsed = program.try_get_matches_from_mut(line.split_whitespace());
    parsed.unwrap_or_else(|error| panic!("{line}: {error}"))
}

#[test]
fn table_agrees_with_the_tree_of_commands() {
    let mut program = definition();
    let leaves = leaves(&program);
    let defined: BTreeSet<&str> = leaves.iter().map(|(name, _)| name.as_str()).collect();
    let declared: BTreeSet<&str> = COMMANDS
        .iter()
        .map(|row| row.name)
        .filter(|name| !name.contains("--"))
        .collect();
    assert_eq!(defined, declared);

    for row in COMMANDS {
        let matches = parse(&mut program, "", row, "");
        assert_eq!(Invocation::new(&matches).properties.name, row.name);

        let (name, _) = row.command_and_flag();
        let (_, command) = leaves.iter().find(|(leaf, _)| leaf == name).expect("a command");
        let has_flag = |flag| {
            command
                .get_arguments()
                .any(|argument| argument.get_long() == Some(flag))
        };
        assert_eq!(has_flag("plan"), row.plan.is_some(), "{name} --plan");
        assert_eq!(has_flag("cluster"), row.cluster.is_some(), "{name} --cluster");
    }
}

#[test]
fn global_flag_is_refused_unless_declared() {
    let mut program = definition();
    for row in COMMANDS {
        let mut exit = |before: &str, after: &str| {
            let matches = parse(&mut program, before, row, after);
            let checked = Invocation::new(&matches).check_global_flags();
            checked.map_or_else(|error| error.exit(), |()| Exit::Done)
        };
        assert_eq!(exit("--json", ""), Exit::Done, "{}", row.name);

        for (flag, is_accepted) in [
            ("--root /mnt", ["plan", "apply", "render"].contains(&row.name)),
            ("--config other.toml", row.config.is_some()),
            ("--profile dev", row.accepts_profile),
        ] {
            let expected = if is_accepted {
                Exit::Done
            } else {
                Exit::BadConfiguration
            };
            assert_eq!(exit(flag, ""), expected, "{flag} {}", row.name);
            assert_eq!(exit("", flag), expected, "{} {flag}", row.name);
            // For these two, the flag replaces the positional file.
            if row.cluster.is_some() && !["deploy", "teardown"].contains(&row.name) {
                assert_eq!(
                    exit(flag, "--cluster c.toml"),
                    Exit::BadConfiguration,
                    "{flag} {}",
                    row.name
                );
            }
        }
    }
}

#[test]
fn help_offers_a_global_flag_only_if_its_command_accepts_it() {
    for row in COMMANDS {
        let (name, _) = row.command_and_flag();
        let line = ["provision"].into_iter().chain(name.split(' ')).chain(["--help"]);
        let help = definition()
            .try_get_matches_from(line)
            .expect_err("the help")
            .to_string();
        for flag in ["root", "config", "profile", "json"] {
            let is_offered = help.lines().any(|line| line.starts_with(&format!("      --{flag}")));
            assert_eq!(is_offered, row.accepts(flag), "{name} --{flag}");
        }
    }
}

#[test]
fn plan_with_pending_steps_exits_with_4_except_for_routine_maintenance() {
    let mut program = definition();
    let (without_steps, with_step) = (Output::from_process(true), Output::from_process(true));
    with_step.log(StepStatus::Pending, "files", "write a file", serde_json::json!({}));

    for row in COMMANDS.iter().filter(|row| row.plan.is_some()) {
        let (name, _) = row.command_and_flag();
        let is_routine = ["restart", "upgrade", "defrag", "backup prune"].contains(&name);
        assert_eq!(row.plan == Some(PlanExit::Readiness), is_routine, "{name}");

        let matches = parse(&mut program, "", row, "--plan");
        let plan = Invocation::new(&matches);
        let expected = if is_routine { Exit::Done } else { Exit::ChangesPending };
        assert_eq!(plan.exit(Exit::Done, &with_step), expected, "{name}");
        assert_eq!(plan.exit(Exit::Done, &without_steps), Exit::Done, "{name}");
        assert_eq!(plan.exit(Exit::Deferred, &with_step), Exit::Deferred, "{name}");

        // A real run prints its plan too.
        let matches = parse(&mut program, "", row, "");
        assert_eq!(
            Invocation::new(&matches).exit(Exit::Done, &with_step),
            Exit::Done,
            "{name}"
        );
    }
}

#[test]
fn only_commands_that_change_hosts_have_plans_or_block_changes() {
    for row in COMMANDS {
        let changes_hosts = matches!(row.changes, Changes::Hosts | Changes::HostsAndCallerFiles);
        // A reader of backups takes the lock for maintenance, so that they are not pruned under it.
        let blocks_changes = row.locks.iter().any(|lock| *lock != Lock::Maintenance);
        assert!(changes_hosts || (row.plan.is_none() && !blocks_changes), "{}", row.name);
        assert!(row.plan.is_none() || !row.locks.is_empty(), "{}", row.name);
    }
}

#[test]
fn units_read_only_the_applied_configuration() {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/../templates/etc/systemd/system");
    let mut checked = 0;
    for entry in std::fs::read_dir(dir).expect("the templates") {
        let unit = std::fs::read_to_string(entry.expect("an entry").path()).expect("a unit");
        // With a reload, the operator asks for the edits to be applied.
        let lines = unit.lines().filter(|line| !line.starts_with("ExecReload="));
        for (_, line) in lines.filter_map(|line| line.split_once("/usr/bin/provision ")) {
            // The unit for a reboot passes on the file of the command that has installed it.
            let line = line.trim_start_matches(r#"--config "{{ config }}" "#);
            let row = COMMANDS.iter().find(|row| line.starts_with(row.name)).expect(line);
            let is_marked = unit.contains("\nEnvironment=PROVISION_SCHEDULED=1\n");
            assert!(is_marked || row.config != Some(ConfigVersion::Edited), "{line}");
            checked += 1;
        }
    }
    assert!(checked > 10, "only {checked} commands were found");
}
