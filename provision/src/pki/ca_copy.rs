//! The copy of the CA in the data directory. With it, the applications' files stay valid wherever the data continues, as on
//! a reinstalled host. [`SealedCa`] takes the same content to an encrypted bucket.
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
use serde_json::json;
use toml::Table;

use super::applications::ApplicationsRecord;
use super::{APPLICATIONS_FILE, CertDir, CertificateAuthority, PkiError, PkiInventory, SealedCa, TrustedCas, cert_dir};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{Cluster, Spec, TlsMode};
use crate::host::files::set_aside::aside_path;
use crate::host::records::state_file;
use crate::host::{
    Ownership, file_error, is_set_aside, parent_dir, read_data_dir, remove_if_present, replace_file, sync_parent,
};
use crate::output::{Output, StepStatus};
use crate::{clock, paths};

const KEY_FILE: &str = "ca.key";
/// Tokens are short-lived and can be revoked at any time, so a copy must not bring them back.
const TOKENS_FILE: &str = "tokens.json";
/// Enough for the records of thousands of applications.
const FILE_BYTES_MAX: u64 = 16 << 20;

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
    fn path(spec: &Spec) -> PathBuf {
        spec.data_dir.as_path().join(paths::CA_COPY_NAME)
    }

    /// Also true if the data disk cannot be read.
    pub(crate) fn exists(spec: &Spec) -> bool {
        read_data_dir(spec, |dir| dir.join(paths::CA_COPY_NAME).exists()).unwrap_or(true)
    }

    pub(crate) fn read(spec: &Spec) -> Result<Option<CaCopy>, PkiError> {
        read_data_dir(spec, |dir| {
            read_file(&dir.join(paths::CA_COPY_NAME), &CaCopy::path(spec))
        })?
    }

    /// The copy, if this host lacks the CA's key and trusts no other CAs than the copy does.
    pub(crate) fn to_take(dir: &CertDir, spec: &Spec) -> Result<Option<CaCopy>, PkiError> {
        if spec.tls.mode != TlsMode::ClusterCa {
            return Ok(None);
        }
        let has_key = dir.has_usable_authority() && !dir.has_key_of_other_ca();
        match cert_dir::read(&dir.bundle_path())? {
            None if !has_key => CaCopy::read(spec),
            // The operator has put a key back, which may be outdated. In a cluster, `deploy` has chosen it.
            None if spec.cluster == Cluster::Single => {
                Ok(CaCopy::read(spec).ok().flatten().filter(|copy| copy.supersedes(dir)))
            }
            // Such a host creates no CA, and another member can give it the key.
            Some(bundle) if !has_key => Ok(CaCopy::read(spec).ok().flatten().filter(|copy| copy.bundle == bundle)),
            _ => Ok(None),
        }
    }

    /// Whether the host has no key of a later CA than this one.
    pub(crate) fn supersedes(&self, dir: &CertDir) -> bool {
        let created = |ca: Result<CertificateAuthority, PkiError>| ca.ok().map(|ca| ca.created());
        created(self.ca()) >= created(dir.authority())
    }

    /// Gives this host the CA of its data, unless it has one.
    pub(super) fn take(dir: &CertDir, spec: &Spec) -> Result<(), PkiError> {
        CaCopy::to_take(dir, spec)?.map_or(Ok(()), |copy| copy.install(dir))
    }

    /// Makes this copy and the sealed one match the host.
    pub(crate) fn update(spec: &Spec, output: &Output) -> Result<(), PkiError> {
        // Without the CA on the host, the copy may be the only one.
        let dir = CertDir::for_host(&spec.tls);
        if !dir.has_authority() || dir.has_key_of_other_ca() {
            return Ok(());
        }
        if spec.tls.mode != TlsMode::ClusterCa {
            return CaCopy::remove_all(spec);
        }

        // Without a member, the disk may not be mounted. With one, the list shows that the CA has served, even if it is empty.
        let has_member = spec.data_dir.as_path().join("member").exists();
        if has_member && spec.cluster == Cluster::Single && !dir.authority_path(APPLICATIONS_FILE).exists() {
            ApplicationsRecord::default().write(&dir)?;
        }

        let applied = cert_dir::read(paths::APPLIED_CONFIG.as_ref())?.unwrap_or_default();
        let copy = CaCopy::of(&dir, &applied)?;
        SealedCa::update(&dir, spec, &copy)?;
        if has_member && let Some(kept) = copy.store(&CaCopy::path(spec))? {
            let text = format!(
                "the data directory had another CA than this host; it is kept in {}",
                kept.display()
            );
            output.log(StepStatus::Warning, "pki", &text, json!({ "kept": kept }));
        }
        Ok(())
    }

    /// For a run that may be the remedy for a full disk.
    pub(crate) fn update_or_warn(spec: &Spec, output: &Output) {
        if let Err(error) = CaCopy::update(spec, output) {
            let text = format!("the copies of the CA are not current: {error}");
            output.log(StepStatus::Warning, "pki", &text, json!({}));
        }
    }

    /// Deletes the copies of the CAs that this host trusts, also beside data that was moved aside. One of another CA may be
    /// its last.
    pub(crate) fn remove_all(spec: &Spec) -> Result<(), PkiError> {
        let dir = CertDir::for_host(&spec.tls);
        let trusted = dir.trust()?.map(|trust| trust.fingerprints()).unwrap_or_default();
        let (data, parent) = (spec.data_dir.as_path(), parent_dir(spec.data_dir.as_path()));
        let siblings = state_file::list(parent)?
            .unwrap_or_default()
            .into_iter()
            .map(|name| parent.join(name));
        let is_former_data = |path: &PathBuf| {
            let text = path.to_string_lossy();
            text.strip_prefix(spec.data_dir.as_str()).is_some_and(is_set_aside)
        };
        for data in siblings.filter(is_former_data).chain([data.to_owned()]) {
            let path = data.join(paths::CA_COPY_NAME);
            if ca_in(&path).is_some_and(|ca| trusted.contains(&ca)) {
                remove_if_present(&path)?;
                sync_parent(&path)?;
            }
        }
        SealedCa::remove(&dir)
    }

    /// Moves the copy away, so that the host does not take it. Returns its new path.
    pub(crate) fn set_aside(spec: &Spec) -> Result<Option<PathBuf>, PkiError> {
        move_aside(&CaCopy::path(spec))
    }

    /// The fingerprints of the trusted CAs, the newest first.
    pub(crate) fn trusted(&self) -> Result<Vec<String>, PkiError> {
        Ok(TrustedCas::read(&self.bundle)
            .map_err(PkiError::refused)?
            .fingerprints())
    }

    fn ca(&self) -> Result<CertificateAuthority, PkiError> {
        let file = |name| self.authority.get(name).map(String::as_str);
        CertificateAuthority::read(file("ca.crt"), file(KEY_FILE).unwrap_or_default()).map_err(PkiError::refused)
    }

    /// What a host with the inventory `present` has once it has taken this copy, and before it has issued certificates.
    pub(crate) fn inventory(&self, present: PkiInventory) -> Result<PkiInventory, PkiError> {
        fn record<T: serde::de::DeserializeOwned>(copy: &CaCopy, name: &str) -> Result<Option<T>, PkiError> {
            let parse = |text: &String| state_file::parse(Path::new(name), text.as_bytes());
            Ok(copy.authority.get(name).map(parse).transpose()?)
        }
        let (ca, applications) = (self.ca()?, record::<ApplicationsRecord>(self, APPLICATIONS_FILE)?);
        Ok(PkiInventory {
            trusted: self.trusted()?,
            authority: Some(ca.fingerprint()),
            authority_created: Some(ca.created()),
            bundle: self.bundle.clone(),
            rotation: record(self, "rotation.json")?,
            applications: applications.unwrap_or_default().list,
            is_incomplete: true,
            ..present
        })
    }

    /// `applied` has the host's settings. Fails if the CA is damaged, because the present copy is then the better one.
    pub(super) fn of(dir: &CertDir, applied: &str) -> Result<CaCopy, PkiError> {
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

    pub(super) fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec_pretty(self).expect("it can be serialized")
    }

    /// `None` if it is damaged.
    pub(super) fn from_json(content: &[u8]) -> Option<CaCopy> {
        let copy: CaCopy = serde_json::from_slice(content).ok()?;
        copy.ca().is_ok().then_some(copy)
    }

    /// A file with another CA, or a damaged one, may have the last copy of a key. It is moved aside, to the returned path.
    fn store(&self, path: &Path) -> Result<Option<PathBuf>, PkiError> {
        if matches!(read_file(path, path), Ok(Some(present)) if present == *self) {
            return Ok(None);
        }
        let trusted = self.trusted()?;
        let is_of_this_ca = ca_in(path).is_some_and(|ca| trusted.contains(&ca));
        let kept = if is_of_this_ca { None } else { move_aside(path)? };
        replace_file(path, &self.to_json(), Ownership::current_user(0o600))?;
        Ok(kept)
    }

    /// Gives the host this CA, and moves a damaged or wrong key aside. The key follows the records, so that an interrupted run starts over.
    pub(crate) fn install(&self, dir: &CertDir) -> Result<(), PkiError> {
        dir.create(true)?;
        let key = dir.authority_path(KEY_FILE);
        if std::fs::read_to_string(&key).ok().as_ref() != self.authority.get(KEY_FILE) {
            move_aside(&key)?;
        }

        let mut files = Vec::from_iter(self.authority.iter().filter(|(name, _)| is_copied(name)));
        files.sort_by_key(|(name, _)| *name == KEY_FILE);
        for (name, text) in files {
            // A record that the host still has is at least as new.
            if !(name.ends_with(".json") && dir.authority_path(name).exists()) {
                dir.write_secret(name, text.as_bytes())?;
            }
        }
        dir.write_bundle(&self.bundle)
    }
}

fn move_aside(path: &Path) -> Result<Option<PathBuf>, PkiError> {
    // A second file within one second must not replace the first.
    let mut names = (clock::unix_seconds()..).map(|second| aside_path(path, second));
    let kept = names.find(|name| !name.exists()).expect("the range has no end");
    match std::fs::rename(path, &kept) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        renamed => Ok(renamed
            .map(|()| Some(kept))
            .map_err(file_error("move aside", path.display()))?),
    }
}

/// The fingerprint of the CA in a copy of any owner. `None` if it has no readable one.
fn ca_in(path: &Path) -> Option<String> {
    let (_, content) = open(path).ok()?;
    Some(CaCopy::from_json(&content)?.ca().ok()?.fingerprint())
}

/// Whether this is the name of a key, a certificate or a lasting record.
fn is_copied(name: &str) -> bool {
    let has_ending = [".key", ".crt", ".json"].iter().any(|ending| name.ends_with(ending));
    has_ending && name != TOKENS_FILE && !name.contains('/')
}

/// Returns the owner and the content. The service may have put anything there.
fn open(path: &Path) -> std::io::Result<(u32, Vec<u8>)> {
    let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
    let file = std::fs::File::options()
        .read(true)
        .custom_flags(flags.bits())
        .open(path)?;
    let (owner, mut content) = (file.metadata()?.uid(), Vec::new());
    file.take(FILE_BYTES_MAX).read_to_end(&mut content)?;
    Ok((owner, content))
}

/// Messages call the file `shown`.
fn read_file(path: &Path, shown: &Path) -> Result<Option<CaCopy>, PkiError> {
    let (owner, content) = match open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(file_error("read", shown.display()))?,
    };

    let refusal = |why: &str| CommandError::refused(format!("{}, the copy of the CA, {why}", shown.display()));
    let give_up = Hint::text("to do without it, move it out of the data directory");
    if owner != Uid::effective().as_raw() {
        let chown = shell_command!["chown", "root:", shown.display()];
        let trust = Hint::run("if you have changed its owner yourself", chown);
        return Err(PkiError::Refused(
            refusal("does not belong to root").hint(trust).hint(give_up),
        ));
    }
    let damaged = || PkiError::Refused(refusal("is damaged").hint(give_up));
    CaCopy::from_json(&content).map(Some).ok_or_else(damaged)
}

#[cfg(test)]
mod tests {
    use super::super::{FileOwner, ensure_ca};
    use super::*;
    use crate::config::parse;

    const NOW: u64 = 1_800_000_000;

    #[test]
    fn host_without_a_ca_takes_that_of_its_data() {
        let root = tempfile::tempdir().expect("temporary directory");
        let [old, new, other] =
            ["old", "new", "other"].map(|name| CertDir::new(&root.path().join(name), FileOwner::private()));
        let settings = "clients = [{ name = 'web', write = ['/web/'] }]";
        let mut spec = parse(settings, None).expect("valid");
        spec.data_dir = root.path().display().to_string().try_into().expect("a path");
        let path = CaCopy::path(&spec);

        ensure_ca(&old, &spec, NOW).expect("a CA");
        for name in ["applications.json", TOKENS_FILE] {
            old.write_secret(name, b"{}").expect("written");
        }
        let copy = CaCopy::of(&old, settings).expect("readable");
        assert_eq!(copy.store(&path).expect("written"), None);
        assert_eq!(path.metadata().expect("it exists").mode() & 0o777, 0o600);
        assert_eq!(parse(&copy.clients, None).expect("valid").clients, spec.clients);

        ensure_ca(&new, &spec, NOW).expect("the copy");
        assert!(CaCopy::of(&new, settings).expect("readable") == copy);
        assert!(new.authority_path("applications.json").exists() && !new.authority_path(TOKENS_FILE).exists());

        // A lost key returns too.
        std::fs::remove_file(new.authority_path(KEY_FILE)).expect("removed");
        ensure_ca(&new, &spec, NOW).expect("the copy");
        assert!(CaCopy::of(&new, settings).expect("readable") == copy);

        // So it does in place of a damaged one, and of that of another CA, which is kept.
        let foreign = CertDir::new(&root.path().join("foreign"), FileOwner::private());
        super::super::renewal::init(&foreign, "other", NOW).expect("a CA");
        let foreign_key = std::fs::read(foreign.authority_path(KEY_FILE)).expect("readable");
        for key in [&foreign_key[..40], &foreign_key] {
            new.write_secret(KEY_FILE, key).expect("written");
            ensure_ca(&new, &spec, NOW).expect("the copy");
            assert!(CaCopy::of(&new, settings).expect("readable") == copy);
            let mut files = std::fs::read_dir(new.authority_path("")).expect("listed");
            assert!(files.any(|file| std::fs::read(file.expect("listed").path()).expect("readable") == key));
        }

        // A key that was put back gives way to a later CA, but not to an earlier one.
        for (created, is_replaced) in [(NOW - 86_400, true), (NOW + 86_400, false)] {
            let dir = CertDir::new(&root.path().join(created.to_string()), FileOwner::private());
            super::super::renewal::init(&dir, "other", created).expect("a CA");
            std::fs::remove_file(dir.bundle_path()).expect("removed");
            ensure_ca(&dir, &spec, NOW).expect("a CA");
            assert_eq!(CaCopy::of(&dir, settings).expect("readable") == copy, is_replaced);
        }

        // The copy of another CA is never overwritten.
        let kept = CaCopy::of(&foreign, settings).expect("readable").store(&path);
        let kept = kept.expect("written").expect("moved aside");
        assert!(read_file(&kept, &kept).expect("readable") == Some(copy));

        // A damaged copy is not an absent one.
        std::fs::write(&path, "{").expect("written");
        let error = ensure_ca(&other, &spec, NOW).expect_err("damaged");
        assert!(
            error.to_string().contains("is damaged") && !other.has_authority(),
            "{error}"
        );
    }
}
