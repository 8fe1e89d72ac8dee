//! The main help, with the commands grouped by task. clap itself lists all commands under one heading.

use crate::output::wrap_text;

pub(super) const WIDTH: usize = 100;
/// The width of the column of names, without its indentation.
const NAME_WIDTH: usize = 16;

/// The commands that operators need most often come first. Those that only units run are left out; they have their own
/// help and manual page.
const GROUPS: [(&str, &[&str]); 7] = [
    (
        "Everyday",
        &[
            "status", "members", "check", "plan", "apply", "reload", "explain", "report",
        ],
    ),
    (
        "Setup",
        &["init-config", "deploy", "bootstrap", "adopt", "render", "teardown"],
    ),
    (
        "Maintenance",
        &["restart", "upgrade", "update-os", "defrag", "lock", "metrics"],
    ),
    ("Backup and recovery", &["backup", "restore", "recover-quorum"]),
    (
        "Membership and certificate",
        &["join", "replace", "remove", "pki", "token"],
    ),
    ("Image and package", &["image", "seeds", "package"]),
    ("Help", &["help", "man", "completion"]),
];

/// clap adds the command `help` only when it parses.
const ABOUT_HELP: &str = "Print this message, or the help of a command";

pub(super) fn with_grouped_commands(program: clap::Command) -> clap::Command {
    let (header, literal) = (program.get_styles().get_header(), program.get_styles().get_literal());
    let mut template = "{about}\n\n{usage-heading} {usage}\n\n".to_owned();
    for (task, names) in GROUPS {
        template += &format!("{header}{task} commands:{header:#}\n");
        for name in names {
            let about = program
                .find_subcommand(name)
                .and_then(clap::Command::get_about)
                .map_or(ABOUT_HELP.to_owned(), ToString::to_string);
            let about = wrap_text(&about, WIDTH - NAME_WIDTH - 2).join(&format!("\n  {:NAME_WIDTH$}", ""));
            template += &format!("  {literal}{name:NAME_WIDTH$}{literal:#}{about}\n");
        }
        template.push('\n');
    }
    template += &format!("{header}Options:{header:#}\n{{options}}{{after-help}}");
    program.help_template(template)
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
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        let of_units = ["first-boot", "grow-data", "repair", "greet"];
        assert!(of_units.iter().all(|name| !grouped.contains(name)));
        grouped.extend(of_units);
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn help_has_the_groups_the_options_and_the_exit_codes() {
        let help = definition().render_long_help().to_string();
        for part in [
            "\n\nEveryday commands:\n  status  ",
            "--config <FILE>",
            "\n\nExit codes:",
        ] {
            assert!(help.contains(part), "{part:?} is not in {help}");
        }
        assert!(help.lines().all(|line| line.len() <= WIDTH), "{help}");
    }
}
