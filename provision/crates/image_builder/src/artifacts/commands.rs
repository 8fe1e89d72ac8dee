//! The commands `sign`, `verify` and `diff`.

use std::path::Path;

use provision_base::progress::Step;
use serde_json::json;

use provision_base::builder::{DiffArguments, SignArguments, VerifyArguments};
use provision_base::output::Output;

use crate::artifacts::content::SystemContent;
use crate::artifacts::diff::SystemDiff;
use crate::artifacts::provenance::{ImageArtifacts, VerifiedImage};
use crate::support::error::ImageError;
use crate::support::lock::DirLock;

pub(crate) fn sign(arguments: &SignArguments, output: &Output) -> Result<(), ImageError> {
    let signature = ImageArtifacts::from_path(&arguments.image_file)?.sign(&arguments.key)?;
    output.line(&signature.display().to_string());
    output.result(json!({ "signature": signature }));
    Ok(())
}

pub(crate) fn verify(arguments: &VerifyArguments, output: &Output) -> Result<(), ImageError> {
    let evidence = ImageArtifacts::from_path(&arguments.image_file)?;
    let VerifiedImage { files, signer } = evidence.verify(arguments.signers.as_deref())?;
    for name in &files {
        output.line(&format!("ok    {name}"));
    }
    match &signer {
        Some(signer) => output.line(&format!("signed by {signer}")),
        None => output.line("the signature was not checked"),
    }
    output.result(json!({ "files": files, "signer": signer }));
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
    output.result(json!(difference));
    if difference.is_empty() {
        return Ok(());
    }
    Err(ImageError::Different {
        first: arguments.first.display().to_string(),
        second: arguments.second.display().to_string(),
    })
}
