//! The main help, with the commands grouped by task. clap itself lists all commands under one heading.

use clap::builder::Styles;
use schemars::JsonSchema;
use serde::Serialize;

use super::table::COMMANDS;
use crate::exit_code::Exit;
use crate::output::{Output, wrap_text};

pub(super) const WIDTH: usize = 100;
/// The width of the column of names, without its indentation.
const NAME_WIDTH: usize = 16;

/// A heading, and the names of its commands.
type Group = (&'static str, &'static [&'static str]);

/// All that an operator needs to learn.
const MAIN: [Group; 4] = [
    ("Troubleshooting commands", &["status", "recover", "explain", "report"]),
    (
        "Setup commands",
        &[
            "init-config",
            "size",
            "bootstrap",
            "deploy",
            "adopt",
            "image",
            "seeds",
            "teardown",
        ],
    ),
    (
        "Maintenance commands",
        &["plan", "apply", "render", "check", "defrag", "upgrade"],
    ),
    ("Backup commands", &["backup", "restore"]),
];

/// The list of `provision commands`.
const FURTHER: [Group; 4] = [
    (
        "Further commands for operators",
        &["pki", "restart", "update-os", "members", "lock", "package"],
    ),
    (
        "Commands that change a cluster host by host, without its file",
        &["join", "replace", "remove", "token"],
    ),
    (
        "Commands that units and timers run",
        &[
            "reload",
            "repair",
            "metrics",
            "first-boot",
            "grow-data",
            "retry-start",
            "greet",
        ],
    ),
    ("Help", &["help", "commands", "man", "completion"]),
];

/// clap adds the command `help` only when it parses.
const ABOUT_HELP: &str = "Print the help of a command";

pub(super) fn with_grouped_commands(program: clap::Command) -> clap::Command {
    let styles = program.get_styles();
    let (groups, header) = (render(&program, &MAIN, styles), styles.get_header());
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{groups}For certificates, restarts, OS updates and more, see: provision commands\n\n\
         {header}Options:{header:#}\n{{options}}{{after-help}}"
    );
    program.help_template(template)
}

/// Hides each global flag in the help of the commands that refuse it. clap keeps a command's own flag of that name.
pub(super) fn with_accepted_flags(program: clap::Command) -> clap::Command {
    let flags = Vec::from_iter(program.get_arguments().filter(|flag| flag.is_global_set()).cloned());
    program.mut_subcommands(|command| with_flags(command, "", &flags))
}

fn with_flags(command: clap::Command, parents: &str, flags: &[clap::Arg]) -> clap::Command {
    let words = format!("{parents}{} ", command.get_name());
    let rows = COMMANDS
        .iter()
        .filter(|row| format!("{} ", row.name).starts_with(&words));
    let own = flags.iter().map(|flag| {
        let is_accepted = rows.clone().any(|row| row.accepts(flag.get_id().as_str()));
        flag.clone()
            .hide(flag.is_hide_set() || !is_accepted)
            .display_order(usize::from(u8::MAX))
    });
    command
        .args(own)
        .mut_subcommands(|inner| with_flags(inner, &words, flags))
}

/// The commands that `provision --help` leaves out.
#[derive(Serialize, JsonSchema)]
pub(super) struct FurtherCommands {
    commands: Vec<&'static str>,
}

pub(super) fn list_further_commands(program: &clap::Command, output: &Output) -> Exit {
    output.line(render(program, &FURTHER, &Styles::plain()).trim_end());
    output.result(FurtherCommands {
        commands: FURTHER.map(|(_, names)| names).concat(),
    });
    Exit::Done
}

fn render(program: &clap::Command, groups: &[Group], styles: &Styles) -> String {
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let mut text = String::new();
    for (heading, names) in groups {
        text += &format!("{header}{heading}:{header:#}\n");
        for name in *names {
            let about = program
                .find_subcommand(name)
                .and_then(clap::Command::get_about)
                .map_or(ABOUT_HELP.to_owned(), ToString::to_string);
            let about = wrap_text(&about, WIDTH - NAME_WIDTH - 2).join(&format!("\n  {:NAME_WIDTH$}", ""));
            text += &format!("  {literal}{name:NAME_WIDTH$}{literal:#}{about}\n");
        }
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::definition;

    #[test]
    fn every_visible_command_is_in_one_group() {
        let mut program = definition();
        program.build();
        let mut visible: Vec<&str> = program
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
            .map(clap::Command::get_name)
            .collect();
        let mut grouped = MAIN.map(|(_, names)| names).concat();
        assert!(grouped.len() <= 20, "the main help must stay short");
        grouped.extend(FURTHER.map(|(_, names)| names).concat());
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn guides_tell_nobody_to_type_a_command_of_the_units() {
        let (_, of_units) = FURTHER
            .iter()
            .find(|(heading, _)| heading.contains("units"))
            .expect("a group");
        for page in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guides")).expect("the guides") {
            let text = std::fs::read_to_string(page.expect("an entry").path()).expect("a page");
            let typed = text.lines().filter_map(|line| line.strip_prefix("provision "));
            for command in typed.filter_map(|line| line.split(' ').next()) {
                assert!(!of_units.contains(&command), "{command}");
            }
        }
    }

    #[test]
    fn help_has_the_groups_the_options_and_the_exit_codes() {
        let help = definition().render_long_help().to_string();
        for part in [
            "\n\nTroubleshooting commands:\n  status  ",
            "\n  seeds  ",
            "\n  render  ",
            "\n  upgrade  ",
            "--config <FILE>",
            "\n\nExit codes:",
        ] {
            assert!(help.contains(part), "{part:?} is not in {help}");
        }
        assert!(help.lines().all(|line| line.len() <= WIDTH), "{help}");
    }
}
