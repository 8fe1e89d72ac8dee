//! The commands `sign`, `verify` and `diff`.

use std::path::{Path, PathBuf};

use provision_base::progress::Step;
use schemars::JsonSchema;
use serde::Serialize;

use provision_base::builder::{DiffArguments, SignArguments, VerifyArguments};
use provision_base::output::Output;

use crate::artifacts::content::SystemContent;
use crate::artifacts::diff::SystemDiff;
use crate::artifacts::provenance::ImageArtifacts;
use crate::support::error::ImageError;
use crate::support::lock::DirLock;

/// The checksums of an image were signed.
#[derive(Serialize, JsonSchema)]
pub(crate) struct SignedImage {
    /// The file with the signature.
    signature: PathBuf,
}

pub(crate) fn sign(arguments: &SignArguments, output: &Output) -> Result<(), ImageError> {
    let signature = ImageArtifacts::from_path(&arguments.image_file)?.sign(&arguments.key)?;
    output.line(&signature.display().to_string());
    output.result(SignedImage { signature });
    Ok(())
}

pub(crate) fn verify(arguments: &VerifyArguments, output: &Output) -> Result<(), ImageError> {
    let evidence = ImageArtifacts::from_path(&arguments.image_file)?;
    let verified = evidence.verify(arguments.signers.as_deref())?;
    for name in &verified.files {
        output.line(&format!("ok    {name}"));
    }
    match &verified.signer {
        Some(signer) => output.line(&format!("signed by {signer}")),
        None => output.line("the signature was not checked"),
    }
    output.result(verified);
    Ok(())
}

pub(crate) fn diff(arguments: &DiffArguments, output: &Output) -> Result<(), ImageError> {
    let _lock = DirLock::acquire(&arguments.work)?;
    let read = |system: &Path| {
        let step = Step::start("diff", format!("Reading {}", system.display()));
        let content = SystemContent::read(system, &arguments.work)?;
        step.done(format!("{} files", content.entries.len()));
        Ok::<_, ImageError>(content)
    };
    let (first, second) = (read(&arguments.first)?, read(&arguments.second)?);
    let difference = SystemDiff::between(&first, &second);
    for line in difference.lines() {
        output.line(&line);
    }
    output.result(&difference);
    if difference.is_empty() {
        return Ok(());
    }
    Err(ImageError::Different {
        first: arguments.first.display().to_string(),
        second: arguments.second.display().to_string(),
    })
}
