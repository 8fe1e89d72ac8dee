//! The names and the syntax of systemd's unit files.

/// The directories in which an image can have units. A file in an earlier one hides that of the same name in a later one.
pub const PERSISTENT_UNIT_DIRS: [&str; 4] = [
    crate::paths::UNIT_DIR,
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];

/// The prefix and the instance of a unit's name, and its type. The instance may be empty.
pub fn split_name(unit: &str) -> (&str, &str, &str) {
    let (stem, kind) = unit.rsplit_once('.').unwrap_or((unit, "service"));
    let (prefix, instance) = stem.split_once('@').unwrap_or((stem, ""));
    (prefix, instance, kind)
}

/// One assignment in a unit file.
#[derive(Debug)]
pub struct Directive {
    pub section: String,
    pub key: String,
    pub value: String,
}

/// See systemd.syntax(7).
pub fn parse_directives(text: &str) -> Vec<Directive> {
    let lines: Vec<&str> = text
        .trim_start_matches('\u{feff}')
        .lines()
        .map(str::trim)
        .filter(|line| !line.starts_with(['#', ';']))
        .collect();
    let (mut directives, mut section) = (Vec::new(), String::new());
    for line in lines.join("\n").replace("\\\n", " ").lines() {
        if line.starts_with('[') {
            section = line.trim_matches(['[', ']']).to_owned();
        } else if let Some((key, value)) = line.split_once('=') {
            directives.push(Directive {
                section: section.clone(),
                key: key.trim().to_owned(),
                value: value.trim().to_owned(),
            });
        }
    }
    directives
}
