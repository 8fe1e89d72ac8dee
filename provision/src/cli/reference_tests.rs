//! Generates the reference pages for commands, checks, alerts and host metrics. `make manual` rewrites them.

use std::fs;
use std::path::Path;

use super::table::{COMMANDS, Changes, PlanExit, Properties};
use crate::config::{self, CheckId};
use crate::invocation::arguments::ConfigVersion;
use crate::status::metrics::METRICS;

#[test]
fn generated_reference_pages_are_current() {
    let pages = [
        (
            "provision.md",
            properties() + &commands("provision", &super::definition(), &[]),
        ),
        ("checks.md", checks()),
        ("alerts.md", alerts() + &host_metrics()),
    ];
    for (name, generated) in pages {
        let path = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../docs/reference")
            .join(name);
        golden::check_page(&path, &generated);
    }
}

fn table<const COLUMNS: usize>(titles: [&str; COLUMNS], rows: impl Iterator<Item = [String; COLUMNS]>) -> String {
    let rows: String = rows
        .map(|row| format!("| {} |\n", row.map(|cell| cell.replace('|', "\\|")).join(" | ")))
        .collect();
    if rows.is_empty() {
        return rows;
    }
    format!("\n| {} |\n{}|\n{rows}", titles.join(" | "), "|---".repeat(COLUMNS))
}

fn properties() -> String {
    let program = super::definition();
    let is_visible = |row: &&Properties| {
        let command = row.name.split(' ').try_fold(&program, clap::Command::find_subcommand);
        command.is_some_and(|command| !command.is_hide_set())
    };

    let rows = COMMANDS.iter().filter(is_visible).map(|row| {
        let changes = match row.changes {
            Changes::Nothing => "nothing",
            Changes::CallerFiles => "your files",
            Changes::Hosts => "hosts",
            Changes::HostsAndCallerFiles => "hosts, your files",
        };
        let config = match row.config {
            Some(ConfigVersion::Edited) => "edited",
            Some(ConfigVersion::Applied) => "applied",
            None => "",
        };
        let plan = match row.plan {
            Some(PlanExit::Pending) => "4 if pending",
            Some(PlanExit::Readiness) => "0 if possible",
            None => "",
        };
        let mark = |is_accepted| if is_accepted { "yes" } else { "" };
        let locks: Vec<String> = row
            .locks
            .iter()
            .map(|lock| format!("{lock:?}").to_lowercase())
            .collect();

        let (name, locks) = (format!("`{}`", row.name), locks.join(", "));
        let (root, cluster) = (mark(row.accepts_root), mark(row.cluster.is_some()));
        [&name, changes, config, root, cluster, plan, &locks].map(str::to_owned)
    });
    let titles = [
        "command",
        "changes",
        "configuration",
        "`--root`",
        "`--cluster`",
        "`--plan`",
        "locks",
    ];
    table(titles, rows)
}

/// A shorter table is quicker to read again than to look up.
const LINKED_ARGUMENTS_MIN: usize = 5;

/// The sections of a command and its subcommands. `earlier` has the subcommands that precede it under its parent.
fn commands(name: &str, command: &clap::Command, earlier: &[&clap::Command]) -> String {
    let summary = command.get_about().expect("a summary");
    let mut text = format!("\n## {name}\n\n{summary}.\n");

    // A variant of another command links to that command's table instead of repeating it.
    let mut rows = arguments(command);
    let original = earlier.iter().find(|other| {
        let shared = arguments(other);
        shared.len() >= LINKED_ARGUMENTS_MIN && shared.iter().all(|row| rows.contains(row))
    });
    if let Some(original) = original {
        let shared = arguments(original);
        rows.retain(|row| !shared.contains(row));

        let (parent, _) = name.rsplit_once(' ').expect("a subcommand");
        let title = format!("{parent} {}", original.get_name());
        let anchor = title.replace(' ', "-");
        text += &format!("It accepts all arguments of [`{title}`](#{anchor}).\n");
    }
    text += &table(["argument", "meaning"], rows.into_iter());

    let subcommands: Vec<_> = command.get_subcommands().filter(|inner| !inner.is_hide_set()).collect();
    for (index, inner) in subcommands.iter().enumerate() {
        text += &commands(&format!("{name} {}", inner.get_name()), inner, &subcommands[..index]);
    }
    text
}

fn arguments(command: &clap::Command) -> Vec<[String; 2]> {
    // The global flags stand once, with the program.
    let is_repeated = |argument: &clap::Arg| argument.is_global_set() && command.get_name() != "provision";
    let visible = command
        .get_arguments()
        .filter(|argument| !argument.is_hide_set() && !is_repeated(argument));
    visible.map(|argument| [usage(argument), meaning(argument)]).collect()
}

fn usage(argument: &clap::Arg) -> String {
    let value = argument
        .get_value_names()
        .filter(|_| argument.get_action().takes_values())
        .map(|names| names[0].to_string());
    let words: Vec<String> = argument
        .get_long()
        .map(|long| format!("--{long}"))
        .into_iter()
        .chain(value)
        .collect();
    let separator = if argument.is_require_equals_set() { "=" } else { " " };
    format!("`{}`", words.join(separator))
}

fn meaning(argument: &clap::Arg) -> String {
    let mut help = argument.get_help().map(ToString::to_string).unwrap_or_default();
    help.extend(
        argument
            .get_default_values()
            .iter()
            .map(|default| format!(" (default: {})", default.display())),
    );
    help
}

fn checks() -> String {
    let rows = CheckId::ALL.into_iter().map(CheckId::about).map(|it| {
        [
            format!("`{}`", it.name),
            it.question.to_owned(),
            it.threshold.to_owned(),
        ]
    });
    table(["check", "question", "threshold"], rows)
}

fn alerts() -> String {
    let files = crate::desired::desired(
        &config::parse("alerts.textfile_dir = '/var/lib/metrics'", None).expect("valid"),
        "",
    )
    .expect("rendered")
    .files;
    let rules = files
        .iter()
        .find(|file| file.path.ends_with("/alerts.yml"))
        .expect("the rules");
    let real_tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/it/metrics/alerts.rs");
    let real_tests = fs::read_to_string(real_tests).expect("the tests with real members");
    let rows = rules.content.split("- alert: ").skip(1).map(|rule| {
        let after = |key: &str, ends: &[char]| {
            let (_, rest) = rule.split_once(key).expect("every rule has it");
            let value = rest
                .split(ends)
                .next()
                .unwrap_or_default()
                .trim_matches('\'')
                .replace("''", "'");
            // Prometheus fills in the expressions in braces.
            let parts: Vec<&str> = value.split("{{").filter_map(|part| part.rsplit("}}").next()).collect();
            parts.join("…")
        };
        let (name, severity) = (after("", &['\n']), after("severity: ", &[' ', ',']));
        let is_real = real_tests.contains(&format!("\"{name}/{severity}\""));
        [
            format!("`{name}`"),
            severity,
            after("summary: ", &['\n']).replacen("…: ", "", 1),
            after("runbook: ", &['\n']),
            if is_real { "real" } else { "synthetic" }.to_owned(),
        ]
    });
    format!(
        "\n## Alerts\n{}",
        table(["alert", "severity", "summary", "what to do", "test data"], rows)
    )
}

fn host_metrics() -> String {
    let rows = METRICS
        .iter()
        .map(|(name, help)| [format!("`{name}`"), (*help).to_owned()]);
    format!("\n## Host metrics\n{}", table(["metric", "meaning"], rows))
}
