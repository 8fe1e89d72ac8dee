//! The systemd units among the files of an image, and which of them the bake enables.

use std::collections::BTreeMap;
use std::path::Path;

use include_dir::{Dir, include_dir};
use provision_base::config_file;
use provision_base::hint::Hint;
use provision_base::paths::UNIT_DIR;
use provision_base::unit_file::{Directive, PERSISTENT_UNIT_DIRS, parse_directives, split_name};

use crate::description::ImageDescription;
use crate::support::error::{ImageError, file_error};

/// `provision` renders these units, and enables them as the settings say.
static RENDERED: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/../../../templates/etc/systemd/system");

/// The types of units that do nothing until they are enabled, or another unit starts them.
const STARTED_TYPES: [&str; 5] = ["service", "timer", "socket", "path", "automount"];
/// The types of units that are also of use without that.
const PASSIVE_TYPES: [&str; 4] = ["mount", "swap", "target", "slice"];
/// A unit of these types starts the service of the same name.
const TRIGGER_TYPES: [&str; 3] = ["timer", "socket", "path"];
/// The keys of `[Install]` that name the units by which a unit is started.
const DEPENDENT_KEYS: [&str; 3] = ["WantedBy", "RequiredBy", "UpheldBy"];
/// The directories in which `systemctl enable` creates the links for those keys.
const LINK_DIR_ENDINGS: [&str; 3] = [".wants", ".requires", ".upholds"];

/// A unit whose file or drop-ins the image adds.
pub(crate) struct AddedUnit {
    pub(crate) name: String,
    /// False if the image adds only drop-ins.
    has_file: bool,
    is_masked: bool,
    /// Those of the added files, in the order in which systemd applies them.
    directives: Vec<Directive>,
}

/// How a unit starts on the hosts of the image.
#[derive(Debug, PartialEq)]
pub(crate) enum Activation {
    Enabled,
    /// By this other unit.
    StartedBy(String),
    /// It does not start, for this reason.
    Never(&'static str),
    /// The image's files do not decide that.
    Unchanged,
}

/// The paths in the image of the added files of one unit.
#[derive(Default)]
struct UnitPaths<'a> {
    file: Option<&'a str>,
    /// By their file names.
    drop_ins: BTreeMap<&'a str, &'a str>,
}

/// The added units, in the order of their names.
pub(crate) fn read(description: &ImageDescription) -> Result<Vec<AddedUnit>, ImageError> {
    let files = &description.customization.files;
    let mut found: BTreeMap<&str, UnitPaths<'_>> = BTreeMap::new();
    for unit_dir in PERSISTENT_UNIT_DIRS {
        for (path, file) in files {
            let Some(below) = path.strip_prefix(unit_dir).and_then(|rest| rest.strip_prefix('/')) else {
                continue;
            };
            let Some((dir, name)) = below.split_once('/') else {
                found.entry(below).or_default().file.get_or_insert(path);
                continue;
            };

            // It would also keep systemctl from creating the link.
            if LINK_DIR_ENDINGS.iter().any(|ending| dir.ends_with(ending)) {
                let message = format!("would become the file {path}, but systemd accepts only links there");
                let hint = Hint::text("remove it; the bake enables each unit that has a section [Install]");
                return Err(ImageError::invalid(&file.source, message).hint(hint));
            }
            let is_drop_in = Path::new(name).extension().is_some_and(|it| it == "conf") && !name.contains('/');
            if is_drop_in && let Some(unit) = dir.strip_suffix(".d") {
                found.entry(unit).or_default().drop_ins.entry(name).or_insert(path);
            }
        }
    }

    let text_of = |path: &str| {
        let source = &files[path].source;
        let content = config_file::read(source).map_err(file_error("read", source))?;
        Ok::<_, ImageError>(String::from_utf8_lossy(&content).into_owned())
    };
    let mut units = Vec::new();
    for (name, paths) in found.into_iter().filter(|(name, _)| is_unit_name(name)) {
        let own_text = paths.file.map(text_of).transpose()?;
        let mut directives = parse_directives(own_text.as_deref().unwrap_or_default());
        for path in paths.drop_ins.values() {
            directives.extend(parse_directives(&text_of(path)?));
        }

        // The masks of the base system are in this directory too, so a file there replaces one.
        let replaces_mask = paths.file.is_some_and(|path| path.starts_with(UNIT_DIR));
        let is_masked_by_base = !replaces_mask && description.system.units.mask.iter().any(|masked| masked == name);
        units.push(AddedUnit {
            name: name.to_owned(),
            has_file: own_text.as_ref().is_some_and(|text| !text.is_empty()),
            is_masked: is_masked_by_base || own_text.is_some_and(|text| text.is_empty()),
            directives,
        });
    }
    Ok(units)
}

fn is_unit_name(name: &str) -> bool {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || ":-_.\\@".contains(letter);
    let has_type = name.rsplit_once('.').is_some_and(|(stem, kind)| {
        !stem.is_empty() && (STARTED_TYPES.contains(&kind) || PASSIVE_TYPES.contains(&kind))
    });
    has_type && name.chars().all(is_allowed)
}

impl AddedUnit {
    /// The values of a directive, without those that an empty assignment has reset.
    pub(crate) fn values(&self, section: &str, key: &str) -> Vec<&str> {
        let mut values = Vec::new();
        for directive in self
            .directives
            .iter()
            .filter(|it| it.section == section && it.key == key)
        {
            if directive.value.is_empty() {
                values.clear();
            } else {
                values.push(directive.value.as_str());
            }
        }
        values
    }

    /// `all` has the other added units.
    pub(crate) fn activation(&self, all: &[AddedUnit]) -> Activation {
        let (prefix, _, kind) = split_name(&self.name);
        // The drop-ins of `a-.service` are for all services whose names begin with `a-`.
        let is_pattern = !self.has_file && prefix.ends_with('-');
        if RENDERED.contains(&self.name) || is_pattern || (self.is_masked && !self.has_file) {
            return Activation::Unchanged;
        }
        if self.is_masked {
            return Activation::Never("the base system masks it; put it into /etc/systemd/system");
        }

        let install = |key: &str| self.values("Install", key);
        let dependents = Vec::from_iter(
            DEPENDENT_KEYS
                .into_iter()
                .flat_map(install)
                .flat_map(str::split_whitespace),
        );
        let has_install = !dependents.is_empty() || !install("Alias").is_empty() || !install("Also").is_empty();
        // systemctl enables a template without an instance only as a dependency of other templates.
        let lacks_instance = is_template(&self.name)
            && install("DefaultInstance").is_empty()
            && (dependents.is_empty() || !dependents.iter().all(|dependent| dependent.contains('@')));
        if has_install && !lacks_instance {
            return Activation::Enabled;
        }

        if !self.has_file || PASSIVE_TYPES.contains(&kind) {
            Activation::Unchanged
        } else if let Some(other) = all.iter().find(|other| other.name != self.name && other.starts(self)) {
            Activation::StartedBy(other.name.clone())
        } else if lacks_instance {
            Activation::Never("it is a template; give it WantedBy= and DefaultInstance= in a section [Install]")
        } else {
            Activation::Never("it has no section [Install] with WantedBy=")
        }
    }

    /// Whether this unit triggers `unit` or an instance of it, or depends on one.
    fn starts(&self, unit: &AddedUnit) -> bool {
        let (prefix, _, kind) = split_name(&unit.name);
        let is_meant = |name: &str| {
            let (named_prefix, _, named_kind) = split_name(name);
            name == unit.name || (is_template(&unit.name) && (named_prefix, named_kind) == (prefix, kind))
        };

        let (stem, own_kind) = self.name.rsplit_once('.').unwrap_or_default();
        let explicit = [("Timer", "Unit"), ("Path", "Unit"), ("Socket", "Service")];
        let mut named = Vec::from_iter(
            explicit
                .into_iter()
                .flat_map(|(section, key)| self.values(section, key)),
        );
        let implicit = format!("{stem}.service");
        if named.is_empty() && TRIGGER_TYPES.contains(&own_kind) {
            named.push(&implicit);
        }
        for key in ["Wants", "Requires", "BindsTo", "Upholds", "OnFailure", "OnSuccess"] {
            named.extend(self.values("Unit", key));
        }
        named.into_iter().flat_map(str::split_whitespace).any(is_meant)
    }
}

fn is_template(name: &str) -> bool {
    name.contains('@') && split_name(name).1.is_empty()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use provision_base::subprocess::Subprocess;

    use super::*;

    const WANTED: &str = "[Install]\nWantedBy=multi-user.target\n";
    const PLAIN: &str = "[Unit]\nDescription=plain\n";

    /// Files below `/etc/systemd/system` unless their paths are absolute, and the activation of their units.
    type Example = (&'static [(&'static str, &'static str)], &'static str);

    #[rustfmt::skip]
    const EXAMPLES: [Example; 19] = [
        (&[("a.service", WANTED)], "a.service enabled"),
        (&[("/usr/lib/systemd/system/a.socket", WANTED)], "a.socket enabled"),
        (&[("a.service", "\u{feff}[Install]\r\n WantedBy = \\\r\n  a.target\r\n")], "a.service enabled"),
        (&[("srv-a\\x2db.mount", WANTED), ("b.slice", PLAIN)], "srv-a\\x2db.mount enabled"),
        (&[("a.service", "[Install]\nAlias=b.service\n")], "a.service enabled"),
        (&[("a.service", "[Install]\n# WantedBy=a.target\n[Service]\nWantedBy=a.target\n")], "a.service never"),
        (&[("a.timer", WANTED), ("a.service", PLAIN)], "a.service by a.timer, a.timer enabled"),
        (&[("a.timer", "[Timer]\nUnit=b.service\n"), ("a.service", PLAIN), ("b.service", PLAIN)],
            "a.service never, a.timer never, b.service by a.timer"),
        (&[("a.socket", WANTED), ("a@.service", PLAIN)], "a.socket enabled, a@.service by a.socket"),
        (&[("holdfast.service.d/a.conf", "[Unit]\nOnFailure=a@%n.service\n"), ("a@.service", PLAIN)],
            "a@.service by holdfast.service"),
        (&[("a@.service", WANTED), ("a@b.service", WANTED)], "a@.service never, a@b.service enabled"),
        (&[("a@.service", WANTED), ("a@.service.d/a.conf", "[Install]\nDefaultInstance=b\n")], "a@.service enabled"),
        (&[("a@.service", PLAIN), ("b@.service", "[Install]\nWantedBy=c@.target\n")], "a@.service never, b@.service enabled"),
        (&[("a.service", PLAIN), ("a.service.d/a.conf", WANTED)], "a.service enabled"),
        (&[("a.service", WANTED), ("a.service.d/a.conf", "[Install]\nWantedBy=\n")], "a.service never"),
        (&[("a.service", PLAIN), ("/usr/lib/systemd/system/a.service", WANTED)], "a.service never"),
        (&[("a.service", ""), ("/usr/lib/systemd/system/a.service", WANTED)], ""),
        (&[("ssh.service.d/a.conf", PLAIN), ("service.d/a.conf", WANTED), ("a-.service.d/a.conf", WANTED)], ""),
        (&[("a.service.bak", WANTED), ("/opt/a.service", WANTED), ("/etc/systemd/user/a.service", WANTED)], ""),
    ];

    /// Writes an image into `dir`, with its files in `dir/root`.
    fn units_of(dir: &Path, files: &[(&str, &str)]) -> Result<Vec<AddedUnit>, ImageError> {
        for (name, text) in files {
            let in_image = Path::new(UNIT_DIR).join(name);
            let path = dir.join("root").join(in_image.strip_prefix("/").expect("absolute"));
            fs::create_dir_all(path.parent().expect("a directory")).expect("it can be made");
            fs::write(path, text).expect("it can be written");
        }
        let image = "name = 'own'\nlike = 'single'\nfiles = [{ source = 'root', destination = '/' }]";
        fs::write(dir.join("image.toml"), image).expect("it can be written");
        let images = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../images");
        read(&ImageDescription::read(dir, &images).expect("it is right"))
    }

    #[track_caller]
    fn check(files: &[(&str, &str)], expected: &str) {
        let dir = tempfile::tempdir().expect("a directory can be made");
        let units = units_of(dir.path(), files).expect("they are accepted");
        let shown = units.iter().filter_map(|unit| match unit.activation(&units) {
            Activation::Enabled => Some(format!("{} enabled", unit.name)),
            Activation::StartedBy(other) => Some(format!("{} by {other}", unit.name)),
            Activation::Never(_) => Some(format!("{} never", unit.name)),
            Activation::Unchanged => None,
        });
        assert_eq!(Vec::from_iter(shown).join(", "), expected, "{files:?}");
    }

    #[test]
    fn activation_follows_the_unit_files_and_their_drop_ins() {
        for (files, expected) in EXAMPLES {
            check(files, expected);
        }
    }

    #[test]
    fn rendered_and_masked_units_are_not_enabled() {
        check(&[("/usr/lib/systemd/system/holdfast-backup.timer", WANTED)], "");
        check(&[("holdfast.service.d/a.conf", WANTED)], "");
        check(&[("holdfast-own.service", WANTED)], "holdfast-own.service enabled");
        check(&[("/lib/systemd/system/fstrim.timer", WANTED)], "fstrim.timer never");
        check(&[("fstrim.timer", WANTED)], "fstrim.timer enabled");
        check(&[("packaged@a.service.d/a.conf", WANTED)], "packaged@a.service enabled");
    }

    #[test]
    fn file_in_place_of_a_link_is_refused() {
        let dir = tempfile::tempdir().expect("a directory can be made");
        let refusal = units_of(dir.path(), &[("multi-user.target.wants/a.service", WANTED)]).err();
        assert!(refusal.expect("refused").to_string().contains("only links"));
    }

    #[test]
    #[ignore = "needs systemctl"]
    fn unit_is_enabled_exactly_if_systemctl_can_enable_it() {
        prerequisites::require!("systemctl");
        for (files, _) in EXAMPLES {
            let dir = tempfile::tempdir().expect("a directory can be made");
            let units = units_of(dir.path(), files).expect("they are accepted");
            for unit in &units {
                let systemctl = Subprocess::new("systemctl").arg("--root").arg(dir.path().join("root"));
                let outcome = systemctl.args(["enable", &unit.name]).run_unchecked().expect("it runs");
                let has_linked = outcome.status.success() && outcome.message().contains("Created symlink");
                let is_enabled = unit.activation(&units) == Activation::Enabled;
                assert_eq!(is_enabled, has_linked, "{} of {files:?}: {}", unit.name, outcome.tail());
            }
        }
    }
}
