//! The copy of a single host's CA on its data disk. With it, the applications' files stay valid when the disk moves to a
//! new host, such as one from a newer image.
//!
//! The data directory belongs to the service. So the copy is one file that only root can read, and it counts only while it
//! has that owner.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use nix::unistd::Uid;
use serde::{Deserialize, Serialize};
use toml::Table;

use super::{CertDir, PkiError, cert_dir};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{Cluster, Spec, TlsMode};
use crate::host::records::state_file;
use crate::host::{Ownership, file_error, remove_if_present, replace_file};
use crate::paths;

const KEY_FILE: &str = "ca.key";
/// Tokens are short-lived and can be revoked at any time, so a copy must not bring them back.
const TOKENS_FILE: &str = "tokens.json";

/// Later releases read this, so a new key needs a default.
#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) struct CaCopy {
    /// The trusted CAs.
    bundle: String,
    /// The files in `authority/`, by name. They include the record of the applications.
    authority: BTreeMap<String, String>,
    /// The host's `[[clients]]` tables.
    pub(crate) clients: String,
}

impl CaCopy {
    /// `None` unless the settings have a data disk.
    fn path(spec: &Spec) -> Option<PathBuf> {
        spec.data_disk.as_ref()?;
        Some(spec.data_dir.as_path().join(paths::CA_COPY_NAME))
    }

    /// Whether this is a single host whose data disk has a copy.
    pub(crate) fn exists(spec: &Spec) -> bool {
        spec.cluster == Cluster::Single && CaCopy::path(spec).is_some_and(|path| path.exists())
    }

    pub(crate) fn read(spec: &Spec) -> Result<Option<CaCopy>, PkiError> {
        match CaCopy::path(spec) {
            Some(path) if spec.cluster == Cluster::Single => read_file(&path),
            _ => Ok(None),
        }
    }

    /// Makes the copy match the host. A host that has joined a cluster, or no longer uses its CA, keeps none.
    pub(crate) fn update(spec: &Spec) -> Result<(), PkiError> {
        let dir = CertDir::for_host(&spec.tls);

        // Without the CA on the host, the copy may be the only one. Without data, the disk may not be mounted.
        let has_data = spec.data_dir.as_path().join("member").exists();
        let (Some(path), true) = (CaCopy::path(spec), has_data && dir.has_authority()) else {
            return Ok(());
        };
        if spec.cluster != Cluster::Single || spec.tls.mode != TlsMode::ClusterCa {
            return Ok(remove_if_present(&path)?);
        }

        let applied = cert_dir::read(paths::APPLIED_CONFIG.as_ref())?.unwrap_or_default();
        let copy = CaCopy::of(&dir, &applied)?;

        // An unusable copy is replaced too.
        if !matches!(read_file(&path), Ok(Some(present)) if present == copy) {
            copy.write(&path)?;
        }
        Ok(())
    }

    /// `applied` has the host's settings. Fails if the CA is damaged, because the present copy is then the better one.
    fn of(dir: &CertDir, applied: &str) -> Result<CaCopy, PkiError> {
        let ca = dir.authority()?;
        let source = dir.authority_path("");
        let mut authority = BTreeMap::new();
        for entry in std::fs::read_dir(&source).map_err(file_error("list", source.display()))? {
            let path = entry.map_err(file_error("list", source.display()))?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            if is_copied(&name) {
                authority.extend(cert_dir::read(&path)?.map(|text| (name, text)));
            }
        }

        let mut settings: Table = applied
            .parse()
            .map_err(|_| PkiError::file(paths::APPLIED_CONFIG.into(), "it is not TOML"))?;
        settings.retain(|key, value| key == "clients" && value.as_array().is_some_and(|list| !list.is_empty()));
        Ok(CaCopy {
            bundle: cert_dir::read(&dir.bundle_path())?.unwrap_or_else(|| ca.pem().to_owned()),
            authority,
            clients: settings.to_string(),
        })
    }

    fn write(&self, path: &Path) -> Result<(), PkiError> {
        let json = serde_json::to_vec_pretty(self).expect("it can be serialized");
        Ok(replace_file(path, &json, Ownership::current_user(0o600))?)
    }

    /// Gives a host without a CA this one. The key follows the records, so that an interrupted run starts over.
    pub(super) fn install(&self, dir: &CertDir) -> Result<(), PkiError> {
        dir.create(true)?;
        let mut files = Vec::from_iter(self.authority.iter().filter(|(name, _)| is_copied(name)));
        files.sort_by_key(|(name, _)| *name == KEY_FILE);
        for (name, text) in files {
            dir.write_secret(name, text.as_bytes())?;
        }
        dir.write_bundle(&self.bundle)
    }
}

/// Whether this is the name of a key, a certificate or a lasting record.
fn is_copied(name: &str) -> bool {
    let has_ending = [".key", ".crt", ".json"].iter().any(|ending| name.ends_with(ending));
    has_ending && name != TOKENS_FILE && !name.contains('/')
}

fn read_file(path: &Path) -> Result<Option<CaCopy>, PkiError> {
    let unreadable = |error| PkiError::from(file_error("read", path.display())(error));
    let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
    let mut file = match std::fs::File::options()
        .read(true)
        .custom_flags(flags.bits())
        .open(path)
    {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(unreadable)?,
    };

    let refusal = |why: &str| CommandError::refused(format!("{}, the copy of the CA, {why}", path.display()));
    let give_up = Hint::text("to do without it, move it off the data disk");
    if file.metadata().map_err(unreadable)?.uid() != Uid::effective().as_raw() {
        let chown = shell_command!["chown", "root:", path.display()];
        let trust = Hint::run("if you have changed its owner yourself", chown);
        return Err(PkiError::Refused(
            refusal("does not belong to root").hint(trust).hint(give_up),
        ));
    }

    let mut content = Vec::new();
    file.read_to_end(&mut content).map_err(unreadable)?;
    match state_file::parse::<CaCopy>(path, &content) {
        Ok(copy) if copy.authority.contains_key(KEY_FILE) => Ok(Some(copy)),
        _ => Err(PkiError::Refused(refusal("is damaged").hint(give_up))),
    }
}

#[cfg(test)]
mod tests {
    use super::super::{FileOwner, ensure_ca};
    use super::*;
    use crate::config::parse;

    const NOW: u64 = 1_800_000_000;

    #[test]
    fn host_without_a_ca_takes_that_of_its_data_disk() {
        let root = tempfile::tempdir().expect("temporary directory");
        let [old, new, other] =
            ["old", "new", "other"].map(|name| CertDir::new(&root.path().join(name), FileOwner::private()));
        let settings = "clients = [{ name = 'web', write = ['/web/'] }]\nnode.data_disk = 'data'";
        let mut spec = parse(settings, None).expect("valid");
        spec.data_dir = root.path().display().to_string().try_into().expect("a path");
        let path = CaCopy::path(&spec).expect("a data disk");

        ensure_ca(&old, &spec, NOW).expect("a CA");
        for name in ["applications.json", TOKENS_FILE] {
            old.write_secret(name, b"{}").expect("written");
        }
        let copy = CaCopy::of(&old, settings).expect("readable");
        copy.write(&path).expect("written");
        assert_eq!(path.metadata().expect("it exists").mode() & 0o777, 0o600);
        assert_eq!(parse(&copy.clients, None).expect("valid").clients, spec.clients);

        ensure_ca(&new, &spec, NOW).expect("the copy");
        assert!(CaCopy::of(&new, settings).expect("readable") == copy);
        assert!(new.authority_path("applications.json").exists() && !new.authority_path(TOKENS_FILE).exists());

        // A damaged copy is not an absent one.
        std::fs::write(&path, "{").expect("written");
        let error = ensure_ca(&other, &spec, NOW).expect_err("damaged");
        assert!(
            error.to_string().contains("is damaged") && !other.has_authority(),
            "{error}"
        );
    }
}
