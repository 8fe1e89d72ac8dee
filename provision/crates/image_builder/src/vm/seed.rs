//! The seed of an appliance. Only a disk's first boot reads a seed, so a record beside the disk says which one that was.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use provision_base::hint::Hint;
use provision_base::seed_disk;

use crate::support::digest;
use crate::support::error::{ImageError, file_error};
use crate::support::remove::remove;
use crate::support::sudo::create_private_dir;
use crate::vm::machine::ExtraDisk;

/// The offsets and the magic numbers of ISO 9660, FAT and ext4.
const FILE_SYSTEMS: [(usize, &[u8]); 3] = [(0x8001, b"CD001"), (510, b"\x55\xaa"), (1080, b"\x53\xef")];

pub(crate) struct ApplianceSeed {
    /// The user's file, and its digest.
    given: Option<(PathBuf, String)>,
    /// Has the seed's disk, and the record.
    dir: PathBuf,
}

impl ApplianceSeed {
    /// `given` is a seed disk or user data, for the appliance with this `disk`.
    pub(crate) fn new(given: Option<&Path>, disk: &Path) -> Result<ApplianceSeed, ImageError> {
        let with_digest = |path: &Path| digest::of_file(path).map(|digest| (path.to_owned(), digest));
        let name = disk.file_stem().unwrap_or_default().to_string_lossy();
        Ok(ApplianceSeed {
            given: given.map(with_digest).transpose()?,
            dir: disk.with_file_name(format!("seed-of-{name}")),
        })
    }

    fn record_path(&self) -> PathBuf {
        self.dir.join("digest")
    }

    /// The digest of the first boot's seed, which is empty if it had none. `None` if that boot is still to come.
    fn recorded(&self) -> Result<Option<String>, ImageError> {
        match fs::read_to_string(self.record_path()) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(file_error("read", &self.record_path())),
        }
    }

    /// Fails if the given seed would have no effect. `stop` is the advice for an appliance that is running.
    pub(crate) fn refuse_if_too_late(&self, stop: Option<Hint>) -> Result<(), ImageError> {
        let Some((path, digest)) = &self.given else {
            return Ok(());
        };
        let refusal = |why: &str| ImageError::description(path.display().to_string(), why);
        match (self.recorded()?, stop) {
            (Some(recorded), _) if recorded == *digest => Ok(()),
            (Some(_), _) => Err(
                refusal("the appliance has had its first boot, so it would ignore this seed")
                    .hint(Hint::text(
                        "to keep its keys, log in and edit /etc/holdfast/provision.toml",
                    ))
                    .hint(Hint::text(format!(
                        "to start over, stop it, and remove {}",
                        self.dir.parent().unwrap_or(&self.dir).display()
                    ))),
            ),
            (None, Some(stop)) => Err(refusal("the appliance is running without this seed").hint(stop)),
            (None, None) => Ok(()),
        }
    }

    /// The disk to attach, if the first boot has a seed.
    pub(crate) fn prepare(&self) -> Result<Option<ExtraDisk>, ImageError> {
        let file = self.dir.join(seed_disk::FILE_NAME);
        if self.recorded()?.is_none() {
            remove(&self.dir)?;
            create_private_dir(&self.dir)?;
            if let Some((path, digest)) = &self.given {
                self.write_disk(path, digest)?;
            }
            let digest = self.given.as_ref().map_or("", |(_, digest)| digest);
            fs::write(self.record_path(), digest).map_err(file_error("write", &self.record_path()))?;
        }
        Ok(file.exists().then(|| ExtraDisk {
            file,
            serial: "seed".to_owned(),
        }))
    }

    /// After a failed first boot, so that the next start may have another seed.
    pub(crate) fn forget(&self) -> Result<(), ImageError> {
        remove(&self.record_path())
    }

    /// The first boot is done, also if it has failed before, and the user has completed it by hand.
    pub(crate) fn close(&self) -> Result<(), ImageError> {
        if self.recorded()?.is_none() {
            create_private_dir(&self.dir)?;
            fs::write(self.record_path(), "").map_err(file_error("write", &self.record_path()))?;
        }
        Ok(())
    }

    fn write_disk(&self, given: &Path, digest: &str) -> Result<(), ImageError> {
        let content = fs::read(given).map_err(file_error("read", given))?;
        let write = |name: &str, content: &[u8]| {
            let path = self.dir.join(name);
            fs::write(&path, content).map_err(file_error("write", &path))
        };
        if is_disk(&content) {
            return write(seed_disk::FILE_NAME, &content);
        }

        // cloud-init applies corrected user data only under another ID.
        write("user-data", &content)?;
        write("meta-data", format!("instance-id: seed-{}\n", &digest[..12]).as_bytes())?;
        Ok(seed_disk::make(&self.dir)?)
    }
}

/// Gzipped user data may happen to have a magic number, but hardly also a whole number of sectors.
fn is_disk(content: &[u8]) -> bool {
    let has_magic = |(offset, magic): &(usize, &[u8])| content.get(*offset..offset + magic.len()) == Some(magic);
    content.len().is_multiple_of(512) && FILE_SYSTEMS.iter().any(has_magic)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs mtools"]
    fn seed_is_used_by_the_first_boot_or_refused() {
        prerequisites::require!("mformat", "mcopy");
        let dir = tempfile::tempdir().expect("temporary directory");
        let (disk, file) = (dir.path().join("disk-1.qcow2"), dir.path().join("given"));
        let seed = |content: &[u8]| {
            fs::write(&file, content).expect("written");
            ApplianceSeed::new(Some(&file), &disk).expect("readable")
        };
        let attached = |seed: &ApplianceSeed| {
            seed.prepare()
                .expect("prepared")
                .map(|disk| fs::read(disk.file).expect("a disk"))
        };
        let (without_seed, running) = (ApplianceSeed::new(None, &disk).expect("no file"), || {
            Some(Hint::text("stop"))
        });

        let first = seed(b"#provision\n");
        assert!(first.refuse_if_too_late(running()).is_err() && first.refuse_if_too_late(None).is_ok());
        let made = attached(&first).expect("a disk");
        assert!(is_disk(&made) && first.refuse_if_too_late(running()).is_ok());
        assert_eq!(attached(&without_seed).as_ref(), Some(&made));

        // A disk is attached as it is, but only after the first boot has failed.
        let second = seed(&made);
        assert!(second.refuse_if_too_late(None).is_err());
        first.forget().expect("removed");
        assert!(second.refuse_if_too_late(None).is_ok());
        assert_eq!(attached(&second), Some(made));

        second.forget().expect("removed");
        assert_eq!(attached(&without_seed), None);
        assert!(second.refuse_if_too_late(None).is_err());
    }
}
