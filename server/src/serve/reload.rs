//! Puts new settings in force on SIGHUP, and reports the result. Nothing here needs a quorum.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::json;
use tokio::sync::oneshot;
use tonic::Status;

use super::signals::Signals;
use crate::config::{ConfigSource, Notice, PrefixBudget, ReloadableSettings};
use crate::handle::local_member::LocalMember;
use crate::handle::status::run_blocking;
use crate::sys::clock;
use crate::telemetry::logging::LogFilter;
use crate::threads::inputs::ApplyInput;
use crate::threads::requests::SubmitError;

/// The file in systemd's runtime directory from which `provision` learns the result of a reload.
const REPORT_FILE: &str = "settings.json";

/// The only writer of [`LocalMember::settings`].
pub(super) struct Reloader {
    source: Arc<ConfigSource>,
    log_filter: LogFilter,
    attempts: u64,
    /// The text of the environment file as of the start or the last successful reload.
    environment_text: Option<String>,
}

impl Reloader {
    pub(super) fn new(source: ConfigSource, log_filter: LogFilter) -> Reloader {
        Reloader {
            environment_text: source.environment_text().map(str::to_owned),
            source: Arc::new(source),
            log_filter,
            attempts: 0,
        }
    }

    /// Reports the settings of the start. As in Prometheus, the start counts as a successful reload.
    pub(super) fn report_start(&self, member: &LocalMember) {
        record_success(member);
        self.report(None);
    }

    /// Handles one SIGHUP at a time, until the future is dropped.
    pub(super) async fn run(&mut self, member: &LocalMember, signals: &Signals) {
        loop {
            signals.hangup().await;
            let result = self.reload(member).await;
            let error = result.as_ref().err().map(Status::message);
            if let Some(error) = error {
                member.metrics.config.last_reload_successful.set(0);
                tracing::error!(error, "cannot reload the settings; nothing has changed");
            }
            self.attempts += 1;
            self.report(error);
        }
    }

    async fn reload(&mut self, member: &LocalMember) -> Result<(), Status> {
        // 1. Read and validate the file.
        let source = self.source.clone();
        let reloaded = run_blocking(move || source.reload())
            .await?
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let Some(reloaded) = reloaded else {
            // Hooks also send SIGHUP after renewing a certificate or rotating a log.
            tracing::info!("received SIGHUP; there is nothing to reload");
            return Ok(());
        };
        let old = member.settings.borrow().clone();
        let new = reloaded.settings;

        // 2. Replace the budgets. This is the last step that can fail.
        if new.prefix_budgets != old.prefix_budgets {
            replace_budgets(member, &new.prefix_budgets).await?;
        }

        // 3. Publish the other values to requests, background tasks and metrics.
        member.space.set_quota(new.quota, new.guarded_quota());
        member.settings.send_replace(new.clone());
        record_success(member);
        if reloaded.environment_text.is_some() {
            self.environment_text = reloaded.environment_text;
        }

        // 4. Log at the more verbose of the two levels, so that the log explains why it becomes quiet.
        self.log_filter.set_level(old.log_level.min(new.log_level));
        reloaded.notes.iter().for_each(Notice::log);
        log_settings(&new);
        self.log_filter.set_level(new.log_level);
        Ok(())
    }

    fn report(&self, error: Option<&str>) {
        let (Some(environment), Some(dir)) = (&self.environment_text, runtime_directory()) else {
            return;
        };
        let report = json!({
            "pid": std::process::id(),
            "attempts": self.attempts,
            "error": error,
            "reloadable": self.source.reloadable_variables(),
            "environment": environment,
        });
        let path = dir.join(REPORT_FILE);
        if let Err(error) = replace_file(&path, &format!("{report}\n")) {
            tracing::error!(%error, path = %path.display(), "cannot report the settings in force");
        }
    }
}

/// Measuring a new prefix reads the whole store, which must not stall writes. So `apply_thread` counts the changes after
/// some view, while another thread measures that view.
async fn replace_budgets(member: &LocalMember, budgets: &[PrefixBudget]) -> Result<(), Status> {
    loop {
        let (reply, view) = oneshot::channel();
        member.send_to_apply(ApplyInput::PrepareBudgets(budgets.to_vec(), reply))?;
        let view = view.await.map_err(|_| SubmitError::Stopped)?;

        let added = member.space.budgets().missing(budgets);
        let added = run_blocking(move || added.measure(&view).map(|()| added))
            .await?
            .map_err(|error| member.handle_read_error(error))?;

        let (reply, is_enforced) = oneshot::channel();
        member.send_to_apply(ApplyInput::EnforceBudgets(added, reply))?;
        if is_enforced.await.map_err(|_| SubmitError::Stopped)? {
            return Ok(());
        }
    }
}

fn record_success(member: &LocalMember) {
    let (metrics, settings) = (member.metrics(), member.settings.borrow());
    metrics.server.quota_backend_bytes.set(signed_quota(&settings));
    metrics.config.record_reload(&settings, clock::since_unix_epoch());
}

fn signed_quota(settings: &ReloadableSettings) -> i64 {
    settings
        .quota
        .map_or(-1, |quota| i64::try_from(quota).unwrap_or(i64::MAX))
}

fn log_settings(settings: &ReloadableSettings) {
    let budgets: Vec<String> = settings
        .prefix_budgets
        .iter()
        .map(|budget| format!("{}={}", budget.prefix, budget.bytes))
        .collect();
    let mut flags = json!({ "quota-backend-bytes": signed_quota(settings), "prefix-budgets": budgets });
    for (name, value) in settings.labels() {
        flags[name.replace('_', "-")] = value.into();
    }
    tracing::info!(settings = flags.to_string().as_bytes(), "reloaded the settings");
}

/// The first of the unit's runtime directories, which systemd separates with colons.
fn runtime_directory() -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os("RUNTIME_DIRECTORY")?).find(|dir| dir.is_absolute())
}

/// Replaces a file atomically. It is private, because variables can hold passwords. It needs no sync, because it
/// describes only this process.
fn replace_file(path: &Path, text: &str) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)?
        .write_all(text.as_bytes())?;
    fs::rename(temporary, path)
}
