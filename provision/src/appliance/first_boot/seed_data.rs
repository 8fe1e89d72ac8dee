//! Decides, without I/O, what the parts of user data or vendor data mean for the first boot.
//!
//! Settings in a documented format are either applied or refused, and so is a part whose content is unknown. Every other
//! part lets the host boot, even if it is broken.

use super::cloud_config::{FileContent, SeedFile, UserData, is_our_file, top_level_ssh_keys};
use super::parts::{Format, Part, is_settings_header};
use crate::config::values_of;

/// What cloud-init renders for a variable that a template names, but that does not exist.
const MISSING_VARIABLE: &str = "CI_MISSING_JINJA_VAR/";

/// The content of user data or of vendor data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SeedData {
    /// The texts that begin with `#provision`.
    pub(super) settings: Vec<String>,
    pub(super) documents: Vec<UserData>,
    /// The writes to Holdfast's own files, in their order. Unlike cloud-init, a later part does not drop those of an
    /// earlier one.
    pub(super) files: Vec<SeedFile>,
    /// The SSH keys that could be read from broken documents.
    pub(super) recovered_keys: Vec<String>,
    /// Why parts have no effect unless cloud-init runs.
    pub(super) left_to_cloud_init: Vec<String>,
    /// Why parts could not be parsed.
    pub(super) problems: Vec<String>,
    /// Why the first boot must stop.
    pub(super) refusals: Vec<String>,
}

impl SeedData {
    /// `name` is for messages. Messages never quote the data, which may have secrets.
    pub(super) fn new(name: &str, parts: &[Part]) -> SeedData {
        let mut data = SeedData::default();
        for (part, number) in parts.iter().zip(1..) {
            let label = if parts.len() == 1 {
                name.to_owned()
            } else {
                format!("{name}, part {number}")
            };
            data.add(&label, part);
        }
        data
    }

    /// The name in the last document that has one, as in cloud-init.
    pub(super) fn host_name(&self) -> Option<&str> {
        let mut names = self.documents.iter().filter_map(|it| it.host_name.as_deref());
        names.rfind(|name| !name.contains(MISSING_VARIABLE))
    }

    pub(super) fn fqdn(&self) -> Option<&str> {
        self.documents
            .iter()
            .rev()
            .find_map(|document| document.fqdn.as_deref())
    }

    fn refuse(&mut self, label: &str, why: &str) {
        self.refusals.push(format!("{label}: {why}"));
    }

    fn add(&mut self, label: &str, Part { format, text, .. }: &Part) {
        match format {
            Format::Settings if has_in_values(text, MISSING_VARIABLE) => {
                self.refuse(label, "the template names a variable that does not exist");
            }
            Format::Settings if has_lost_characters(text) => {
                self.refuse(
                    label,
                    "a setting is not UTF-8, or is included and not ASCII; write such characters as \\uXXXX",
                );
            }
            Format::Settings => self.settings.push(text.clone()),
            Format::CloudConfig => match UserData::parse(text) {
                Ok(document) => self.add_document(label, document),
                Err(why) => {
                    self.problems.push(format!("{label}: {why}"));
                    self.add_unparsed(label, text, &why);
                }
            },
            Format::Script => self
                .left_to_cloud_init
                .push(format!("{label}: a script needs cloud-init")),
            Format::Template if text.lines().nth(1).is_some_and(is_settings_header) => {
                self.refuse(label, "cloud-init has not rendered this template");
            }
            Format::Template => {
                let why = "cloud-init has not rendered this template";
                self.problems.push(format!("{label}: {why}"));
                self.add_unparsed(label, text, why);
            }
            Format::Unsupported(why) => {
                self.left_to_cloud_init.push(format!("{label}: {why}"));
                self.add_unparsed(label, text, why);
            }
            Format::Include => {
                self.refuse(
                    label,
                    "cloud-init has not fetched its #include, which may have settings",
                );
            }
            Format::Undecodable(why) => self.refuse(label, why),
        }
    }

    fn add_document(&mut self, label: &str, document: UserData) {
        for file in document.files.iter().filter(|file| is_our_file(&file.path)) {
            let path = &file.path;
            let content = match &file.content {
                FileContent::Invalid(why) => Err((*why).to_owned()),
                FileContent::Unknown(why) => Ok(FileContent::Unknown(format!("{label}: {why}"))),
                FileContent::Text(text) | FileContent::Appended(text) => {
                    if has_in_values(text, MISSING_VARIABLE) {
                        Err("the template names a variable that does not exist".to_owned())
                    } else if has_lost_characters(text) {
                        Ok(FileContent::Unknown(format!("{label}: it is not UTF-8")))
                    } else {
                        Ok(file.content.clone())
                    }
                }
            };
            match content {
                Ok(content) => self.files.push(SeedFile {
                    content,
                    ..file.clone()
                }),
                Err(why) => self.refuse(label, &format!("{path}: {why}")),
            }
        }
        self.documents.push(document);
    }

    /// Records the files of Holdfast that a text names, although it could not be parsed. They count as not written, unless
    /// cloud-init has written them: its YAML parser accepts more than ours.
    fn add_unparsed(&mut self, label: &str, text: &str, why: &str) {
        self.recovered_keys.extend(top_level_ssh_keys(text));
        self.files.extend(named_files(text).into_iter().map(|path| SeedFile {
            path: path.to_owned(),
            content: FileContent::Unknown(format!("{label}: {why}")),
            is_deferred: false,
        }));
    }
}

/// Whether a key or a value of this TOML has the marker. Comments do not count.
fn has_in_values(text: &str, marker: &str) -> bool {
    let has_marker = |(key, value): (&String, &String)| key.contains(marker) || value.contains(marker);
    text.contains(marker) && values_of(text).iter().any(has_marker)
}

/// cloud-init replaces the characters outside ASCII when it stores an included text.
fn has_lost_characters(text: &str) -> bool {
    has_in_values(text, "\u{fffd}")
}

/// The paths of Holdfast's own files that occur outside comments.
fn named_files(text: &str) -> Vec<&str> {
    let is_separator = |letter: char| letter.is_whitespace() || "\"',:;[]{}<>".contains(letter);
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let words = lines.flat_map(|line| line.split(is_separator));
    words.filter(|word| is_our_file(word)).collect()
}
