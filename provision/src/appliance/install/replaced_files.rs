//! Finds the files of an image that are meant to change what `provision` renders, but cannot.

use std::collections::BTreeMap;
use std::path::Path;

use provision_base::unit_file::PERSISTENT_UNIT_DIRS;

use crate::command::{CommandError, ErrorKind, Hint};
use crate::config::nearest;
use crate::host::facts::unit_name;
use crate::host::{Entry, HostError};
use crate::invocation::prepare::PreparedTarget;
use crate::paths::{CONFIG_DIR, CONFIG_FILE, UNIT_DIR};
use crate::setup::observe::unit_overrides::directives_with_settings;
use crate::setup::plan::{Conflict, ConflictKind, Goal};
use crate::setup::plan_files;

use super::sysprep::list_dir;

/// The values of a unit's directives, by section and name.
type Directives<'a> = BTreeMap<(&'a str, &'a str), Vec<&'a str>>;

/// Fails if the configuration cannot be applied to `image`, and says what to do instead.
pub(super) fn refuse_conflicts(image: &PreparedTarget) -> Result<(), CommandError> {
    let mut conflicts = plan_files(image, Goal::Configured, false).conflicts;
    // The installation writes this file before it applies the others.
    conflicts.retain(|conflict| conflict.path != CONFIG_FILE);
    if conflicts.is_empty() {
        return Ok(());
    }

    let cause = |conflict: &Conflict| match conflict.kind {
        ConflictKind::Foreign | ConflictKind::Drifted => {
            format!(
                "the image cannot have its own {}, because provision renders it",
                conflict.path
            )
        }
        _ => conflict.to_string(),
    };
    let causes = Vec::from_iter(conflicts.iter().map(cause));
    let replaced = conflicts.iter().filter(|conflict| conflict.can_be_overwritten());
    let hints = replaced.flat_map(|conflict| alternatives(image, &conflict.path));
    Err(CommandError::new(ErrorKind::ChangesPending, causes.join("\n")).with_hints(hints))
}

/// How to get the effect of the image's own version of the rendered file at `path`.
fn alternatives(image: &PreparedTarget, path: &str) -> Vec<Hint> {
    let rendered = image.desired.files.iter().find(|file| file.path == path);
    let (Some(unit), Some(rendered), Some(Entry::File { content, .. })) =
        (unit_name(path), rendered, image.facts.entries.get(path))
    else {
        return vec![Hint::text(format!(
            "remove {path}, and change the settings instead; `provision explain` lists them"
        ))];
    };

    let own = String::from_utf8_lossy(content);
    let mut changed = changed_directives(&rendered.content, &own);

    // A drop-in would hide the setting, by which provision also sets its alerts.
    let mut hints = Vec::new();
    for (_, directive, setting) in directives_with_settings(&image.configuration.spec)
        .into_iter()
        .filter(|(of_unit, ..)| of_unit == unit)
    {
        let count = changed.len();
        changed.retain(|(_, name), _| *name != directive);
        if changed.len() < count {
            hints.push(Hint::text(format!("for {directive}, set {setting} instead")));
        }
    }

    let drop_in = format!("{path}.d/50-own.conf");
    hints.push(Hint::text(if changed.is_empty() {
        format!("remove the file; other directives would go into a drop-in, such as {drop_in}")
    } else {
        format!(
            "replace the file with the drop-in {drop_in}:\n{}",
            drop_in_text(&changed)
        )
    }));
    hints
}

/// The directives to which `own` gives other values than `rendered`.
fn changed_directives<'a>(rendered: &str, own: &'a str) -> Directives<'a> {
    let rendered = directives(rendered);
    let mut changed = directives(own);
    // The settings decide whether the unit is enabled.
    changed.retain(|key, values| key.0 != "Install" && rendered.get(key) != Some(values));
    changed
}

fn directives(unit: &str) -> Directives<'_> {
    let mut found = Directives::new();
    let (mut section, mut rest) = ("", unit);
    while !rest.is_empty() {
        // A backslash continues a line, unless that is a comment.
        let is_comment = rest.trim_start_matches([' ', '\t']).starts_with(['#', ';']);
        let mut ends = rest.match_indices('\n').map(|(at, _)| at);
        let end = ends.find(|at| is_comment || !rest[..*at].trim_end_matches('\r').ends_with('\\'));
        let (line, after) = rest.split_at(end.map_or(rest.len(), |at| at + 1));
        rest = after;

        if let Some(name) = line.trim().strip_prefix('[') {
            section = name.trim_end_matches(']');
        } else if !is_comment && let Some((name, value)) = line.split_once('=') {
            found.entry((section, name.trim())).or_default().push(value.trim());
        }
    }
    found
}

fn drop_in_text(changed: &Directives<'_>) -> String {
    let mut lines = Vec::new();
    let mut open_section = None;
    for ((section, name), values) in changed {
        if open_section.replace(section) != Some(section) {
            lines.push(format!("  [{section}]"));
        }
        // A drop-in adds to the list of commands, unless it empties the list first.
        let reset = name.starts_with("Exec").then_some(&"");
        lines.extend(reset.into_iter().chain(values).map(|value| format!("  {name}={value}")));
    }
    lines.join("\n")
}

fn rendered_units(image: &PreparedTarget) -> Vec<&str> {
    let files = image.desired.files.iter();
    files.filter_map(|file| unit_name(&file.path)).collect()
}

/// A warning for each unit that a rendered one hides. `image` must not have Holdfast's package, whose units are such.
pub(super) fn hidden_units(image: &PreparedTarget) -> Vec<String> {
    let mut warnings = Vec::new();
    for dir in PERSISTENT_UNIT_DIRS.into_iter().filter(|dir| *dir != UNIT_DIR) {
        for unit in rendered_units(image) {
            let path = format!("{dir}/{unit}");
            if image.facts.target.path(&path).exists() {
                warnings.push(format!(
                    "{path} has no effect, because provision renders that unit; write a drop-in in {UNIT_DIR}/{unit}.d"
                ));
            }
        }
    }
    warnings
}

/// A warning for each file of `image` that is named as if it were for Holdfast, but that nothing reads.
pub(super) fn misnamed(image: &PreparedTarget) -> Result<Vec<String>, HostError> {
    let (target, units) = (&image.facts.target, rendered_units(image));
    let names_in = |dir: &str| -> Result<Vec<String>, HostError> {
        let paths = list_dir(&target.path(dir))?;
        let names = paths.iter().filter_map(|path| path.file_name());
        Ok(names.map(|name| name.to_string_lossy().into_owned()).collect())
    };
    let mut warnings = Vec::new();

    let is_for_holdfast =
        |name: &&String| nearest(name.split(['.', '-']).next().unwrap_or_default(), ["holdfast"]).is_some();
    for dir in names_in(UNIT_DIR)?.iter().filter(is_for_holdfast) {
        let Some(unit) = dir.strip_suffix(".d") else {
            continue;
        };
        // A name that ends with a dash is for all units that begin with it.
        let is_known =
            units.contains(&unit) || unit.contains("-.") || target.path(&format!("{UNIT_DIR}/{unit}")).exists();
        if !is_known {
            let suggestion = nearest(unit, units.iter().copied()).map(|known| format!("; did you mean {known}?"));
            warnings.push(format!(
                "{UNIT_DIR}/{dir} has no effect, because the image has no unit {unit}{}",
                suggestion.unwrap_or_default()
            ));
        }
        for name in names_in(&format!("{UNIT_DIR}/{dir}"))? {
            if Path::new(&name).extension().is_none_or(|end| end != "conf") {
                warnings.push(format!(
                    "{UNIT_DIR}/{dir}/{name} has no effect, because its name does not end with .conf"
                ));
            }
        }
    }

    for name in names_in(CONFIG_DIR)? {
        if let Some(known) = nearest(&name, ["provision.toml", "provision.d"]).filter(|known| *known != name) {
            warnings.push(format!("{CONFIG_DIR}/{name} has no effect; did you mean {known}?"));
        }
    }
    Ok(warnings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drop_in_has_only_the_changed_directives_and_resets_commands() {
        let rendered = "[Unit]\nAfter=a\n[Service]\nExecStart=/bin/a\nNice=1\n[Install]\nWantedBy=x\n";
        let own = "[Unit]\r\nAfter=a\r\n[Service]\n# Nice=2 \\\nExecStart=/bin/b \\\n --flag=1\nNice = 1\nCPUQuota=5%\n\
                   [Install]\nWantedBy=y";
        let expected = "  [Service]\n  CPUQuota=5%\n  ExecStart=\n  ExecStart=/bin/b \\\n --flag=1";
        assert_eq!(drop_in_text(&changed_directives(rendered, own)), expected);
    }
}
