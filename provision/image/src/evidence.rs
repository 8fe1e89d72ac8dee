//! The files that accompany an image and make it verifiable: its manifest and SBOM, checksums of every file, and a
//! signature over the checksums.
//!
//! ```text
//! NAME.qcow2 NAME.raw    the image; raw where it was asked for
//! NAME.manifest.json     what it is and which programs and packages are in it
//! NAME.cdx.json          the same and the crates as a CycloneDX SBOM, for scanners
//! NAME.SHA256SUMS        digests of all of these, for sha256sum too
//! NAME.SHA256SUMS.sig    signature over the digests, by a key of whoever released the image
//! ```

use std::fs;
use std::path::{Path, PathBuf};

use super::digest;
use super::fault::{ImageError, file};
use super::manifest::Format;
use super::remove::remove;
use super::signature;

/// The files of one image in a directory.
#[derive(Debug, Clone)]
pub(super) struct Evidence {
    folder: PathBuf,
    name: String,
}

/// The result of a successful verification.
#[derive(Debug, PartialEq)]
pub(super) struct Verified {
    /// The files whose checksums were verified.
    pub(super) files: Vec<String>,
    /// The signer, if a signature was required.
    pub(super) signer: Option<String>,
}

impl Evidence {
    pub(super) fn of(folder: &Path, name: &str) -> Self {
        Self {
            folder: folder.to_owned(),
            name: name.to_owned(),
        }
    }

    /// Derives the artifacts from the path of any one of them.
    pub(super) fn beside(given: &Path) -> Result<Self, ImageError> {
        let file_name = given.file_name().unwrap_or_default().to_string_lossy();
        let endings = [
            ".qcow2",
            ".raw",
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
                    "is no file of an image: its name ends with none of .qcow2, .raw, .SHA256SUMS";
                ImageError::description(given.display().to_string(), message)
            })?;
        Ok(Self::of(given.parent().unwrap_or(Path::new("")), name))
    }

    pub(super) fn image(&self, format: Format) -> PathBuf {
        self.named(format.name())
    }

    pub(super) fn manifest(&self) -> PathBuf {
        self.named("manifest.json")
    }

    pub(super) fn sbom(&self) -> PathBuf {
        self.named("cdx.json")
    }

    pub(super) fn sums(&self) -> PathBuf {
        self.named("SHA256SUMS")
    }

    pub(super) fn signature(&self) -> PathBuf {
        self.named("SHA256SUMS.sig")
    }

    /// Whether all metadata files of a build exist.
    pub(super) fn is_complete(&self) -> bool {
        [self.manifest(), self.sbom(), self.sums()]
            .iter()
            .all(|path| path.is_file())
    }

    /// Writes the checksums of the images and metadata files, and removes any stale signature.
    pub(super) fn write_sums(&self, images: &[(PathBuf, String)]) -> Result<(), ImageError> {
        let mut lines = String::new();
        for (path, sha256) in images {
            lines.push_str(&sum_line(path, sha256));
        }
        for path in [self.manifest(), self.sbom()] {
            lines.push_str(&sum_line(&path, &digest::of_file(&path)?));
        }
        remove(&self.signature())?;
        let sums = self.sums();
        let aside = sums.with_added_extension("new");
        fs::write(&aside, lines).map_err(file("write", &aside))?;
        fs::rename(&aside, &sums).map_err(file("rename", &aside))
    }

    /// Signs the checksum file.
    pub(super) fn sign(&self, key: &Path) -> Result<PathBuf, ImageError> {
        self.find_sums()?;
        signature::sign(&self.sums(), key)
    }

    /// Verifies every file against its checksum. If `signers` is given, first verifies the signature of the checksum
    /// file.
    pub(super) fn verify(&self, signers: Option<&Path>) -> Result<Verified, ImageError> {
        let path = self.find_sums()?;
        let signer = match signers {
            Some(signers) => Some(signature::verify(&path, &self.signature(), signers)?),
            None => None,
        };
        let text = fs::read_to_string(&path).map_err(file("read", &path))?;
        let mut files = Vec::new();
        for line in text.lines() {
            let (sha256, name) = sum_of(line).ok_or_else(|| {
                self.untrusted(format!("{} has the line {line:?}", path.display()))
            })?;
            let found = digest::of_file(&self.folder.join(name))?;
            if found != sha256 {
                return Err(self.untrusted(format!("{name} is not the file that was released")));
            }
            files.push(name.to_owned());
        }
        let own = |format: Format| format!("{}.{}", self.name, format.name());
        if ![Format::Qcow2, Format::Raw]
            .iter()
            .any(|format| files.contains(&own(*format)))
        {
            return Err(self.untrusted(format!("{} names no image", path.display())));
        }
        // An image file that is present but unlisted would appear to have been verified.
        for format in [Format::Qcow2, Format::Raw] {
            if self.image(format).exists() && !files.contains(&own(format)) {
                let message = format!("{} does not name {}", path.display(), own(format));
                return Err(self.untrusted(message));
            }
        }
        Ok(Verified { files, signer })
    }

    fn named(&self, ending: &str) -> PathBuf {
        self.folder.join(format!("{}.{ending}", self.name))
    }

    fn find_sums(&self) -> Result<PathBuf, ImageError> {
        let path = self.sums();
        if path.is_file() {
            return Ok(path);
        }
        Err(ImageError::Missing {
            what: "list of digests",
            path,
            remedy: "it is written by `provision image build`, and comes with a released image"
                .to_owned(),
        })
    }

    fn untrusted(&self, reason: String) -> ImageError {
        ImageError::Untrusted {
            image: self.name.clone(),
            reason,
        }
    }
}

/// A line in the format of sha256sum.
fn sum_line(path: &Path, sha256: &str) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    format!("{sha256}  {name}\n")
}

/// Parses a line into checksum and file name; `None` unless the file is in the same directory.
fn sum_of(line: &str) -> Option<(&str, &str)> {
    let (sha256, name) = line.split_once("  ")?;
    let is_digest = sha256.len() == 64 && sha256.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_name = !name.is_empty() && !name.contains('/') && name != "." && name != "..";
    (is_digest && is_name).then_some((sha256, name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guest::SshKey;
    use crate::tool::Tool;

    struct Released {
        folder: tempfile::TempDir,
        evidence: Evidence,
        key: PathBuf,
        signers: PathBuf,
    }

    /// A signed dummy image.
    fn released() -> Released {
        let folder = tempfile::tempdir().expect("a folder can be made");
        let evidence = Evidence::of(folder.path(), "holdfast-x");
        let image = evidence.image(Format::Qcow2);
        for path in [&image, &evidence.manifest(), &evidence.sbom()] {
            fs::write(path, path.display().to_string()).expect("it can be written");
        }
        let sum = digest::of_file(&image).expect("it can be read");
        evidence
            .write_sums(&[(image, sum)])
            .expect("it can be written");
        let key = SshKey::in_folder(folder.path()).expect("ssh-keygen runs");
        evidence.sign(&key.private).expect("it can be signed");
        let signers = folder.path().join("signers");
        let line = format!("release@example.org {}\n", key.public_line);
        fs::write(&signers, line).expect("it can be written");
        Released {
            folder,
            evidence,
            key: key.private,
            signers,
        }
    }

    fn reason(result: Result<Verified, ImageError>) -> String {
        result.expect_err("it must not be trusted").to_string()
    }

    #[test]
    fn a_released_image_is_verified_by_us_and_by_plain_tools() {
        let released = released();
        let verified = released.evidence.verify(Some(&released.signers));
        let expected = Verified {
            files: [".qcow2", ".manifest.json", ".cdx.json"]
                .map(|ending| format!("holdfast-x{ending}"))
                .to_vec(),
            signer: Some("release@example.org".to_owned()),
        };
        assert_eq!(verified.expect("it is as it was released"), expected);

        let script = "cd \"$1\" && sha256sum --check --strict holdfast-x.SHA256SUMS && \
            ssh-keygen -Y verify -n holdfast-image -f signers -I release@example.org \
            -s holdfast-x.SHA256SUMS.sig < holdfast-x.SHA256SUMS";
        Tool::new("sh")
            .args(["-c", script, "sh"])
            .arg(released.folder.path())
            .run()
            .expect("the page about images says so");
    }

    #[test]
    fn one_changed_byte_anywhere_is_found() {
        for format in ["qcow2", "manifest.json", "cdx.json"] {
            let released = released();
            let path = released.evidence.named(format);
            let mut bytes = fs::read(&path).expect("it is there");
            bytes[0] ^= 1;
            fs::write(&path, bytes).expect("it can be written");
            let text = reason(released.evidence.verify(Some(&released.signers)));
            assert!(text.contains("is not the file that was released"), "{text}");
            assert!(text.contains(format), "{text}");
        }
        let released = released();
        let sums = released.evidence.sums();
        let text = fs::read_to_string(&sums).expect("it is there");
        fs::write(&sums, text.replace("  ", " *")).expect("it can be written");
        let text = reason(released.evidence.verify(Some(&released.signers)));
        assert!(text.contains("signature"), "{text}");
        // Even if no signature is required, a malformed line is an error.
        let text = reason(released.evidence.verify(None));
        assert!(text.contains("has the line"), "{text}");
    }

    #[test]
    fn a_signature_counts_only_from_a_signer_that_is_known_and_for_an_image() {
        let released = released();
        let other = tempfile::tempdir().expect("a folder can be made");
        let stranger = SshKey::in_folder(other.path()).expect("ssh-keygen runs");
        let line = format!("stranger@example.org {}\n", stranger.public_line);
        let signers = other.path().join("signers");
        fs::write(&signers, line).expect("it can be written");
        let text = reason(released.evidence.verify(Some(&signers)));
        assert!(text.contains("signature"), "{text}");

        // The right key, but the wrong namespace.
        let sums = released.evidence.sums();
        fs::remove_file(released.evidence.signature()).expect("it is there");
        Tool::new("ssh-keygen")
            .args(["-q", "-Y", "sign", "-n", "file", "-f"])
            .arg(&released.key)
            .arg(&sums)
            .run()
            .expect("ssh-keygen runs");
        let text = reason(released.evidence.verify(Some(&released.signers)));
        assert!(text.contains("signature"), "{text}");

        fs::remove_file(released.evidence.signature()).expect("it is there");
        let text = reason(released.evidence.verify(Some(&released.signers)));
        assert!(text.contains("is not signed"), "{text}");
    }

    #[test]
    fn an_image_that_no_digest_covers_is_not_verified() {
        let released = released();
        fs::write(released.evidence.image(Format::Raw), "x").expect("it can be written");
        let text = reason(released.evidence.verify(Some(&released.signers)));
        assert!(text.contains("does not name holdfast-x.raw"), "{text}");

        let sums = released.evidence.sums();
        fs::write(&sums, "").expect("it can be written");
        let text = reason(released.evidence.verify(None));
        assert!(text.contains("names no image"), "{text}");
    }

    #[test]
    fn new_digests_take_the_old_signature_away() {
        let released = released();
        let image = released.evidence.image(Format::Qcow2);
        released
            .evidence
            .write_sums(&[(image, "0".repeat(64))])
            .expect("it can be written");
        assert!(!released.evidence.signature().exists());
    }

    #[test]
    fn a_line_leads_to_no_other_folder() {
        let digest = "0".repeat(64);
        for name in ["../x", "/etc/passwd", "", ".", ".."] {
            assert_eq!(sum_of(&format!("{digest}  {name}")), None, "{name}");
        }
        assert_eq!(sum_of(&format!("{digest} x")), None);
        assert_eq!(sum_of("00  x"), None);
        let line = format!("{digest}  x y");
        assert_eq!(sum_of(&line), Some((digest.as_str(), "x y")));
    }

    #[test]
    fn any_file_of_an_image_leads_to_the_others() {
        for name in ["a-1.2.qcow2", "a-1.2.raw", "a-1.2.SHA256SUMS.sig"] {
            let found = Evidence::beside(&Path::new("images").join(name)).expect("it is one");
            assert_eq!(found.sums(), Path::new("images/a-1.2.SHA256SUMS"));
        }
        assert!(Evidence::beside(Path::new("images/a.iso")).is_err());
    }
}
