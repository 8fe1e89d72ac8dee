//! `provision backup create --cluster`: makes one backup of a cluster, and fetches it on request.

use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use crate::backup::commands::create::{CreateArguments, SavedBackup};
use crate::backup::hash_file;
use crate::cluster_file::ClusterFile;
use crate::command::{CommandError, Hint};
use crate::deploy::context::{Context, Options};
use crate::deploy::requests::CreateBackup;
use crate::deploy::results::ClusterBackup;
use crate::exit_code::Exit;
use crate::host::{file_error, remove_if_present, sync_parent};
use crate::output::{Output, StepStatus};
use crate::remote::Remote;

const PHASE: &str = "backup";

pub(crate) fn run(path: &Path, arguments: &CreateArguments, output: &Output) -> Result<Exit, CommandError> {
    let file = ClusterFile::read(path)?;
    if let Some(out) = arguments.out.as_ref().filter(|out| out.exists()) {
        return Err(CommandError::usage(format!("--out {}: the file exists", out.display())));
    }
    let (mut problems, mut hints) = (Vec::new(), Vec::new());
    let bar = output.bar(PHASE);
    let context = Context::new(file, Options::reading(), output)?;
    for host in &context.remotes {
        bar.message(&format!("making a backup on {}", host.entry.name));
        let created = create(host, arguments);
        bar.clear();
        let saved = match created {
            Ok(saved) => saved,
            Err(error) => {
                problems.push(error.cause().to_string());
                hints.extend_from_slice(error.hints());
                continue;
            }
        };
        for problem in &problems {
            context.warn(PHASE, problem);
        }
        let name = host.entry.name.as_str();
        context.show(
            StepStatus::Changed,
            name,
            PHASE,
            &format!("saved {}", saved.backup.describe()),
        );
        if let Some(out) = &arguments.out {
            bar.message(&format!("fetching the backup from {name}"));
            fetch(host, &saved, out)?;
            bar.clear();
            context.show(
                StepStatus::Changed,
                name,
                PHASE,
                &format!("fetched {}, and compared its hash", out.display()),
            );
        }
        output.result(ClusterBackup {
            host: name.to_owned(),
            backup: saved.backup,
            file: arguments.out.clone(),
        });
        return Ok(Exit::Done);
    }
    let exit = context
        .require_own_release()
        .err()
        .map_or(Exit::Failed, |refusal| refusal.exit());
    Err(CommandError::of_hosts(exit, problems.join("\n")).with_hints(hints))
}

fn create(host: &Remote, arguments: &CreateArguments) -> Result<SavedBackup, CommandError> {
    host.probe(&[])?;
    let saved = host.send(&CreateBackup {
        endpoint: None,
        is_local: arguments.local,
    })?;
    if saved.backup.lacks_quorum() {
        return Err(host.error(
            Exit::Unhealthy,
            &format!(
                "its member has no quorum, so {} may be out of date",
                saved.path.display()
            ),
        ));
    }
    Ok(saved)
}

/// The file gets its name only when it is complete and verified.
fn fetch(host: &Remote, saved: &SavedBackup, out: &Path) -> Result<(), CommandError> {
    let part = out.with_added_extension("part");
    remove_if_present(&part)?;
    let download = || {
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&part)?;
        host.download(&saved.path.join("snapshot.db").to_string_lossy(), &mut file)?;
        file.sync_all()?;
        hash_file(&part)
    };
    if download().map_err(file_error("fetch", part.display()))? != saved.backup.sha256 {
        return Err(host
            .error(Exit::VerificationFailed, "the snapshot was damaged on the way")
            .hint(Hint::text("run the command again")));
    }
    std::fs::rename(&part, out).map_err(file_error("rename to", out.display()))?;
    Ok(sync_parent(out)?)
}
