//! Finds the mistakes of an image description on the build host, and prints what will be baked.
//!
//! Only `provision` knows the settings and what it renders from them. So this module copies the image's files into a
//! scratch directory, and has `provision image review` check them there.

use std::fs;
use std::path::{Path, PathBuf};

use provision_base::checks::Checks;
use provision_base::config_file::CONFIG_BYTES_MAX;
use provision_base::hint::Hint;
use provision_base::image_review::{Review, ReviewedSetting};
use provision_base::output::{StepEvent, StepStatus};
use provision_base::paths::{CLOUD_INIT, CONFIG_DIR, CONFIG_FILE, IMAGE_LAYERS, NODE_EXPORTER};
use provision_base::progress::{note, warn};
use provision_base::subprocess::{CommandOutput, Subprocess};
use serde::Deserialize;

use crate::description::configuration::Source;
use crate::description::units::{self, Activation, AddedUnit};
use crate::description::{ImageDescription, unused_files};
use crate::support::error::{ImageError, file_error};
use crate::support::paths::{absolute, relative};
use crate::support::remove::remove;

const PHASE: &str = "bake";
const INVALID: &str = "invalid configuration";

/// A line of the output of `provision --json`.
#[derive(Deserialize)]
#[serde(untagged)]
enum Event {
    Result { result: Review },
    Error { cause: String, hints: Vec<Hint> },
    Step(StepEvent),
}

/// A directory that has the image's files at their paths.
struct Tree {
    root: PathBuf,
    /// The path of each file in the tree, and the name under which the author knows it.
    names: Vec<(String, String)>,
}

/// `provisioner` and `server` are the binaries that the image gets. Returns the image's settings.
pub(crate) fn review(
    description: &ImageDescription,
    provisioner: &Path,
    server: &Path,
) -> Result<Vec<ReviewedSetting>, ImageError> {
    let unused = unused_files::check(description)?;
    let units = units::read(description)?;
    Checks::parse(&description.checks()?)
        .map_err(|message| ImageError::invalid(&description.dir.join("checks.toml"), message.to_string()))?;

    note(
        PHASE,
        format!("The image {} has {}, with:", description.name, description.system.name),
    );
    let (mut settings, mut warnings) = (Vec::new(), Vec::new());
    // A missing binary is reported when the bake needs it.
    if provisioner.is_file() {
        let mktemp = Subprocess::new("mktemp").arg("--directory");
        let scratch = PathBuf::from(mktemp.run()?.text());
        let reviewed = review_settings(description, &absolute(provisioner)?, server, &scratch);
        remove(&scratch)?;
        (settings, warnings) = reviewed?;
    } else {
        warnings.push(format!(
            "its settings are not checked, because {} is missing",
            provisioner.display()
        ));
    }

    show_additions(description);
    warnings.extend(show_units(&units, description));
    for text in unused.iter().chain(&warnings) {
        warn(PHASE, text);
    }
    Ok(settings)
}

/// Prints the settings, and returns them with the warnings about them.
fn review_settings(
    description: &ImageDescription,
    provisioner: &Path,
    server: &Path,
    scratch: &Path,
) -> Result<(Vec<ReviewedSetting>, Vec<String>), ImageError> {
    let mut tree = Tree::of_system(description, scratch.join("image"))?;
    tree.add_sources(&description.configuration.sources)?;
    for (destination, source) in description.customization.files() {
        tree.copy(&source, &destination)?;
    }

    let mut command = Subprocess::new(provisioner).args(["--json", "image", "review"]);
    command = command.arg(&tree.root);
    if server.is_file() {
        command = command.arg("--server").arg(absolute(server)?);
    }
    tree.read_review(command.run_unchecked()?)
}

fn show_additions(description: &ImageDescription) {
    let customization = &description.customization;
    let name = |path: &PathBuf| relative(path).display().to_string();
    let packages = customization.packages.iter().cloned();
    for package in packages.chain(customization.package_files.iter().map(name)) {
        note(PHASE, format!("  package {package}"));
    }
    for (destination, file) in &customization.files {
        note(PHASE, format!("  file {destination}  # {}", name(&file.source)));
    }
    for script in &customization.scripts {
        note(PHASE, format!("  script {}", name(script)));
    }
}

/// Prints how each unit starts, and returns a warning for each that does not.
fn show_units(units: &[AddedUnit], description: &ImageDescription) -> Vec<String> {
    let mut warnings = Vec::new();
    for unit in units {
        let name = &unit.name;
        match unit.activation(units) {
            Activation::Enabled => note(PHASE, format!("  unit {name}  # enabled")),
            Activation::StartedBy(other) => note(PHASE, format!("  unit {name}  # started by {other}")),
            // A script may enable it in another way.
            Activation::Never(why) if !description.customization.scripts.is_empty() => {
                note(PHASE, format!("  unit {name}  # not enabled, because {why}"));
            }
            Activation::Never(why) => warnings.push(format!("{name} is not enabled, because {why}")),
            Activation::Unchanged => {}
        }
    }
    warnings
}

impl Tree {
    /// A tree with the files of the image's base system.
    fn of_system(description: &ImageDescription, root: PathBuf) -> Result<Tree, ImageError> {
        let mut tree = Tree {
            root,
            names: Vec::new(),
        };
        let system = &description.system;
        for target in system.overlay()?.keys() {
            tree.copy(&system.file(&target.to_string_lossy()), target)?;
        }

        // Empty files stand in for the programs that `provision` looks for.
        let installs = |program: &str| {
            let mut packages = system.packages.iter().chain(&description.customization.packages);
            packages.any(|package| program.strip_prefix("/usr/bin/") == package.split('=').next())
        };
        if installs(CLOUD_INIT) {
            tree.write(CLOUD_INIT.as_ref(), b"", "")?;
        }
        if installs(NODE_EXPORTER) {
            tree.write(NODE_EXPORTER.as_ref(), b"", "")?;
            let layer = tree.path(&Path::new(IMAGE_LAYERS).join("10-node-exporter.toml"));
            tree.names
                .push((layer.display().to_string(), "node exporter".to_owned()));
        }
        Ok(tree)
    }

    fn path(&self, target: &Path) -> PathBuf {
        self.root.join(target.strip_prefix("/").unwrap_or(target))
    }

    /// As in the finished image, the settings are the last of the defaults. Each source is a file of its own, so that a
    /// message names the right one.
    fn source_target(index: usize) -> PathBuf {
        format!("{IMAGE_LAYERS}/~{index:02}.toml").into()
    }

    fn add_sources(&mut self, sources: &[Source]) -> Result<(), ImageError> {
        for (index, source) in sources.iter().enumerate() {
            let path = source
                .path()
                .canonicalize()
                .unwrap_or_else(|_| source.path().to_owned());
            let path = relative(&path).display().to_string();
            let path = match path.split_once("/built-in/images/") {
                Some((_, built_in)) => format!("built-in {built_in}"),
                None => path,
            };
            let name = match source {
                Source::File(_) => path,
                Source::Settings(..) => format!("{path} [settings]"),
            };
            self.write(&Tree::source_target(index), &source.content()?, &name)?;
        }
        self.write(CONFIG_FILE.as_ref(), b"", "")
    }

    fn copy(&mut self, source: &Path, target: &Path) -> Result<(), ImageError> {
        // Nothing that `provision` reads or renders is larger, and a configuration that is must be refused.
        let is_large = fs::metadata(source).map_err(file_error("read", source))?.len() > CONFIG_BYTES_MAX as u64;
        if is_large && !target.starts_with(CONFIG_DIR) && !target.starts_with(IMAGE_LAYERS) {
            return Ok(());
        }
        let content = fs::read(source).map_err(file_error("read", source))?;
        self.write(target, &content, &relative(source).display().to_string())
    }

    fn write(&mut self, target: &Path, content: &[u8], name: &str) -> Result<(), ImageError> {
        let path = self.path(target);
        let dir = path.parent().unwrap_or(&self.root);
        fs::create_dir_all(dir).map_err(file_error("create", dir))?;
        fs::write(&path, content).map_err(file_error("write", &path))?;

        let path = path.display().to_string();
        self.names.retain(|(known, _)| *known != path);
        self.names.push((path, name.to_owned()));
        Ok(())
    }

    /// Replaces the paths of the tree in a message with the names of their sources.
    fn with_own_names(&self, message: &str) -> String {
        let mut names = Vec::from_iter(&self.names);
        // One path may begin with another one.
        names.sort_by_key(|(path, _)| std::cmp::Reverse(path.len()));

        let mut message = message.to_owned();
        for (path, name) in names {
            if name.is_empty() {
                message = message.replace(&format!(" + {path}"), "");
            }
            // The lines of a table's copy are not those of its `image.toml`.
            if name.ends_with("[settings]") {
                let mut parts = message
                    .split(&format!("{path}:"))
                    .map(str::to_owned)
                    .collect::<Vec<_>>();
                for part in &mut parts[1..] {
                    let without_line = part.trim_start_matches(|letter: char| letter.is_ascii_digit());
                    *part = without_line.strip_prefix(':').unwrap_or(part).to_owned();
                }
                message = parts.join(&format!("{path}:"));
            }
            message = message.replace(path, name);
        }
        message.replace(&*self.root.to_string_lossy(), "")
    }

    /// Prints the settings in the output of `provision image review`, and returns them with its warnings.
    fn read_review(&self, output: CommandOutput) -> Result<(Vec<ReviewedSetting>, Vec<String>), ImageError> {
        let mut warnings = Vec::new();
        for line in output.stdout_text().lines() {
            match serde_json::from_str(line) {
                Ok(Event::Step(step)) if step.status == StepStatus::Warning => {
                    warnings.push(self.with_own_names(&step.detail));
                }
                Ok(Event::Error { cause, hints }) => {
                    let error = ImageError::description(INVALID, self.with_own_names(&cause));
                    return Err(hints.into_iter().fold(error, ImageError::hint));
                }
                Ok(Event::Result { result }) => {
                    for setting in &result.settings {
                        let file = self.with_own_names(&setting.file);
                        note(PHASE, format!("  {} = {}  # {file}", setting.key, setting.value));
                    }
                    return Ok((result.settings, warnings));
                }
                Ok(Event::Step(_)) | Err(_) => {}
            }
        }
        Err(output.into_error().into())
    }
}
