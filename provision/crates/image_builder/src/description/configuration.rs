//! The settings of an image: a list of sources, each of which adds to those before it.

use std::path::{Path, PathBuf};

use provision_base::config_file;
use provision_base::config_layers::merged;
use toml::Table;

use crate::support::error::{ImageError, file_error};

/// The file beside an `image.toml` that is a source because of its name.
pub(crate) const FILE_BESIDE: &str = "provision.toml";

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Source {
    /// A file in the format of `provision.toml`.
    File(PathBuf),
    /// The table `[settings]` of this `image.toml`.
    Settings(PathBuf, Table),
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Configuration {
    /// Later sources override earlier ones, key by key.
    pub(crate) sources: Vec<Source>,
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
    /// Adds `file` to all sources but the `provision.toml` in `dir`, whose place it takes.
    pub(crate) fn add_variant(&mut self, file: &Path, dir: &Path) {
        let beside = Source::File(dir.join(FILE_BESIDE));
        self.sources.retain(|source| *source != beside);
        self.sources.push(Source::File(file.to_owned()));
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

    const SECURE: &str = "tls.mode = 'files'\nstorage.quota = '3GiB'";
    const QUOTA: &str = "storage.quota = '1GiB'";

    #[derive(Clone, Copy, Debug)]
    enum Way {
        Beside,
        Copied,
        Settings,
    }
    /// In the order in which they apply within one image.
    const WAYS: [Way; 3] = [Way::Beside, Way::Copied, Way::Settings];

    /// Writes an image into `dir`. `base` is its key `like` or `system`.
    fn write_image(dir: &Path, base: &str, sources: &[(Way, &str)]) {
        fs::create_dir_all(dir).expect("it can be made");
        let write = |name: &str, text: &str| fs::write(dir.join(name), text).expect("it can be written");
        let mut image = format!("name = 'image'\n{base}\n");
        for (way, text) in sources {
            match way {
                Way::Beside => write("provision.toml", text),
                Way::Copied => {
                    write("copied", text);
                    image += "[[files]]\nsource = 'copied'\ndestination = '/etc/holdfast/provision.toml'\n";
                }
                Way::Settings => image = format!("{image}[settings]\n{text}\n"),
            }
        }
        write("image.toml", &image);
    }

    fn read(dir: &Path) -> ImageDescription {
        let images = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../images");
        ImageDescription::read(dir, &images).expect("valid")
    }

    #[track_caller]
    fn check(image: &ImageDescription, expected: &str) {
        let found: Table = toml::from_slice(&image.configuration.content().expect("valid")).expect("TOML");
        assert_eq!(found, expected.parse().expect("TOML"), "{:?}", image.configuration);
        // The guest would install such a file over the result.
        assert!(image.customization.files.is_empty());
    }

    #[test]
    fn every_source_adds_to_every_source_of_the_parent() {
        for of_parent in WAYS {
            for of_child in WAYS {
                let top = tempfile::tempdir().expect("a directory can be made");
                let (parent, child) = (top.path().join("parent"), top.path().join("child"));
                write_image(&parent, "system = 'debian-13'", &[(of_parent, SECURE)]);
                write_image(&child, "like = '../parent'", &[(of_child, QUOTA)]);
                let mut image = read(&child);
                check(&image, &format!("tls.mode = 'files'\n{QUOTA}"));

                let variant = top.path().join("variant");
                fs::write(&variant, "storage.quota = '2GiB'").expect("it can be written");
                image.configuration.add_variant(&variant, &child);
                check(&image, "tls.mode = 'files'\nstorage.quota = '2GiB'");
            }
        }
    }

    #[test]
    fn sources_of_one_image_add_up_in_their_order_and_a_variant_leaves_out_the_file_beside() {
        let dir = tempfile::tempdir().expect("a directory can be made");
        let texts = ["a = 1\nb = 1\nc = 1", "b = 2\nc = 2", "c = 3"];
        let sources = Vec::from_iter(WAYS.into_iter().zip(texts));
        write_image(dir.path(), "system = 'debian-13'", &sources);
        let mut image = read(dir.path());
        check(&image, "a = 1\nb = 2\nc = 3");

        let variant = dir.path().join("variant");
        fs::write(&variant, "c = 4").expect("it can be written");
        image.configuration.add_variant(&variant, dir.path());
        check(&image, "b = 2\nc = 4");
    }

    #[test]
    fn only_source_is_baked_as_it_is() {
        let dir = tempfile::tempdir().expect("a directory can be made");
        let text = "# mine\nstorage.quota='1GiB'";
        write_image(dir.path(), "system = 'debian-13'", &[(Way::Beside, text)]);
        assert_eq!(
            read(dir.path()).configuration.content().expect("valid"),
            text.as_bytes()
        );
    }
}
