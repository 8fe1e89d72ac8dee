//! The settings of an image: a `provision.toml`, and the tables `[settings]` that add to it.

use std::path::{Path, PathBuf};

use provision_base::config_file;
use provision_base::config_layers::merged;
use toml::Table;

use crate::support::error::{ImageError, file_error};

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Source {
    /// A whole configuration. Only the first source can be one.
    File(PathBuf),
    /// The table `[settings]` of this `image.toml`.
    Settings(PathBuf, Table),
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Configuration {
    /// Later sources override earlier ones, key by key.
    pub(crate) sources: Vec<Source>,
    /// The sources that the image would have inherited without its `provision.toml`.
    pub(crate) replaced: Vec<Source>,
}

impl Source {
    pub(crate) fn path(&self) -> &Path {
        match self {
            Source::File(path) | Source::Settings(path, _) => path,
        }
    }

    /// The content, in the format of `provision.toml`.
    pub(crate) fn content(&self) -> Result<Vec<u8>, ImageError> {
        match self {
            Source::File(path) => config_file::read(path).map_err(file_error("read", path)),
            Source::Settings(_, table) => Ok(table.to_string().into_bytes()),
        }
    }

    fn table(&self) -> Result<Table, ImageError> {
        let invalid = |why: String| ImageError::invalid(self.path(), why);
        let text = String::from_utf8(self.content()?).map_err(|error| invalid(error.to_string()))?;
        text.parse()
            .map_err(|error: toml::de::Error| invalid(error.to_string()))
    }
}

impl Configuration {
    /// Puts `file` in the place of all sources but the table `[settings]` of the image in `dir`.
    pub(crate) fn replace(&mut self, file: &Path, dir: &Path) {
        let is_own = |source: &Source| matches!(source, Source::Settings(path, _) if path.parent() == Some(dir));
        let (own, replaced): (Vec<Source>, Vec<Source>) = self.sources.drain(..).partition(is_own);
        self.sources = [vec![Source::File(file.to_owned())], own].concat();
        self.replaced = replaced;
    }

    pub(crate) fn has_settings_table(&self) -> bool {
        self.sources.iter().any(|source| matches!(source, Source::Settings(..)))
    }

    /// The one file that the guest gets. A `provision.toml` stays as it is unless something adds to it, because a script
    /// may edit its lines.
    pub(crate) fn content(&self) -> Result<Vec<u8>, ImageError> {
        if let [only] = &self.sources[..] {
            return only.content();
        }
        let mut all = Table::new();
        for source in &self.sources {
            all = merged(all, source.table()?);
        }
        Ok(all.to_string().into_bytes())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::description::ImageDescription;

    /// Reads the image in the directory `own` among `files`.
    fn read(files: &[(&str, &str)], then: impl FnOnce(&mut ImageDescription)) -> Result<Vec<u8>, ImageError> {
        let dir = tempfile::tempdir().expect("a directory can be made");
        for (name, text) in files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().expect("a directory")).expect("it can be made");
            fs::write(path, text).expect("it can be written");
        }
        let images = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../images");
        let mut image = ImageDescription::read(&dir.path().join("own"), &images)?;
        then(&mut image);
        image.configuration.content()
    }

    #[track_caller]
    fn check(files: &[(&str, &str)], then: impl FnOnce(&mut ImageDescription), expected: &str) {
        let found: Table = toml::from_slice(&read(files, then).expect("valid")).expect("TOML");
        assert_eq!(found, expected.parse().expect("TOML"));
    }

    const PARENT: [(&str, &str); 2] = [
        (
            "parent/image.toml",
            "name = 'p'\nlike = 'single'\n[settings]\nstorage.compaction = { mode = 'revision', revisions = 9 }",
        ),
        ("parent/provision.toml", "tls.mode = 'files'\nstorage.quota = '3GiB'"),
    ];
    const OWN: (&str, &str) = (
        "own/image.toml",
        "name = 'o'\nlike = '../parent'\n[settings]\nstorage.quota = '1GiB'\nstorage.compaction.mode = 'off'",
    );
    const OWN_SETTINGS: &str = "storage = { quota = '1GiB', compaction = { mode = 'off' } }";

    #[test]
    fn settings_add_to_those_of_all_parents() {
        let expected = format!("tls.mode = 'files'\n{OWN_SETTINGS}");
        check(&[PARENT[0], PARENT[1], OWN], |_| {}, &expected);
    }

    #[test]
    fn whole_file_replaces_the_parents_but_not_the_own_settings() {
        let expected = format!("profile = 'dev'\n{OWN_SETTINGS}");
        let beside = ("own/provision.toml", "profile = 'dev'");
        let has_replaced = |image: &mut ImageDescription| assert_eq!(image.configuration.replaced.len(), 2);
        check(&[PARENT[0], PARENT[1], OWN, beside], has_replaced, &expected);

        let named = |image: &mut ImageDescription| image.configuration.replace(&image.dir.join("../x"), &image.dir);
        check(&[PARENT[0], PARENT[1], OWN, ("x", beside.1)], named, &expected);
    }

    #[test]
    fn file_without_additions_is_baked_as_it_is() {
        let text = "# mine\nstorage.quota='1GiB'";
        let files = [
            ("own/image.toml", "name = 'o'\nlike = 'cluster'"),
            ("own/provision.toml", text),
        ];
        assert_eq!(read(&files, |_| {}).expect("valid"), text.as_bytes());
    }

    #[test]
    fn settings_that_an_added_file_would_overwrite_are_refused() {
        let own = "name = 'o'\nlike = 'single'\nsettings.profile = 'dev'\n\
                   files = [{ source = 'a', destination = '/etc/holdfast/provision.toml' }]";
        let error = read(&[("own/image.toml", own), ("own/a", "")], |_| {}).expect_err("refused");
        assert!(error.to_string().contains("[settings] would have no effect"), "{error}");
    }
}
