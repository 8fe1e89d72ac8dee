//! The directory of certificates: permissions, and replacing a certificate and its key together.

use std::ffi::OsStr;
use std::io::ErrorKind::NotFound;
use std::io::Read;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::unistd::{Group, Uid};

use super::CertificateError;
use super::authority::PrivateKey;
use super::{CertificateAuthority, LeafCertificate, PkiError, TrustedCas, verify_key_pair};
use crate::command::{CommandError, Hint};
use crate::config::{LeafRole, Tls};
use crate::desired::DirKind;
use crate::host::files::lock;
use crate::host::{Ownership, file_error, remove_if_present, replace_file, sync_parent};
use crate::{clock, paths};

/// Size limit of a file in the directory; a bundle of two CAs or a certificate chain has a few KiB.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// How long a command waits for another command to release a lock.
const LOCK_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// The owner of the certificate files. They belong to root, and the files that the server must read have the service's
/// group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FileOwner {
    /// The group's ID; absent if the current user owns the files (in tests, and in directories for other hosts).
    group: Option<u32>,
    /// Whether only the owner gets access.
    is_private: bool,
}

/// The certificate directory, which is configured as `tls.dir`.
#[derive(Clone, Debug)]
pub(crate) struct CertDir {
    path: PathBuf,
    owner: FileOwner,
}

impl FileOwner {
    /// The owner for this host's own certificate directory, which uses the service's group.
    pub(crate) fn for_host() -> FileOwner {
        if !Uid::effective().is_root() {
            return FileOwner::current_user();
        }
        let group = Group::from_name(paths::SERVICE_ACCOUNT).ok().flatten();
        FileOwner {
            group: group.map(|group| group.gid.as_raw()),
            is_private: false,
        }
    }

    /// An owner that leaves the files with the current user.
    pub(crate) fn current_user() -> FileOwner {
        FileOwner {
            group: None,
            is_private: false,
        }
    }

    /// Like [`FileOwner::current_user`], but without access for the user's group, which others may share.
    pub(crate) fn private() -> FileOwner {
        FileOwner {
            group: None,
            is_private: true,
        }
    }

    fn mode(self, mode: u32) -> u32 {
        if self.is_private { mode & 0o700 } else { mode }
    }

    fn ownership(self, mode: u32) -> Ownership {
        Ownership {
            ids: self.group.map(|group| (0, group)),
            mode: self.mode(mode),
        }
    }
}

impl CertDir {
    pub(crate) fn new(path: &Path, owner: FileOwner) -> CertDir {
        CertDir {
            path: path.to_owned(),
            owner,
        }
    }

    /// This host's own certificate directory.
    pub(crate) fn for_host(tls: &Tls) -> CertDir {
        CertDir::new(tls.dir.as_path(), FileOwner::for_host())
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn bundle_path(&self) -> PathBuf {
        self.path.join("ca.crt")
    }

    pub(crate) fn certificate_path(&self, role: LeafRole) -> PathBuf {
        self.path.join(format!("{role}.crt"))
    }

    pub(crate) fn key_path(&self, role: LeafRole) -> PathBuf {
        self.path.join(format!("{role}.key"))
    }

    /// The path of a CA file. Only root can read such files.
    pub(crate) fn authority_path(&self, name: &str) -> PathBuf {
        self.path.join("authority").join(name)
    }

    /// Creates the directory, and the CA's subdirectory if `with_authority` is set.
    pub(crate) fn create(&self, with_authority: bool) -> Result<(), PkiError> {
        let mut dirs = vec![(self.path.clone(), self.owner.mode(0o750))];
        if with_authority {
            dirs.push((self.path.join("authority"), 0o700));
        }
        for (path, mode) in dirs {
            if path.is_dir() {
                continue;
            }
            std::fs::create_dir_all(&path).map_err(file_error("create", path.display()))?;
            std::fs::set_permissions(&path, PermissionsExt::from_mode(mode))
                .map_err(file_error("set the mode of", path.display()))?;
            if let Some(group) = self.owner.group.filter(|_| mode == 0o750) {
                std::os::unix::fs::chown(&path, Some(0), Some(group))
                    .map_err(file_error("set the owner of", path.display()))?;
            }
        }
        Ok(())
    }

    /// The paths whose group or mode keeps the service out, as for files that were created before its account existed.
    pub(super) fn inaccessible(&self) -> Vec<PathBuf> {
        if !Uid::effective().is_root() {
            return Vec::new();
        }
        let lacks_access = |path: &PathBuf| {
            let Ok(metadata) = std::fs::symlink_metadata(path) else {
                return false;
            };
            let has = |bits: u32| metadata.mode() & bits == bits;
            let needed = if metadata.is_dir() { 0o5 } else { 0o4 };
            let is_public = has(needed) && (*path == self.path || *path == self.bundle_path());
            !is_public && (Some(metadata.gid()) != self.owner.group || !has(needed << 3))
        };
        let pairs = LeafRole::ALL.map(|role| [self.certificate_path(role), self.key_path(role)]);
        // A directory that other programs use too keeps its access.
        let is_own = self.path.starts_with(paths::CONFIG_DIR)
            || DirKind::Certificates
                .content(&self.path)
                .is_ok_and(|content| !content.is_shared());
        let paths = (is_own.then(|| self.path.clone()).into_iter())
            .chain([self.bundle_path()])
            .chain(pairs.into_iter().flatten());
        paths
            .filter(lacks_access)
            .chain(self.inaccessible_to_signer())
            .collect()
    }

    /// The signer runs as root, but without the capability to ignore owners and modes.
    fn inaccessible_to_signer(&self) -> Vec<PathBuf> {
        let dir = self.path.join("authority");
        let files = std::fs::read_dir(&dir).into_iter().flatten().flatten();
        let lacks_access = |path: &PathBuf| {
            std::fs::symlink_metadata(path).is_ok_and(|metadata| {
                let needed = if metadata.is_dir() { 0o700 } else { 0o400 };
                metadata.uid() != 0 || metadata.mode() & needed != needed
            })
        };
        let paths = [dir].into_iter().chain(files.map(|entry| entry.path()));
        paths.filter(lacks_access).collect()
    }

    /// Gives the service's group access to the files that the service must read.
    pub(super) fn fix_access(&self) -> Result<(), PkiError> {
        let Some(group) = self.owner.group else {
            return Ok(());
        };
        for path in self.inaccessible() {
            let is_secret = path.starts_with(self.path.join("authority"));
            std::os::unix::fs::lchown(&path, Some(0), Some(if is_secret { 0 } else { group }))
                .map_err(file_error("set the owner of", path.display()))?;

            let mode = match path.extension().and_then(OsStr::to_str) {
                _ if path.is_symlink() => continue,
                _ if is_secret && path.is_dir() => 0o700,
                _ if is_secret => 0o600,
                _ if path == self.path => 0o750,
                Some("key") => 0o640,
                _ => 0o644,
            };
            std::fs::set_permissions(&path, PermissionsExt::from_mode(mode))
                .map_err(file_error("set the mode of", path.display()))?;
        }
        Ok(())
    }

    /// The trusted CAs; `None` if there are none yet.
    pub(crate) fn trust(&self) -> Result<Option<TrustedCas>, PkiError> {
        read_parsed(self.bundle_path(), TrustedCas::read)
    }

    /// The CAs that verify a certificate of `role`.
    pub(super) fn trust_for(&self, tls: &Tls, role: LeafRole) -> Result<Option<TrustedCas>, PkiError> {
        read_parsed(self.path.join(tls.authorities_name(role)), TrustedCas::read)
    }

    /// The first of the trusted CA certificates, for display.
    pub(crate) fn bundle(&self) -> Result<Option<LeafCertificate>, PkiError> {
        read_parsed(self.bundle_path(), LeafCertificate::read)
    }

    /// Replaces the trusted CAs.
    pub(crate) fn write_bundle(&self, pem: &str) -> Result<(), PkiError> {
        let ownership = self.owner.ownership(0o644);
        replace_file(&self.bundle_path(), pem.as_bytes(), ownership)?;
        Ok(())
    }

    /// Writes a file that has no secret.
    pub(super) fn write_record(&self, name: &str, content: &[u8]) -> Result<(), PkiError> {
        Ok(replace_file(
            &self.path.join(name),
            content,
            self.owner.ownership(0o644),
        )?)
    }

    /// Whether this host has the CA.
    pub(crate) fn has_authority(&self) -> bool {
        self.authority_path("ca.key").exists()
    }

    /// Whether this host has the CA, and can sign with it. A member replaces a damaged key with that of another.
    pub(crate) fn has_usable_authority(&self) -> bool {
        self.authority().is_ok()
    }

    /// As after the wrong copy was put back. Files that cannot be read have their own findings.
    pub(super) fn has_key_of_other_ca(&self) -> bool {
        match (self.authority(), self.trust()) {
            (Ok(authority), Ok(Some(trusted))) => !trusted.fingerprints().contains(&authority.fingerprint()),
            _ => false,
        }
    }

    /// The CA that issues certificates now.
    ///
    /// # Errors
    /// When the CA is not on this host, or is damaged.
    pub(crate) fn authority(&self) -> Result<CertificateAuthority, PkiError> {
        self.authority_named("ca")
    }

    /// Reads the CA called `name`. The name is `ca`, or during a rotation also `next` or `old`.
    pub(crate) fn authority_named(&self, name: &str) -> Result<CertificateAuthority, PkiError> {
        let path = self.authority_path(&format!("{name}.key"));
        let Some(key) = read(&path)? else {
            return Err(PkiError::NoAuthority(path));
        };
        let certificate = read(&self.authority_path(&format!("{name}.crt")))?;
        CertificateAuthority::read(certificate.as_deref(), &key).map_err(|why| PkiError::file(path, why))
    }

    /// Writes the files of a CA, readable by root only. The key file alone is enough to read the CA back.
    pub(crate) fn write_authority(&self, name: &str, authority: &CertificateAuthority) -> Result<(), PkiError> {
        self.create(true)?;
        self.write_secret(&format!("{name}.key"), authority.key_pem().as_bytes())?;
        self.write_secret(&format!("{name}.crt"), authority.pem().as_bytes())
    }

    /// Whether both files of the CA `name` contain `authority`.
    pub(super) fn is_authority(&self, name: &str, authority: &CertificateAuthority) -> bool {
        let is = |end: &str, text: &str| {
            let path = self.authority_path(&format!("{name}{end}"));
            read(&path).is_ok_and(|existing| existing.as_deref() == Some(text))
        };
        is(".key", &authority.key_pem()) && is(".crt", authority.pem())
    }

    /// Writes a file next to the CA, readable by root only.
    pub(crate) fn write_secret(&self, name: &str, content: &[u8]) -> Result<(), PkiError> {
        let ownership = Ownership {
            ids: self.owner.group.map(|_| (0, 0)),
            mode: 0o600,
        };
        replace_file(&self.authority_path(name), content, ownership)?;
        Ok(())
    }

    /// The certificate of a role; `None` if there is none.
    pub(crate) fn leaf(&self, role: LeafRole) -> Result<Option<LeafCertificate>, PkiError> {
        read_parsed(self.certificate_path(role), LeafCertificate::read)
    }

    /// Whether a role's key matches its certificate.
    pub(crate) fn pair_matches(&self, role: LeafRole) -> bool {
        let paths = [self.certificate_path(role), self.key_path(role)];
        let [Ok(Some(certificate)), Ok(Some(key))] = paths.map(|path| read(&path)) else {
            return false;
        };
        verify_key_pair(&certificate, &key).is_ok()
    }

    /// The key of a role; `None` if the key is missing or unusable.
    pub(super) fn key(&self, role: LeafRole) -> Option<PrivateKey> {
        PrivateKey::read(read(&self.key_path(role)).ok()??)
    }

    /// Stores the key of a role that has no certificate yet.
    pub(super) fn write_key(&self, role: LeafRole, pem: &str) -> Result<(), PkiError> {
        let ownership = self.owner.ownership(0o640);
        Ok(replace_file(&self.key_path(role), pem.as_bytes(), ownership)?)
    }

    /// Replaces a certificate and its key: writes both to temporary files, reads them back, verifies them, and
    /// renames them.
    ///
    /// If the key stays the same, only the certificate is replaced, so a client that reads both files always gets a
    /// matching pair. If the key changes, the old certificate is removed before the new key is installed.
    ///
    /// # Errors
    /// When the pair is invalid or a file cannot be written. The old pair then stays unchanged.
    pub(crate) fn write_pair(
        &self,
        role: LeafRole,
        certificate: &str,
        key: &str,
        validate: impl Fn(&LeafCertificate) -> Result<(), CertificateError>,
    ) -> Result<(), PkiError> {
        let [cert_path, key_path] = [self.certificate_path(role), self.key_path(role)];
        let (cert_temp, key_temp) = (temp_path(&cert_path), temp_path(&key_path));
        let key_unchanged = read(&key_path).is_ok_and(|existing| existing.as_deref() == Some(key));
        replace_file(&cert_temp, certificate.as_bytes(), self.owner.ownership(0o644))?;
        if !key_unchanged {
            // Keys are readable by the service's group, because the server and the maintenance commands run with that
            // group.
            replace_file(&key_temp, key.as_bytes(), self.owner.ownership(0o640))?;
        }
        let written = read(&cert_temp)?.unwrap_or_default();
        let written_key = read(if key_unchanged { &key_path } else { &key_temp })?;
        let validated = verify_key_pair(&written, &written_key.unwrap_or_default())
            .and_then(|()| LeafCertificate::read(&written))
            .and_then(|leaf| validate(&leaf));
        if let Err(why) = validated {
            for path in [&cert_temp, &key_temp] {
                // A failed cleanup is ignored in favour of the verification error. The next write overwrites any
                // leftover file.
                let _ = std::fs::remove_file(path);
            }
            return Err(PkiError::file(cert_temp, why));
        }
        if key_unchanged {
            self.rename_into_place(role, &cert_path)
        } else {
            self.change_key(role)
        }
    }

    /// Installs a new key and its certificate. If the installation is interrupted, [`CertDir::recover_pair`] completes
    /// it.
    fn change_key(&self, role: LeafRole) -> Result<(), PkiError> {
        let [cert_path, key_path] = [self.certificate_path(role), self.key_path(role)];
        remove_if_present(&cert_path)?;
        self.rename_into_place(role, &key_path)?;
        self.rename_into_place(role, &cert_path)
    }

    /// Renames the temporary file for `path` to `path`.
    fn rename_into_place(&self, role: LeafRole, path: &Path) -> Result<(), PkiError> {
        match std::fs::rename(temp_path(path), path) {
            // A starting server has already renamed the file; see `recover_pair`.
            Err(error) if error.kind() == NotFound && self.pair_matches(role) => {}
            renamed => renamed.map_err(file_error("write", path.display()))?,
        }
        Ok(sync_parent(path)?)
    }

    /// Completes an interrupted replacement. The interruption came after the old certificate was removed or, in an
    /// earlier version, between installing a new key and installing its certificate.
    ///
    /// # Errors
    /// When a file cannot be renamed.
    pub(crate) fn recover_pair(&self, role: LeafRole) -> Result<bool, PkiError> {
        let [cert_path, key_path] = [self.certificate_path(role), self.key_path(role)];
        let Some(certificate) = read(&temp_path(&cert_path))? else {
            return Ok(false);
        };
        if self.pair_matches(role) {
            return Ok(false);
        }
        let key_matches = |path: &Path| {
            let key = read(path).ok().flatten();
            key.is_some_and(|key| verify_key_pair(&certificate, &key).is_ok())
        };
        if key_matches(&key_path) {
            self.rename_into_place(role, &cert_path)?;
        } else if key_matches(&temp_path(&key_path)) {
            self.change_key(role)?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }
}

/// The temporary file for the new content of `path`.
fn temp_path(path: &Path) -> PathBuf {
    let end = path.extension().unwrap_or_default().to_string_lossy();
    path.with_extension(format!("{end}.new"))
}

/// Reads and parses a file; `None` if it does not exist.
fn read_parsed<T, E: std::fmt::Display>(
    path: PathBuf,
    parse: impl FnOnce(&str) -> Result<T, E>,
) -> Result<Option<T>, PkiError> {
    let parsed = read(&path)?.as_deref().map(parse).transpose();
    parsed.map_err(|why| PkiError::file(path, why))
}

/// The text of a file; `None` if it does not exist.
pub(crate) fn read(path: &Path) -> Result<Option<String>, PkiError> {
    let file = match std::fs::File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == NotFound => return Ok(None),
        Err(error) => return Err(file_error("read", path.display())(error).into()),
    };
    let mut text = String::new();
    file.take(FILE_BYTES_MAX)
        .read_to_string(&mut text)
        .map_err(file_error("read", path.display()))?;
    Ok(Some(text))
}

/// Waits for the lock on a record of the signing host.
pub(super) fn lock_file(path: &Path) -> Result<lock::FileLock, PkiError> {
    let mut lock_error = None;
    let held = clock::wait_for(LOCK_TIMEOUT, || match lock::try_lock(path) {
        Ok(held) => held.map(Some),
        Err(error) => {
            lock_error = Some(error);
            Some(None)
        }
    });
    match (held.flatten(), lock_error) {
        (Some(held), _) => Ok(held),
        (None, Some(error)) => Err(error.into()),
        (None, None) => Err(PkiError::Refused(
            CommandError::failed(format!("another command has locked {}", path.display()))
                .hint(Hint::text("wait until it has finished")),
        )),
    }
}
