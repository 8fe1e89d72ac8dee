//! The files that accompany an image and make it verifiable: its manifest and SBOM, checksums of every file, and a
//! signature over the checksums.
//!
//! ```text
//! NAME.qcow2             the image; if requested, also NAME.raw, NAME.vmdk and NAME.vhdx
//! NAME.manifest.json     what it is and which programs and packages are in it
//! NAME.cdx.json          the manifest and the Rust crates as a CycloneDX SBOM
//! NAME.SHA256SUMS        checksums of the files above, in sha256sum format
//! NAME.SHA256SUMS.sig    signature over the digests, by a key of whoever released the image
//! ```

use std::fs;
use std::path::{Path, PathBuf};

use crate::artifacts::manifest::ImageFormat;
use crate::artifacts::signature;
use crate::support::digest;
use crate::support::error::{ImageError, file_error};
use crate::support::remove::remove;
use provision_base::hint::Hint;
use provision_base::shell_command;
use schemars::JsonSchema;
use serde::Serialize;

/// The files of one image in a directory.
#[derive(Debug, Clone)]
pub(crate) struct ImageArtifacts {
    dir: PathBuf,
    name: String,
}

/// The result of a successful verification.
#[derive(Debug, PartialEq, Serialize, JsonSchema)]
pub(crate) struct VerifiedImage {
    /// The files whose checksums were verified.
    pub(crate) files: Vec<String>,
    /// The signer; null if no signature was required.
    pub(crate) signer: Option<String>,
}

impl ImageArtifacts {
    pub(crate) fn new(dir: &Path, name: &str) -> Self {
        Self {
            dir: dir.to_owned(),
            name: name.to_owned(),
        }
    }

    /// Derives the artifacts from the path of any one of them.
    pub(crate) fn from_path(given: &Path) -> Result<Self, ImageError> {
        let file_name = given.file_name().unwrap_or_default().to_string_lossy();
        let endings = [
            ".qcow2",
            ".raw",
            ".vmdk",
            ".vhdx",
            ".manifest.json",
            ".cdx.json",
            ".SHA256SUMS",
            ".SHA256SUMS.sig",
        ];
        let name = endings
            .iter()
            .find_map(|ending| file_name.strip_suffix(ending))
            .ok_or_else(|| {
                let message =
                    "is not an image file: its name must end with one of .qcow2, .raw, .vmdk, .vhdx, .SHA256SUMS";
                ImageError::invalid(given, message)
            })?;
        Ok(Self::new(given.parent().unwrap_or(Path::new("")), name))
    }

    pub(crate) fn image(&self, format: ImageFormat) -> PathBuf {
        self.with_suffix(format.name())
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// The digest of the inputs from which `provision image build` made the image.
    pub(crate) fn stamp(&self) -> PathBuf {
        self.with_suffix("stamp")
    }

    pub(crate) fn manifest(&self) -> PathBuf {
        self.with_suffix("manifest.json")
    }

    pub(crate) fn sbom(&self) -> PathBuf {
        self.with_suffix("cdx.json")
    }

    pub(crate) fn sums(&self) -> PathBuf {
        self.with_suffix("SHA256SUMS")
    }

    pub(crate) fn signature(&self) -> PathBuf {
        self.with_suffix("SHA256SUMS.sig")
    }

    /// Whether all metadata files of a build exist.
    pub(crate) fn is_complete(&self) -> bool {
        [self.manifest(), self.sbom(), self.sums()]
            .iter()
            .all(|path| path.is_file())
    }

    /// Lets `build` write a new set of files in another directory. Only a complete set replaces this one.
    pub(crate) fn replace_with(&self, build: impl FnOnce(&Self) -> Result<(), ImageError>) -> Result<(), ImageError> {
        let staged = Self::new(&self.dir.join(format!(".{}.new", self.name)), &self.name);
        remove(&staged.dir)?;
        fs::create_dir_all(&staged.dir).map_err(file_error("create", &staged.dir))?;
        let replaced = build(&staged).and_then(|()| self.take_files(&staged));
        replaced.and(remove(&staged.dir))
    }

    fn take_files(&self, staged: &Self) -> Result<(), ImageError> {
        for new in staged.files().iter().filter(|new| new.exists()) {
            let synced = fs::File::open(new).and_then(|file| file.sync_all());
            synced.map_err(file_error("sync", new))?;
        }
        remove(&self.stamp())?;
        // Renaming does not disturb a guest that still runs from the old file.
        for (new, old) in staged.files().iter().zip(self.files()) {
            if new.exists() {
                fs::rename(new, &old).map_err(file_error("replace", &old))?;
            } else {
                remove(&old)?;
            }
        }
        Ok(())
    }

    fn files(&self) -> Vec<PathBuf> {
        let images = ImageFormat::ALL.map(|format| self.image(format));
        let metadata = [self.manifest(), self.sbom(), self.sums(), self.signature()];
        images.into_iter().chain(metadata).collect()
    }

    /// Writes the checksums of the images and metadata files, and removes any stale signature.
    pub(crate) fn write_sums(&self, images: &[(PathBuf, String)]) -> Result<(), ImageError> {
        let mut lines = String::new();
        for (path, sha256) in images {
            lines.push_str(&sum_line(path, sha256));
        }
        for path in [self.manifest(), self.sbom()] {
            lines.push_str(&sum_line(&path, &digest::of_file(&path)?));
        }
        remove(&self.signature())?;
        let sums = self.sums();
        let temporary = sums.with_added_extension("new");
        fs::write(&temporary, lines).map_err(file_error("write", &temporary))?;
        fs::rename(&temporary, &sums).map_err(file_error("rename", &temporary))
    }

    /// Signs the checksum file.
    pub(crate) fn sign(&self, key: &Path) -> Result<PathBuf, ImageError> {
        self.find_sums()?;
        signature::sign(&self.sums(), key)
    }

    /// Verifies every file against its checksum. If `signers` is given, first verifies the signature of the checksum
    /// file.
    pub(crate) fn verify(&self, signers: Option<&Path>) -> Result<VerifiedImage, ImageError> {
        let path = self.find_sums()?;
        let signer = match signers {
            Some(signers) => Some(signature::verify(&path, &self.signature(), signers)?),
            None => None,
        };
        let text = fs::read_to_string(&path).map_err(file_error("read", &path))?;
        let mut files = Vec::new();
        for line in text.lines() {
            let (sha256, name) = parse_sum_line(line)
                .ok_or_else(|| self.untrusted(format!("{} has the line {line:?}", path.display())))?;
            let found = digest::of_file(&self.dir.join(name))?;
            if found != sha256 {
                return Err(self.untrusted(format!("{name} is not the file that was released")));
            }
            files.push(name.to_owned());
        }
        let own = |format: ImageFormat| format!("{}.{}", self.name, format.name());
        if !ImageFormat::ALL.iter().any(|format| files.contains(&own(*format))) {
            return Err(self.untrusted(format!("{} names no image", path.display())));
        }
        // Reject an image file that exists but has no listed checksum, because that file would appear to have been
        // verified.
        for format in ImageFormat::ALL {
            if self.image(format).exists() && !files.contains(&own(format)) {
                let message = format!("{} does not name {}", path.display(), own(format));
                return Err(self.untrusted(message));
            }
        }
        Ok(VerifiedImage { files, signer })
    }

    fn with_suffix(&self, ending: &str) -> PathBuf {
        self.dir.join(format!("{}.{ending}", self.name))
    }

    fn find_sums(&self) -> Result<PathBuf, ImageError> {
        let path = self.sums();
        if path.is_file() {
            return Ok(path);
        }
        let remedy = Hint::run(
            "it comes with a released image, and is written by",
            shell_command!["provision", "image", "build"],
        );
        Err(ImageError::missing("list of digests", &path, remedy))
    }

    fn untrusted(&self, reason: String) -> ImageError {
        ImageError::Untrusted {
            image: self.name.clone(),
            reason,
        }
    }
}

/// A line in the format of sha256sum.
pub(crate) fn sum_line(path: &Path, sha256: &str) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    format!("{sha256}  {name}\n")
}

/// Parses a line into checksum and file name; `None` unless the file is in the same directory.
fn parse_sum_line(line: &str) -> Option<(&str, &str)> {
    let (sha256, name) = line.split_once("  ")?;
    let is_digest = sha256.len() == 64 && sha256.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_name = !name.is_empty() && !name.contains('/') && name != "." && name != "..";
    (is_digest && is_name).then_some((sha256, name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vm::guest::SshKey;
    use provision_base::subprocess::Subprocess;

    struct SignedFixture {
        dir: tempfile::TempDir,
        artifacts: ImageArtifacts,
        key: PathBuf,
        signers: PathBuf,
    }

    /// A signed dummy image.
    fn released() -> SignedFixture {
        let dir = tempfile::tempdir().expect("a directory can be made");
        let artifacts = ImageArtifacts::new(dir.path(), "holdfast-x");
        let image = artifacts.image(ImageFormat::Qcow2);
        for path in [&image, &artifacts.manifest(), &artifacts.sbom()] {
            fs::write(path, path.display().to_string()).expect("it can be written");
        }
        let sum = digest::of_file(&image).expect("it can be read");
        artifacts.write_sums(&[(image, sum)]).expect("it can be written");
        let key = SshKey::load_or_generate(dir.path()).expect("ssh-keygen runs");
        artifacts.sign(&key.private).expect("it can be signed");
        let signers = dir.path().join("signers");
        let line = format!("release@example.org {}\n", key.public_line);
        fs::write(&signers, line).expect("it can be written");
        SignedFixture {
            dir,
            artifacts,
            key: key.private,
            signers,
        }
    }

    impl SignedFixture {
        #[track_caller]
        fn check_rejected(&self, signers: Option<&Path>, reason: &str) {
            let error = self.artifacts.verify(signers).expect_err(reason);
            assert!(error.to_string().contains(reason), "{error}");
        }
    }

    #[test]
    #[ignore = "needs ssh-keygen"]
    fn signed_image_verifies_with_standard_tools_too() {
        prerequisites::require!("ssh-keygen");
        let released = released();
        let verified = released.artifacts.verify(Some(&released.signers));
        let expected = VerifiedImage {
            files: [".qcow2", ".manifest.json", ".cdx.json"]
                .map(|ending| format!("holdfast-x{ending}"))
                .to_vec(),
            signer: Some("release@example.org".to_owned()),
        };
        assert_eq!(verified.expect("it is as it was released"), expected);

        let script = "cd \"$1\" && sha256sum --check --strict holdfast-x.SHA256SUMS && \
            ssh-keygen -Y verify -n holdfast-image -f signers -I release@example.org \
            -s holdfast-x.SHA256SUMS.sig < holdfast-x.SHA256SUMS";
        Subprocess::new("sh")
            .args(["-c", script, "sh"])
            .arg(released.dir.path())
            .run()
            .expect("the documented commands work");
    }

    #[test]
    #[ignore = "needs ssh-keygen"]
    fn any_modified_byte_is_detected() {
        prerequisites::require!("ssh-keygen");
        for format in ["qcow2", "manifest.json", "cdx.json"] {
            let released = released();
            let path = released.artifacts.with_suffix(format);
            let mut bytes = fs::read(&path).expect("it is there");
            bytes[0] ^= 1;
            fs::write(&path, bytes).expect("it can be written");
            let reason = format!("{format} is not the file that was released");
            released.check_rejected(Some(&released.signers), &reason);
        }
        let released = released();
        let sums = released.artifacts.sums();
        let text = fs::read_to_string(&sums).expect("it is there");
        fs::write(&sums, text.replace("  ", " *")).expect("it can be written");
        released.check_rejected(Some(&released.signers), "signature");
        // Even if no signature is required, a malformed line is an error.
        released.check_rejected(None, "has the line");
    }

    #[test]
    #[ignore = "needs ssh-keygen"]
    fn signature_needs_known_signer_and_namespace() {
        prerequisites::require!("ssh-keygen");
        let released = released();
        let other = tempfile::tempdir().expect("a directory can be made");
        let stranger = SshKey::load_or_generate(other.path()).expect("ssh-keygen runs");
        let line = format!("stranger@example.org {}\n", stranger.public_line);
        let signers = other.path().join("signers");
        fs::write(&signers, line).expect("it can be written");
        released.check_rejected(Some(&signers), "signature");

        // Sign with the right key, but in the wrong namespace.
        let sums = released.artifacts.sums();
        fs::remove_file(released.artifacts.signature()).expect("it is there");
        Subprocess::new("ssh-keygen")
            .args(["-q", "-Y", "sign", "-n", "file", "-f"])
            .arg(&released.key)
            .arg(&sums)
            .run()
            .expect("ssh-keygen runs");
        released.check_rejected(Some(&released.signers), "signature");

        fs::remove_file(released.artifacts.signature()).expect("it is there");
        released.check_rejected(Some(&released.signers), "is not signed");
    }

    #[test]
    #[ignore = "needs ssh-keygen"]
    fn image_without_a_checksum_is_rejected() {
        prerequisites::require!("ssh-keygen");
        let released = released();
        fs::write(released.artifacts.image(ImageFormat::Raw), "x").expect("it can be written");
        released.check_rejected(Some(&released.signers), "does not name holdfast-x.raw");

        let sums = released.artifacts.sums();
        fs::write(&sums, "").expect("it can be written");
        released.check_rejected(None, "names no image");
    }

    #[test]
    #[ignore = "needs ssh-keygen"]
    fn rewriting_checksums_removes_the_signature() {
        prerequisites::require!("ssh-keygen");
        let released = released();
        let image = released.artifacts.image(ImageFormat::Qcow2);
        released
            .artifacts
            .write_sums(&[(image, "0".repeat(64))])
            .expect("it can be written");
        assert!(!released.artifacts.signature().exists());
    }

    #[test]
    fn checksum_lines_reject_path_traversal() {
        let digest = "0".repeat(64);
        for name in ["../x", "/etc/passwd", "", ".", ".."] {
            assert_eq!(parse_sum_line(&format!("{digest}  {name}")), None, "{name}");
        }
        assert_eq!(parse_sum_line(&format!("{digest} x")), None);
        assert_eq!(parse_sum_line("00  x"), None);
        let line = format!("{digest}  x y");
        assert_eq!(parse_sum_line(&line), Some((digest.as_str(), "x y")));
    }

    #[test]
    fn artifact_paths_derive_from_image_or_checksum_path() {
        for name in ["a-1.2.qcow2", "a-1.2.raw", "a-1.2.SHA256SUMS.sig"] {
            let found = ImageArtifacts::from_path(&Path::new("images").join(name)).expect("it is one");
            assert_eq!(found.sums(), Path::new("images/a-1.2.SHA256SUMS"));
        }
        assert!(ImageArtifacts::from_path(Path::new("images/a.iso")).is_err());
    }
}
