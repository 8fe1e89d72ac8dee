//! Validates the keys `packages`, `files` and `script` of an `image.toml`.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use schemars::JsonSchema;
use serde::Deserialize;

use crate::description::check_name;
use crate::description::mirror::Mirror;

/// Deeper directories are taken for a loop of symbolic links.
const DIRECTORY_DEPTH_MAX: usize = 32;
/// Linux reads this much of a script's first line.
const INTERPRETER_LINE_BYTES_MAX: u64 = 256;

/// Why a package, a file or the script of an image description cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InputError {
    #[error("cannot read {path}: {error}")]
    Unreadable { path: PathBuf, error: std::io::Error },
    #[error("the directory {path} has no files")]
    EmptyDirectory { path: PathBuf },
    #[error("{path} is in a loop of symbolic links")]
    LinkLoop { path: PathBuf },
    #[error("the name of {path} is not UTF-8")]
    NotUtf8 { path: PathBuf },
    #[error("both {first} and {second} have the destination {path}")]
    SameDestination {
        first: PathBuf,
        second: PathBuf,
        path: String,
    },
    #[error("{error}; the name of a file must end with .deb")]
    PackageName { error: String },
    #[error("package {text:?} has an invalid version")]
    PackageVersion { text: String },
    #[error("{path} has Windows line endings; convert them")]
    LineEndings { path: PathBuf },
    #[error("the first bytes of {path} must name its interpreter, as in #!/bin/sh -e")]
    NoInterpreter { path: PathBuf },
    #[error("{path} is not a regular file")]
    NotRegular { path: PathBuf },
    #[error("destination {text:?} must be an absolute path without '..'")]
    Destination { text: String },
    #[error("{path} cannot be baked, because the build removes all SSH keys; pass keys in a seed")]
    SshKey { path: String },
    #[error("mode {text:?} is not an octal mode such as \"0640\"")]
    Mode { text: String },
    #[error("{0}: {1}")]
    InKey(&'static str, Box<InputError>),
}

/// One `[[files]]` table.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawFile {
    /// A file or a directory, relative to the image's directory.
    source: PathBuf,
    /// The absolute path in the image. If it ends with a slash, a file keeps its name.
    destination: String,
    /// By default "0755" for programs and scripts, and "0644" for other files.
    mode: Option<String>,
}

/// The validated additions of an image.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Customization {
    /// Replaces the host's mirror in the build, and Debian's in the image.
    pub(crate) mirror: Option<Mirror>,
    /// Packages of Debian, as `NAME` or `NAME=VERSION`.
    pub(crate) packages: Vec<String>,
    pub(crate) package_files: Vec<PathBuf>,
    /// By their absolute paths in the image.
    pub(crate) files: BTreeMap<String, AddedFile>,
    /// In the order in which they run.
    pub(crate) scripts: Vec<PathBuf>,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct AddedFile {
    pub(crate) source: PathBuf,
    pub(crate) mode: u32,
}

impl Customization {
    pub(crate) fn from_raw(
        dir: &Path,
        packages: &[String],
        files: &[RawFile],
        script: Option<&Path>,
    ) -> Result<Self, InputError> {
        let mut customization = Self::default();
        for package in packages {
            if Path::new(package)
                .extension()
                .is_some_and(|extension| extension == "deb")
            {
                let path = dir.join(package);
                read_start(&path).map_err(|error| InputError::InKey("packages", Box::new(error)))?;
                customization.package_files.push(path);
            } else {
                check_package(package)?;
                customization.packages.push(package.clone());
            }
        }
        for file in files {
            customization
                .add(dir, file)
                .map_err(|error| InputError::InKey("files", Box::new(error)))?;
        }
        if let Some(script) = script {
            let path = dir.join(script);
            check_script(&path).map_err(|error| InputError::InKey("script", Box::new(error)))?;
            customization.scripts.push(path);
        }
        Ok(customization)
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The added files: the path in the image, and the source.
    pub(crate) fn files(&self) -> impl Iterator<Item = (PathBuf, PathBuf)> {
        self.files.iter().map(|(path, file)| (path.into(), file.source.clone()))
    }

    pub(crate) fn has_packages(&self) -> bool {
        !self.packages.is_empty() || !self.package_files.is_empty()
    }

    /// Adds what a child image has. Its files replace those of the parent.
    pub(crate) fn extend(&mut self, child: Self) {
        self.packages.extend(child.packages);
        self.package_files.extend(child.package_files);
        self.files.extend(child.files);
        self.scripts.extend(child.scripts);
    }

    fn add(&mut self, dir: &Path, raw: &RawFile) -> Result<(), InputError> {
        let source = dir.join(&raw.source);
        let mut destination = parse_destination(&raw.destination)?;
        if raw.destination.ends_with('/') && !source.is_dir() {
            destination.push(source.file_name().unwrap_or_default());
        }
        let mode = raw.mode.as_deref().map(parse_mode).transpose()?;
        let files_before = self.files.len();
        self.add_tree(&source, &destination, mode, 0)?;
        if self.files.len() == files_before {
            return Err(InputError::EmptyDirectory { path: source });
        }
        Ok(())
    }

    /// Adds a file, or the files below a directory. Symbolic links are followed.
    fn add_tree(
        &mut self,
        source: &Path,
        destination: &Path,
        mode: Option<u32>,
        depth: usize,
    ) -> Result<(), InputError> {
        let unreadable = |error| InputError::Unreadable {
            path: source.to_owned(),
            error,
        };
        let metadata = fs::metadata(source).map_err(unreadable)?;
        if metadata.is_dir() {
            if depth == DIRECTORY_DEPTH_MAX {
                return Err(InputError::LinkLoop {
                    path: source.to_owned(),
                });
            }
            for entry in fs::read_dir(source).map_err(unreadable)? {
                let name = entry.map_err(unreadable)?.file_name();
                self.add_tree(&source.join(&name), &destination.join(&name), mode, depth + 1)?;
            }
            return Ok(());
        }
        // As for the files of a base system, the umask of a checkout has no effect.
        let is_program = read_start(source)?.starts_with(b"#!") || metadata.permissions().mode() & 0o100 != 0;
        let file = AddedFile {
            source: source.to_owned(),
            mode: mode.unwrap_or(if is_program { 0o755 } else { 0o644 }),
        };
        let path = (destination.to_str()).ok_or_else(|| InputError::NotUtf8 {
            path: source.to_owned(),
        })?;
        let is_in_home = |dir: &Path| dir == Path::new("/root") || dir.parent() == Some(Path::new("/home"));
        let is_key_dir = |dir: &Path| dir.ends_with(".ssh") && dir.parent().is_some_and(is_in_home);
        if destination.ancestors().any(is_key_dir) || path.starts_with("/etc/ssh/ssh_host_") {
            return Err(InputError::SshKey { path: path.to_owned() });
        }
        match self.files.insert(path.to_owned(), file) {
            None => Ok(()),
            Some(other) => Err(InputError::SameDestination {
                first: other.source,
                second: source.to_owned(),
                path: path.to_owned(),
            }),
        }
    }
}

fn check_package(text: &str) -> Result<(), InputError> {
    let (name, version) = text.split_once('=').unwrap_or((text, "0"));
    check_name("package", name).map_err(|error| InputError::PackageName { error })?;
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || ".+-:~".contains(letter);
    if version.is_empty() || !version.chars().all(is_allowed) {
        return Err(InputError::PackageVersion { text: text.to_owned() });
    }
    Ok(())
}

fn check_script(path: &Path) -> Result<(), InputError> {
    let start = read_start(path)?;
    let first_line = start.split(|byte| *byte == b'\n').next().unwrap_or_default();
    if first_line.ends_with(b"\r") {
        return Err(InputError::LineEndings { path: path.to_owned() });
    }
    if !first_line.starts_with(b"#!") {
        return Err(InputError::NoInterpreter { path: path.to_owned() });
    }
    Ok(())
}

/// The first bytes of a regular file.
fn read_start(path: &Path) -> Result<Vec<u8>, InputError> {
    let unreadable = |error| InputError::Unreadable {
        path: path.to_owned(),
        error,
    };
    if !fs::metadata(path).map_err(unreadable)?.is_file() {
        return Err(InputError::NotRegular { path: path.to_owned() });
    }
    let mut start = Vec::new();
    let mut file = fs::File::open(path)
        .map_err(unreadable)?
        .take(INTERPRETER_LINE_BYTES_MAX);
    file.read_to_end(&mut start).map_err(unreadable)?;
    Ok(start)
}

fn parse_destination(text: &str) -> Result<PathBuf, InputError> {
    let path = Path::new(text);
    if !path.is_absolute() || path.components().any(|part| part == Component::ParentDir) {
        return Err(InputError::Destination { text: text.to_owned() });
    }
    Ok(path.components().collect())
}

fn parse_mode(text: &str) -> Result<u32, InputError> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o7777);
    mode.ok_or_else(|| InputError::Mode { text: text.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::description::ImageDescription;

    /// Reads an image with these keys, in a directory with some sources.
    fn read(keys: &str) -> Result<Customization, String> {
        let dir = tempfile::tempdir().expect("a directory can be made");
        for name in ["tree/bin", "empty", "parent"] {
            fs::create_dir_all(dir.path().join(name)).expect("it can be made");
        }
        let parent = "name = 'parent'\nlike = 'single'\npackages = ['jq']\nscript = '../setup.sh'\n\
            [[files]]\nsource = '../ca.crt'\ndestination = '/etc/a'";
        let like = if keys.contains("like") { "" } else { "like = 'single'" };
        for (name, text) in [
            ("ca.crt", "x"),
            ("agent.deb", "x"),
            ("setup.sh", "#!/bin/sh\n"),
            ("windows.sh", "#!/bin/sh\r\n"),
            ("tree/bin/run", "#!/bin/sh\n"),
            ("tree/a b", "x"),
            ("parent/image.toml", parent),
            ("image.toml", &format!("name = 'own'\n{like}\n{keys}")),
        ] {
            fs::write(dir.path().join(name), text).expect("it can be written");
        }
        let images = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../images");
        let image = ImageDescription::read(dir.path(), &images).map_err(|error| error.to_string())?;
        Ok(image.customization)
    }

    fn file(source: &str, destination: &str) -> String {
        format!("[[files]]\nsource = '{source}'\ndestination = '{destination}'\n")
    }

    #[track_caller]
    fn check_files(keys: &str, expected: &[(&str, u32)]) {
        let files = read(keys).expect("it is right").files;
        let found: Vec<_> = files.iter().map(|(path, file)| (path.as_str(), file.mode)).collect();
        assert_eq!(found, expected);
    }

    #[test]
    fn files_and_directories_get_their_destinations_and_modes() {
        check_files(&file("ca.crt", "/etc//x.crt"), &[("/etc/x.crt", 0o644)]);
        check_files(&(file("ca.crt", "/etc/") + "mode = '0600'"), &[("/etc/ca.crt", 0o600)]);
        check_files(&file("tree", "/opt/"), &[("/opt/a b", 0o644), ("/opt/bin/run", 0o755)]);
        check_files(&file("tree", "/"), &[("/a b", 0o644), ("/bin/run", 0o755)]);
    }

    #[test]
    fn child_adds_to_its_parent_and_replaces_its_files() {
        let keys = "like = 'parent'\npackages = ['htop=3.2.2-2', './agent.deb']\nscript = 'setup.sh'\n";
        let found = read(&format!("{keys}{}", file("setup.sh", "/etc/a"))).expect("it is right");
        assert_eq!(found.packages, ["jq", "htop=3.2.2-2"]);
        assert_eq!((found.package_files.len(), found.scripts.len()), (1, 2));
        assert!(found.files["/etc/a"].source.ends_with("setup.sh"));
    }

    #[test]
    fn invalid_additions_are_rejected_with_their_key() {
        for (keys, expected) in [
            ("packages = ['--purge']".to_owned(), "may contain only"),
            ("packages = ['a b']".to_owned(), "may contain only"),
            ("packages = ['a=']".to_owned(), "invalid version"),
            ("packages = ['absent.deb']".to_owned(), "packages: cannot read"),
            ("script = 'absent.sh'".to_owned(), "script: cannot read"),
            ("script = 'ca.crt'".to_owned(), "must name its interpreter"),
            ("script = 'windows.sh'".to_owned(), "Windows line endings"),
            ("script = 'tree'".to_owned(), "not a regular file"),
            (file("absent", "/a"), "files: cannot read"),
            (file("empty", "/a"), "has no files"),
            (file("ca.crt", "etc/a"), "must be an absolute path"),
            (file("ca.crt", "/etc/../../a"), "must be an absolute path"),
            (file("ca.crt", "/a") + "mode = '0999'", "not an octal mode"),
            (
                file("ca.crt", "/a") + &file("setup.sh", "/a"),
                "have the destination /a",
            ),
            (file("ca.crt", "/a") + "script = 'setup.sh'", "unknown field `script`"),
        ] {
            let error = read(&keys).expect_err(&keys);
            assert!(error.contains("image.toml") && error.contains(expected), "{error}");
        }
    }
}
