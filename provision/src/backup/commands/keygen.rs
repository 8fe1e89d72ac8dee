//! `provision backup keygen`: creates the key pair for encrypted backups.

use std::fs::OpenOptions;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use age::secrecy::ExposeSecret;
use clap::Args;
use schemars::JsonSchema;
use serde::Serialize;

use crate::command::{CommandError, Hint};
use crate::exit_code::Exit;
use crate::host::{file_error, ignore_in_git, remove_if_present, sync_parent};
use crate::output::Output;
use crate::pki::encryption::generate_identity;

#[derive(Debug, Args)]
pub(crate) struct KeygenArguments {
    /// The file for the private key; it must not exist
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
}

/// A new key pair for encrypted backups.
#[derive(Serialize, JsonSchema)]
pub(crate) struct BackupKey {
    /// The public key, for `backup.remote.encrypt_to`.
    recipient: String,
    /// The file with the private key.
    file: PathBuf,
}

pub(super) fn run(arguments: &KeygenArguments, output: &Output) -> Result<Exit, CommandError> {
    let path = &arguments.out;
    let mut file = match OpenOptions::new().write(true).create_new(true).mode(0o600).open(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            let text = format!(
                "{} already exists, and earlier backups may need its key",
                path.display()
            );
            return Err(CommandError::usage(text).hint(Hint::text("choose another name")));
        }
        file => file.map_err(file_error("create", path.display()))?,
    };
    if let Err(error) = ignore_in_git(path) {
        remove_if_present(path)?;
        return Err(
            CommandError::from(error).hint(Hint::text("git would not ignore the key; choose another directory"))
        );
    }

    let identity = generate_identity();
    let recipient = identity.to_public().to_string();
    // The format of age-keygen.
    writeln!(
        file,
        "# public key: {recipient}\n{}",
        identity.to_string().expose_secret()
    )
    .and_then(|()| file.sync_all())
    .map_err(file_error("write", path.display()))?;
    sync_parent(path)?;
    output.result(BackupKey {
        recipient: recipient.clone(),
        file: path.clone(),
    });
    output.line(&format!("Add to backup.remote: encrypt_to = [\"{recipient}\"]"));
    output.line(&format!(
        "Keep a copy of {} away from the hosts: without it, the backups cannot be read.",
        path.display()
    ));
    Ok(Exit::Done)
}
