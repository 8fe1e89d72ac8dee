//! Parses the descriptions below `images/`: `system.toml` for a base system, and `image.toml` for an image that is
//! built on it.

pub(crate) mod budget;
pub(crate) mod built_in;
pub(crate) mod commands;
pub(crate) mod configuration;
pub(crate) mod customization;
pub(crate) mod lookup;
pub(crate) mod mirror;
pub(crate) mod units;
pub(crate) mod unused_files;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use provision_base::config_file;
use provision_base::config_layers::PARENTS_MAX;
use provision_base::hint::Hint;
use provision_base::paths::CONFIG_FILE;
use provision_base::size::ByteSize;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::description::budget::{Budget, RawBudget};
use crate::description::configuration::{Configuration, FILE_BESIDE, Source};
use crate::description::customization::Customization;
use crate::description::customization::RawFile;
use crate::description::mirror::Mirror;
use crate::support::architecture::Architecture;
use crate::support::error::{ImageError, file_error};

/// The smallest disk that holds a system and leaves space for data.
const DISK_BYTES_MIN: u64 = 1 << 30;
/// The largest disk that the partition layout was designed for.
const DISK_BYTES_MAX: u64 = 16 << 40;
/// The images and base systems below `images/`.
const RELEASED: [&str; 4] = ["single", "cluster", "debian-13", "debian-12"];

/// A validated `image.toml`, with its directory and base system.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ImageDescription {
    pub(crate) dir: PathBuf,
    pub(crate) name: String,
    pub(crate) system: BaseSystem,
    /// The base system for binaries that need a newer glibc.
    newer: Option<BaseSystem>,
    pub(crate) budget: Budget,
    /// The number of guests in the image's cluster test.
    pub(crate) members: usize,
    pub(crate) configuration: Configuration,
    /// The packages, files and scripts that this image and its parents add to the base system.
    pub(crate) customization: Customization,
    /// The directories of the parent images, the most distant first, and then of this image.
    dirs: Vec<PathBuf>,
}

/// A validated `system.toml`, with its directory.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct BaseSystem {
    pub(crate) dir: PathBuf,
    /// The directories of the parent systems, the most distant first. It inherits their files and checks.
    parents: Vec<PathBuf>,
    pub(crate) name: String,
    pub(crate) suite: String,
    /// The mirror of the image for which this system is built.
    pub(crate) mirror: Option<Mirror>,
    /// The glibc version of the system, if specified.
    libc: Option<LibcVersion>,
    pub(crate) disk_bytes: u64,
    pub(crate) packages: Vec<String>,
    /// Paths below `files/` that must be in place before packages are configured.
    pub(crate) early_files: Vec<String>,
    pub(crate) dpkg_exclude: Vec<String>,
    pub(crate) dpkg_include: Vec<String>,
    pub(crate) units: UnitSettings,
}

/// The major and minor version of glibc.
type LibcVersion = (u32, u32);

/// The systemd units to enable, disable or mask in the base system.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct UnitSettings {
    pub(crate) enable: Vec<String>,
    pub(crate) disable: Vec<String>,
    pub(crate) mask: Vec<String>,
    pub(crate) mask_generators: Vec<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawDescription {
    /// The name of the resulting files.
    name: String,
    /// The base system: `debian-13`, `debian-12`, or a directory relative to the image's directory. It replaces that of
    /// a parent.
    system: Option<PathBuf>,
    /// The directory of the base system for binaries that were built on a newer distribution.
    newer_system: Option<PathBuf>,
    /// A parent image, from which this image inherits everything: a directory, `single` or `cluster`.
    like: Option<PathBuf>,
    /// Limits for the image's size and boot time.
    budget: Option<RawBudget>,
    /// The number of guests that `provision image test` boots as a cluster.
    members: Option<usize>,
    /// The URL of a Debian mirror, for the build and for the image.
    mirror: Option<String>,
    /// The mirror of the security archive. Required unless `mirror` ends with `/debian`.
    security_mirror: Option<String>,
    /// Further packages: `NAME`, `NAME=VERSION`, or the path of a `.deb` file.
    #[serde(default)]
    packages: Vec<String>,
    /// Further files.
    #[serde(default)]
    files: Vec<RawFile>,
    /// A script that runs as root in the guest, after the packages and files are installed.
    script: Option<PathBuf>,
    /// Keys of `provision.toml`, which add to those of the parent.
    #[schemars(with = "Option<serde_json::Value>")]
    settings: Option<toml::Table>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawSystem {
    name: String,
    suite: String,
    libc: Option<String>,
    /// The directory of a parent system. This system overrides the parent's settings, and adds to the parent's packages
    /// and files.
    like: Option<PathBuf>,
    size: Option<String>,
    packages: Vec<String>,
    /// Packages of the parent that this system omits.
    #[serde(default)]
    without_packages: Vec<String>,
    #[serde(default)]
    early_files: Vec<String>,
    dpkg: Option<RawDpkg>,
    units: Option<UnitSettings>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct RawDpkg {
    exclude: Vec<String>,
    include: Vec<String>,
}

impl ImageDescription {
    /// Reads the description of an image and of its base system. `images` has the descriptions of this release.
    pub(crate) fn read(dir: &Path, images: &Path) -> Result<Self, ImageError> {
        let image = Self::read_nested(dir, images, 0)?;
        if image.configuration.sources.is_empty() {
            let message = "needs a parent, a table [settings], or a provision.toml beside it";
            return Err(ImageError::invalid(&dir.join("image.toml"), message));
        }
        Ok(image)
    }

    fn read_nested(dir: &Path, images: &Path, depth: usize) -> Result<Self, ImageError> {
        let (path, text) = read(dir, "image.toml")?;
        let invalid = |message| ImageError::invalid(&path, message);
        let raw: RawDescription = toml::from_str(&text).map_err(|error| invalid(error.to_string()))?;
        check_name("name", &raw.name).map_err(invalid)?;
        for (key, named, file, released) in [
            ("like", &raw.like, "image.toml", &RELEASED[..2]),
            ("system", &raw.system, "system.toml", &RELEASED[2..]),
        ] {
            if let Some(named) = named
                .as_ref()
                .filter(|named| !resolve(named, dir, images).join(file).exists())
            {
                let (named, released) = (named.display(), released.join(", "));
                return Err(invalid(format!(
                    "{key} is {named}, but must be {released}, or a directory with {file}"
                )));
            }
        }
        let mut image = match &raw.like {
            None if raw.system.is_some() => Self {
                members: 1,
                ..Self::default()
            },
            Some(_) if depth == PARENTS_MAX => {
                let message = format!("`like` forms a cycle, or a chain of more than {PARENTS_MAX} images");
                return Err(invalid(message));
            }
            Some(like) => Self::read_nested(&resolve(like, dir, images), images, depth + 1)?,
            None => {
                return Err(invalid(
                    "needs either system or like, such as like = \"cluster\"".to_owned(),
                ));
            }
        };
        image.name = raw.name;
        image.dir = dir.to_owned();
        image.dirs.push(dir.to_owned());
        image.members = raw.members.unwrap_or(image.members);
        if let Some(system) = &raw.system {
            image.system = BaseSystem::read(&resolve(system, dir, images))?;
            image.newer = None;
        }
        if let Some(newer) = &raw.newer_system {
            image.newer = Some(BaseSystem::read(&resolve(newer, dir, images))?);
        }

        let mut own = Customization::from_raw(dir, &raw.packages, &raw.files, raw.script.as_deref())
            .map_err(|error| invalid(error.to_string()))?;

        let sources = &mut image.configuration.sources;
        let beside = dir.join(FILE_BESIDE);
        if beside.symlink_metadata().is_ok() {
            sources.push(Source::File(beside));
        }
        // As an added file, it would overwrite all other sources in the guest.
        sources.extend(own.files.remove(CONFIG_FILE).map(|file| Source::File(file.source)));
        sources.extend(raw.settings.map(|table| Source::Settings(path.clone(), table)));

        if let Some(budget) = &raw.budget {
            image.budget = Budget::from_raw(budget).map_err(invalid)?;
        } else if !own.is_empty() {
            // The parent's limit is for the parent's content.
            image.budget.file_bytes = None;
        }
        image.customization.extend(own);

        let mirror = Mirror::from_raw(raw.mirror.as_deref(), raw.security_mirror.as_deref());
        if let Some(mirror) = mirror.map_err(|error| invalid(error.to_string()))? {
            image.customization.mirror = Some(mirror);
        }
        for system in image.newer.iter_mut().chain([&mut image.system]) {
            system.mirror.clone_from(&image.customization.mirror);
        }
        Ok(image)
    }

    /// Selects a base system that provides the required glibc version.
    pub(crate) fn select_system(mut self, needed: Option<LibcVersion>) -> Result<Self, ImageError> {
        let Some((major, minor)) = needed else {
            return Ok(self);
        };
        let has_it = |system: &BaseSystem| system.libc.is_none_or(|libc| libc >= (major, minor));
        if has_it(&self.system) {
            return Ok(self);
        }
        match self.newer.take().filter(has_it) {
            Some(newer) => Ok(Self { system: newer, ..self }),
            None => Err(ImageError::invalid(
                &self.dir,
                format!(
                    "the programs need glibc {major}.{minor}, and {} has an older one; build them on an older system, or choose a newer one with the key system",
                    self.system.name
                ),
            )),
        }
    }

    /// The concatenated checks of the base system, the parent images and this image.
    pub(crate) fn checks(&self) -> Result<String, ImageError> {
        let of_system = self.system.parents.first().unwrap_or(&self.system.dir);
        let of_images = self.dirs.iter().filter(|dir| dir.join("checks.toml").exists());
        let mut checks = String::new();
        for dir in [of_system].into_iter().chain(of_images) {
            let (_, more) = read(dir, "checks.toml")?;
            checks = format!("{checks}\n{more}");
        }
        Ok(checks)
    }
}

impl BaseSystem {
    /// Reads the description of a base system.
    pub(crate) fn read(dir: &Path) -> Result<Self, ImageError> {
        Self::read_nested(dir, 0)
    }

    fn read_nested(dir: &Path, depth: usize) -> Result<Self, ImageError> {
        let (path, text) = read(dir, "system.toml")?;
        let invalid = |message| ImageError::invalid(&path, message);
        let raw: RawSystem = toml::from_str(&text).map_err(|error| invalid(error.to_string()))?;
        if raw.like.is_some() && depth == PARENTS_MAX {
            let message = format!("`like` forms a cycle, or a chain of more than {PARENTS_MAX} systems");
            return Err(invalid(message));
        }
        let like = raw.like.as_ref();
        let like = like
            .map(|like| Self::read_nested(&dir.join(like), depth + 1))
            .transpose()?;
        let system = Self::from_raw(dir, raw, like).map_err(invalid)?;
        for early in &system.early_files {
            let path = system.file(early);
            if !path.is_file() {
                let remedy = Hint::text("create it, or remove it from early_files in system.toml");
                return Err(ImageError::missing("early file", &path, remedy));
            }
        }
        Ok(system)
    }

    fn from_raw(dir: &Path, raw: RawSystem, like: Option<Self>) -> Result<Self, String> {
        check_name("name", &raw.name)?;
        check_name("suite", &raw.suite)?;
        let architecture = Architecture::HOST.debian();
        let own_packages: Vec<String> = raw
            .packages
            .iter()
            .map(|package| package.replace("{architecture}", architecture))
            .collect();
        for package in &own_packages {
            check_name("package", package)?;
        }
        for early in &raw.early_files {
            check_inside("early_files", early)?;
        }
        let disk_bytes = match (&raw.size, &like) {
            (None, Some(like)) => like.disk_bytes,
            (None, None) => return Err("missing field `size`".to_owned()),
            (Some(size), _) => parse_disk_size(size)?,
        };
        if !(DISK_BYTES_MIN..=DISK_BYTES_MAX).contains(&disk_bytes) {
            let size = raw.size.unwrap_or_default();
            return Err(format!("size {size} is not between 1GiB and 16TiB"));
        }
        let parent_dir = like.as_ref().map(|parent| parent.dir.clone());
        let mut system = like.unwrap_or_default();
        system.parents.extend(parent_dir);
        dir.clone_into(&mut system.dir);
        system.name = raw.name;
        system.suite = raw.suite;
        system.libc = raw.libc.as_deref().map(parse_libc).transpose()?;
        system.disk_bytes = disk_bytes;
        system
            .packages
            .retain(|package| !raw.without_packages.contains(package));
        system.packages.extend(own_packages);
        system.early_files.extend(raw.early_files);
        if let Some(dpkg) = raw.dpkg {
            (system.dpkg_exclude, system.dpkg_include) = (dpkg.exclude, dpkg.include);
        }
        if let Some(units) = raw.units {
            system.units = units;
        }
        Ok(system)
    }

    /// The overlay directories, in the order in which they are copied over the base system.
    fn overlay_dirs(&self) -> Vec<PathBuf> {
        self.parents
            .iter()
            .chain([&self.dir])
            .map(|dir| dir.join("files"))
            .collect()
    }

    /// The source of the overlay file for a path on the target.
    pub(crate) fn file(&self, target: &str) -> PathBuf {
        let mut paths = self.overlay_dirs().into_iter().map(|dir| dir.join(target));
        let found = paths.rfind(|path| path.exists());
        found.unwrap_or_else(|| self.dir.join("files").join(target))
    }

    /// Every file below `files/`, by its path on the target. The mode is 0755 if the owner may execute it or it is a
    /// script, else 0644, so that the umask of the checkout has no effect. Built-in files have no mode.
    pub(crate) fn overlay(&self) -> Result<BTreeMap<PathBuf, OverlayFile>, ImageError> {
        let mut found = BTreeMap::new();
        for root in self.overlay_dirs() {
            Self::collect(&root, &mut found)?;
        }
        Ok(found)
    }

    fn collect(root: &Path, found: &mut BTreeMap<PathBuf, OverlayFile>) -> Result<(), ImageError> {
        let mut dirs = vec![root.to_owned()];
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(&dir).map_err(file_error("list", &dir))? {
                let path = entry.map_err(file_error("list", &dir))?.path();
                let metadata = fs::symlink_metadata(&path).map_err(file_error("look at", &path))?;
                if metadata.is_dir() {
                    dirs.push(path);
                    continue;
                }
                if !metadata.is_file() {
                    return Err(ImageError::invalid(
                        &path,
                        "only files and directories can be copied into an image",
                    ));
                }
                let content = fs::read(&path).map_err(file_error("read", &path))?;
                let mode = if metadata.permissions().mode() & 0o100 == 0 && !content.starts_with(b"#!") {
                    0o644
                } else {
                    0o755
                };
                let target = path.strip_prefix(root).unwrap_or(&path).to_owned();
                found.insert(target, OverlayFile { content, mode });
            }
        }
        Ok(())
    }
}

/// A file that is copied over the base system.
#[derive(Debug, PartialEq)]
pub(crate) struct OverlayFile {
    pub(crate) content: Vec<u8>,
    pub(crate) mode: u32,
}

/// The directory that `named` means in `dir`. The name of a released description means that one, unless `dir` has a
/// description of the same name.
pub(crate) fn resolve(named: &Path, dir: &Path, images: &Path) -> PathBuf {
    let own = dir.join(named);
    let is_released = RELEASED.iter().any(|name| named == Path::new(name));
    if is_released && !own.join("image.toml").exists() && !own.join("system.toml").exists() {
        images.join(named)
    } else {
        own
    }
}

fn read(dir: &Path, name: &str) -> Result<(PathBuf, String), ImageError> {
    if dir.is_file() {
        let hint = Hint::text(format!("name the directory that contains {name}"));
        return Err(ImageError::invalid(dir, "is not a directory").hint(hint));
    }

    let path = dir.join(name);
    let text = config_file::read(&path)
        .and_then(|bytes| std::io::read_to_string(bytes.as_slice()))
        .map_err(file_error("read", &path))?;
    Ok((path, text))
}

/// Partitions are aligned to MiB.
fn parse_disk_size(text: &str) -> Result<u64, String> {
    let bytes = text.parse::<ByteSize>()?.bytes();
    if bytes.is_multiple_of(1 << 20) {
        Ok(bytes)
    } else {
        Err(format!("size {text:?} is not a whole number of MiB"))
    }
}

/// Parses a version such as "2.36".
fn parse_libc(text: &str) -> Result<LibcVersion, String> {
    text.split_once('.')
        .and_then(|(major, minor)| Some((major.parse().ok()?, minor.parse().ok()?)))
        .ok_or_else(|| format!("libc {text:?} is not a version such as 2.36"))
}

/// Validates a name. Names end up in command lines and paths, so only letters, digits and `+-.` are allowed, as in
/// Debian package names. The variable `image_name` of both Packer templates has the same rule.
pub(crate) fn check_name(key: &str, name: &str) -> Result<(), String> {
    let allowed = |letter: char| letter.is_ascii_alphanumeric() || "+-.".contains(letter);
    if name.starts_with(|first: char| first.is_ascii_alphanumeric()) && name.chars().all(allowed) {
        return Ok(());
    }
    Err(format!(
        "{key} {name:?} must start with a letter or digit, and may contain only letters, digits, '+', '-' and '.'"
    ))
}

fn check_inside(key: &str, path: &str) -> Result<(), String> {
    let plain = Path::new(path)
        .components()
        .all(|component| matches!(component, std::path::Component::Normal(_)));
    if plain && !path.is_empty() {
        return Ok(());
    }
    Err(format!(
        "{key}: {path:?} must be a path below files/, without a leading slash or '..'"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use provision_base::checks::Checks;

    fn parse(text: &str) -> Result<BaseSystem, String> {
        let raw = toml::from_str(text).map_err(|error| error.to_string())?;
        BaseSystem::from_raw(Path::new("images/x"), raw, None)
    }

    fn check(text: &str, expected: Result<u64, &str>) {
        match (parse(text), expected) {
            (Ok(system), Ok(bytes)) => assert_eq!(system.disk_bytes, bytes),
            (Err(message), Err(part)) => assert!(message.contains(part), "{message}"),
            (got, wanted) => panic!("{got:?} instead of {wanted:?}"),
        }
    }

    #[test]
    fn invalid_system_descriptions_are_rejected() {
        let base = "name = 'a'\nsuite = 'bookworm'\npackages = ['udev']\n";
        for (more, expected) in [
            ("size = '8GiB'", Ok(8 << 30)),
            ("size = '8'", Err("and a unit")),
            ("size = '9000001KiB'", Err("whole number of MiB")),
            ("size = '1.5GiB'", Err("1536MiB")),
            ("size = '1MiB'", Err("not between")),
            ("size = '99999999999999TiB'", Err("too large")),
            ("size = '8GiB'\ncolour = 1", Err("unknown field")),
            ("size = '8GiB'\nearly_files = ['../x']", Err("early_files")),
        ] {
            check(&format!("{base}{more}"), expected);
        }
        check(
            "name = 'a b'\nsuite = 'c'\npackages = []\nsize = '8GiB'",
            Err("name \"a b\""),
        );
        check(
            "name = 'a'\nsuite = 'c'\npackages = ['--x']\nsize = '8GiB'",
            Err("package"),
        );
    }

    #[test]
    fn file_in_place_of_a_directory_is_rejected_with_a_hint() {
        let images = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../images");
        let error = ImageDescription::read(&images.join("single/image.toml"), &images).expect_err("it is a file");
        assert_eq!(
            error.hints(),
            [Hint::text("name the directory that contains image.toml")]
        );
    }

    #[test]
    fn system_that_is_like_itself_is_rejected() {
        let dir = tempfile::tempdir().expect("a directory can be made");
        let text = "name = 'a'\nsuite = 'b'\npackages = []\nlike = '.'";
        fs::write(dir.path().join("system.toml"), text).expect("it can be written");
        let error = BaseSystem::read(dir.path()).expect_err("a cycle");
        assert!(error.to_string().contains("forms a cycle"), "{error}");
    }

    #[test]
    fn package_names_expand_the_host_architecture() {
        let text = "name = 'a'\nsuite = 'b'\nsize = '8GiB'\npackages = ['linux-image-{architecture}']";
        let system = parse(text).expect("it is right");
        let expected = format!("linux-image-{}", Architecture::HOST.debian());
        assert_eq!(system.packages, [expected]);
    }

    #[test]
    fn debian_13_is_the_default_and_one_key_selects_debian_12() {
        let images = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../images");
        let dir = tempfile::tempdir().expect("a directory can be made");
        let system = |keys: &str, needed| {
            let text = format!("name = 'own'\nlike = 'cluster'\n{keys}");
            fs::write(dir.path().join("image.toml"), text).expect("it can be written");
            let description = ImageDescription::read(dir.path(), &images).expect("it is right");
            description.select_system(needed).map(|it| it.system)
        };
        let newer = system("", Some((2, 36))).expect("Debian 13 has it");
        let older = system("system = 'debian-12'", Some((2, 36))).expect("Debian 12 has it");
        assert_eq!((&*older.suite, &*newer.suite), ("bookworm", "trixie"));
        assert_eq!(older.packages.len() + 1, newer.packages.len());
        assert_eq!(newer.units, older.units);
        let sources = Path::new("etc/apt/sources.list.d/debian.sources");
        let (of_older, of_newer) = (older.overlay().expect("files"), newer.overlay().expect("files"));
        assert_eq!(of_older.len(), of_newer.len());
        assert_ne!(of_older[sources], of_newer[sources]);

        let refused = system("system = 'debian-12'", Some((2, 39))).expect_err("Debian 12 lacks it");
        assert!(refused.to_string().contains("need glibc 2.39"), "{refused}");
        let both = "system = 'debian-12'\nnewer_system = 'debian-13'";
        assert_eq!(system(both, Some((2, 39))).expect("Debian 13 has it").name, newer.name);
    }

    /// Directories with an `image.toml` are images; the others are base systems.
    #[test]
    fn every_image_of_the_repository_can_be_read() {
        let images = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../images");
        let mut names = Vec::new();
        for entry in fs::read_dir(&images).expect("images is there") {
            let dir = entry.expect("it can be listed").path();
            if dir.join("system.toml").exists() {
                continue;
            }
            let description = ImageDescription::read(&dir, &images).expect("image.toml is right");
            let overlay = description.system.overlay().expect("files are there");
            assert!(!overlay.is_empty());
            assert!(!description.configuration.content().expect("readable").is_empty());
            let checks = description.checks().expect("both can be read");
            let checks = Checks::parse(&checks).expect("they are right");
            assert!(!checks.sealed.is_empty() && !checks.booted.is_empty());
            assert!(description.budget.file_bytes.is_some(), "{}", description.name);
            names.push(description.name);
        }
        names.sort();
        assert_eq!(names, ["holdfast-cluster", "holdfast-single"]);
    }

    #[test]
    fn like_key_inherits_base_system_and_budget_and_checks_from_another_image() {
        let images = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../images");
        let read = |name: &str| ImageDescription::read(&images.join(name), &images).expect("it is right");
        let (single, cluster) = (read("single"), read("cluster"));
        assert_eq!(cluster.system.name, single.system.name);
        assert_eq!(cluster.budget, single.budget);
        let checks = |image: &ImageDescription| image.checks().expect("they can be read");
        assert!(checks(&cluster).starts_with(&checks(&single)));

        let parent = tempfile::tempdir().expect("a directory can be made");
        for (name, text) in [
            ("a", "name = 'a'\nlike = '../b'"),
            ("b", "name = 'b'\nlike = '../a'"),
            ("c", "name = 'c'"),
            ("d", "name = 'd'\nlike = 'clustr'"),
        ] {
            let dir = parent.path().join(name);
            fs::create_dir(&dir).expect("it can be made");
            fs::write(dir.join("image.toml"), text).expect("it can be written");
        }
        for (name, part) in [
            ("a", "forms a cycle"),
            ("c", "either system or like"),
            ("d", "must be single, cluster, or"),
        ] {
            let error = ImageDescription::read(&parent.path().join(name), &images).expect_err(name);
            assert!(error.to_string().contains(part), "{error}");
        }
    }

    #[test]
    fn own_image_inherits_everything_but_the_size_limit_from_a_released_one() {
        let images = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../images");
        let dir = tempfile::tempdir().expect("a directory can be made");
        let text = "name = 'own'\nlike = 'cluster'\npackages = ['htop']";
        fs::write(dir.path().join("image.toml"), text).expect("it can be written");
        let read = |dir: &Path| ImageDescription::read(dir, &images).expect("it is right");
        let (own, cluster) = (read(dir.path()), read(&images.join("cluster")));
        assert_eq!((&*own.name, own.members), ("own", 2));
        assert_eq!(own.configuration, cluster.configuration);
        assert_eq!(own.checks().expect("readable"), cluster.checks().expect("readable"));
        assert_eq!(own.budget.file_bytes, None);
    }
}
