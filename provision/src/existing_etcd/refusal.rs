//! Words the issues of a derived configuration in terms of etcd's flags: the operator has no provision.toml yet.

use crate::command::{CommandError, Hint};
use crate::config::{ConfigIssue, SERVER_FLAGS};

/// Settings that several flags determine, or that have no row in [`SERVER_FLAGS`].
const OTHER_SETTINGS: [(&str, &str); 2] = [
    ("cluster.members", "the member list (etcdctl member list)"),
    ("server.flags", "the command line"),
];

/// `text` is the derived configuration.
pub(super) fn explain(text: &str, issues: &[ConfigIssue]) -> CommandError {
    let mut lines = vec!["provision cannot manage a member with these settings:".to_owned()];
    lines.extend(issues.iter().map(|issue| format!("  {}", in_flags(text, issue))));
    let advice = "change them in etcd's flags, variables or file, restart etcd, and run this again. To change a \
                  directory, stop etcd and move its content first";
    CommandError::usage(lines.join("\n")).hint(Hint::text(advice))
}

fn in_flags(text: &str, issue: &ConfigIssue) -> String {
    let flags = SERVER_FLAGS.iter().filter(|flag| flag.setting.contains('.'));
    let names: Vec<(&str, String)> = flags
        .map(|flag| (flag.setting, format!("--{}", flag.name)))
        .chain(OTHER_SETTINGS.map(|(setting, name)| (setting, name.to_owned())))
        .collect();
    let replace = |message: String, (setting, name): &(&str, String)| message.replace(setting, name);
    let message = names.iter().fold(issue.message.clone(), replace);
    let setting = issue.line.and_then(|line| setting_at(text, line));
    match names.iter().find(|(other, _)| Some(*other) == setting.as_deref()) {
        Some((_, name)) if !message.contains(name.as_str()) => format!("{name}: {message}"),
        _ => message,
    }
}

/// The `SECTION.KEY` whose value is in this line.
fn setting_at(text: &str, line: usize) -> Option<String> {
    let before = || text.lines().take(line).filter(|line| !line.starts_with(' '));
    let section = before()
        .filter_map(|line| line.strip_prefix('[')?.strip_suffix(']'))
        .last()?;
    let (key, _) = before().filter_map(|line| line.split_once(" = ")).last()?;
    Some(format!("{section}.{key}"))
}
