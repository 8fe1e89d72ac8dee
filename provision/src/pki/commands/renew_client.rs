//! `provision pki renew-client`: renews an application's certificate on its host, which needs no configuration.

use std::path::{Path, PathBuf};

use askama::Template;
use clap::Args;
use serde_json::json;

use super::common::PHASE;
use crate::command::CommandError;
use crate::config::is_application_name;
use crate::exit_code::Exit;
use crate::host::records::state::Sha256Hex;
use crate::host::systemd;
use crate::host::{Ownership, file_error, replace_file};
use crate::output::{Output, StepStatus};
use crate::pki::results::ClientRenewal;
use crate::pki::{ApplicationDir, PkiError};
use crate::{clock, paths};

#[derive(Debug, Args)]
pub(crate) struct RenewClientArguments {
    /// A copy of the directory that provision wrote for the client
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Also install a timer that runs this command every hour
    #[arg(long)]
    install: bool,
    /// Renew even if the certificate is not due
    #[arg(long)]
    now: bool,
    /// Reload or restart this unit after a renewal, if it runs
    #[arg(long, value_name = "UNIT")]
    reload: Option<String>,
}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-client-renew.service")]
struct ServiceUnit<'a> {
    program: &'a str,
    dir: &'a str,
    reload: Option<&'a str>,
}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-client-renew.timer")]
struct TimerUnit;

pub(super) fn run(arguments: &RenewClientArguments, output: &Output) -> Result<Exit, CommandError> {
    let mut dir = ApplicationDir::open(&arguments.dir)?;
    let now = clock::unix_seconds();
    if let Some(unit) = arguments.reload.as_ref().filter(|_| arguments.install) {
        // A mistyped name must not wait for the first renewal to show.
        systemctl(&["cat", "--", unit])?;
    }

    let renews = arguments.now || dir.is_due(&dir.leaf()?, now) || dir.update(false, now)?;
    // A later run repeats a reload that has failed or was interrupted.
    let pending = dir.path().join("reload-pending");
    if renews && arguments.reload.is_some() {
        replace_file(&pending, b"", Ownership::current_user(0o600))?;
    }
    if renews {
        dir.update(true, now)?;
    }
    let leaf = dir.leaf()?;
    let text = format!(
        "the certificate of {} is valid until {}",
        leaf.common_name,
        timespec::format_utc(leaf.not_after.cast_unsigned())
    );
    output.log(
        if renews { StepStatus::Changed } else { StepStatus::Ok },
        PHASE,
        &text,
        json!({}),
    );
    if let Some(unit) = arguments.reload.as_ref().filter(|_| pending.exists()) {
        systemctl(&["try-reload-or-restart", "--", unit])?;
        std::fs::remove_file(&pending).map_err(file_error("remove", pending.display()))?;
    }
    if arguments.install {
        let timer = install_timer(&dir, arguments.reload.as_deref())?;
        output.log(StepStatus::Changed, PHASE, &format!("{timer} renews it"), json!({}));
    }
    output.result(ClientRenewal {
        renewed: renews,
        not_after: leaf.not_after,
    });
    Ok(Exit::Done)
}

/// Returns the timer's name.
fn install_timer(dir: &ApplicationDir, reload: Option<&str>) -> Result<String, CommandError> {
    let name = &dir.settings.name;
    if !is_application_name(name) {
        return Err(CommandError::usage(format!("{name:?} is not the name of a client")));
    }
    let program = std::env::current_exe().map_err(file_error("find", "this program"))?;
    let service = ServiceUnit {
        program: &program.to_string_lossy(),
        dir: &dir.path().to_string_lossy(),
        reload,
    };
    // One host may have several copies for the same client.
    let path = std::fs::canonicalize(dir.path()).map_err(file_error("find", dir.path().display()))?;
    let hash = Sha256Hex::of(path.as_os_str().as_encoded_bytes());
    // With an @, it would be the instance of a template.
    let name = name.replace('@', "_");
    let unit = |kind: &str| format!("holdfast-client-renew-{name}-{}.{kind}", &hash.as_str()[..6]);
    for (kind, text) in [("service", service.render()), ("timer", TimerUnit.render())] {
        let text =
            text.map_err(|_| CommandError::usage("a path has characters that a unit cannot contain".to_owned()))?;
        replace_file(
            &Path::new(paths::UNIT_DIR).join(unit(kind)),
            format!("{text}\n").as_bytes(),
            Ownership::current_user(0o644),
        )?;
    }
    systemctl(&["daemon-reload"])?;
    // One run proves that the unit works.
    systemctl(&["start", &unit("service")])?;
    systemctl(&["enable", "--now", &unit("timer")])?;
    Ok(unit("timer"))
}

fn systemctl(arguments: &[&str]) -> Result<(), PkiError> {
    systemd::control()
        .args(arguments)
        .run()
        .map(drop)
        .map_err(|error| PkiError::Host(error.into()))
}
