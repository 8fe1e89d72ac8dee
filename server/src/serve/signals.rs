//! The signals that the server handles.

use tokio::signal::unix::{Signal, SignalKind, signal};

use super::ServeError;

/// Ignores SIGHUP. Hooks send this signal after renewing a certificate or rotating a log, and systemd would treat
/// termination by SIGHUP as a clean exit. No signal is needed to reload certificates, because they are reloaded
/// automatically.
pub(super) fn ignore_sighup() -> Result<(), ServeError> {
    let hangups = signal(SignalKind::hangup());
    let mut hangups = hangups.map_err(ServeError::system("wait for SIGHUP"))?;
    tokio::spawn(async move {
        while hangups.recv().await.is_some() {
            tracing::info!("received SIGHUP; there is nothing to reload");
        }
    });
    Ok(())
}

/// The signals that stop a member gracefully.
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    pub(super) fn install() -> Result<Signals, ServeError> {
        let take =
            |kind, name: &str| signal(kind).map_err(ServeError::system(format!("wait for {name}")));
        Ok(Signals {
            terminate: take(SignalKind::terminate(), "SIGTERM")?,
            interrupt: take(SignalKind::interrupt(), "SIGINT")?,
        })
    }

    /// Waits for a signal; returns its name.
    pub(super) async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}
