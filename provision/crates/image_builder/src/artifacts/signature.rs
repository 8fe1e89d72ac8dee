//! Signs and verifies checksum files with OpenSSH. OpenSSH is used because every Debian system has it, keys can be held
//! by an agent or hardware token, and an allowed-signers file defines who is trusted and until when.

use std::fs;
use std::path::{Path, PathBuf};

use provision_base::hint::Hint;
use provision_base::shell_command;
use provision_base::subprocess::Subprocess;

use crate::support::error::{ImageError, file_error};

/// The SSH signature namespace; signatures made for another purpose are rejected.
const NAMESPACE: &str = "holdfast-image";

/// Signs a file, and writes the signature next to it.
pub(crate) fn sign(path: &Path, key: &Path) -> Result<PathBuf, ImageError> {
    if !key.is_file() {
        let remedy = Hint::run(
            "name the .pub of a key in your agent, or make one with",
            shell_command!["ssh-keygen", "-t", "ed25519", "-f", "FILE"],
        );
        return Err(ImageError::missing("key", key, remedy));
    }
    let mut signature = path.as_os_str().to_owned();
    signature.push(".sig");
    let signature = PathBuf::from(signature);
    // Remove any old signature, because ssh-keygen would prompt before overwriting it.
    let _ = fs::remove_file(&signature);
    Subprocess::new("ssh-keygen")
        .args(["-q", "-Y", "sign", "-n", NAMESPACE, "-f"])
        .arg(key)
        .arg(path)
        .run()?;
    Ok(signature)
}

/// Verifies a signature against an allowed-signers file (see ssh-keygen(1)) and returns the signer. An unknown signer
/// is an error.
pub(crate) fn verify(path: &Path, signature: &Path, signers: &Path) -> Result<String, ImageError> {
    let untrusted = |reason: String| ImageError::Untrusted {
        image: path.display().to_string(),
        reason,
    };
    if !signers.is_file() {
        let remedy = Hint::text("create it with one line per signer: `NAME ssh-ed25519 AAAA…`");
        return Err(ImageError::missing("file of allowed signers", signers, remedy));
    }
    if !signature.is_file() {
        let reason = format!("it is not signed: {} is missing", signature.display());
        return Err(untrusted(reason));
    }
    let keygen = |verb: &str| {
        let tool = Subprocess::new("ssh-keygen").args(["-Y", verb, "-n", NAMESPACE, "-f"]);
        tool.arg(signers).arg("-s").arg(signature)
    };
    let known = keygen("find-principals").run_unchecked()?;
    let signer = known.text();
    let signer = signer.split(['\n', ',']).next().unwrap_or_default();
    if !known.status.success() || signer.is_empty() {
        let reason = format!("its signature matches no signer in {}", signers.display());
        return Err(untrusted(reason));
    }
    let content = fs::read(path).map_err(file_error("read", path))?;
    let checked = keygen("verify").args(["-I", signer]).input(content).run_unchecked()?;
    if !checked.status.success() {
        let reason = format!("its signature is invalid:\n{}", checked.tail());
        return Err(untrusted(reason));
    }
    Ok(signer.to_owned())
}
