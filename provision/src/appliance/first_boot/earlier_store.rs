//! Stops a single host whose data disk has a store that the settings would close or open unasked.

use crate::backup::recorded_ca;
use crate::command::guard::Consent;
use crate::command::{CommandError, Hint, shell_command};
use crate::config::Spec;
use crate::pki::{CaCopy, LostCa};

/// Requires that the data disk is mounted.
pub(super) fn refuse_change_of_access(spec: &Spec) -> Result<(), CommandError> {
    if CaCopy::exists(spec) && !spec.tls.is_on() {
        let cause = "the store on the data disk has TLS, and these settings would open it. The server has not started";
        return Err(CommandError::refused(cause)
            .hint(Hint::text(
                "to serve its clients again, remove listen.accept_unauthenticated from the seed or the settings",
            ))
            .hint(Hint::text("for an open store, use a blank disk")));
    }

    // Releases up to 0.5.0 kept nothing on the disk that tells an open store from one with TLS.
    let Some(lost) = LostCa::find(spec, recorded_ca).filter(|lost| !lost.has_bundle) else {
        return Ok(());
    };
    let cause = "the data disk has a store but no CA, so starting it closed would lock out its clients. The server has not \
                 started";
    let close = shell_command!["provision", "bootstrap"].args(Consent::NewCa(lost.cluster).flag());
    Err(CommandError::refused(cause)
        .hint(Hint::run("to close it, and give the clients new files", close))
        .hint(Hint::text(
            "if it was open and is to stay so, set listen.accept_unauthenticated = true",
        ))
        .hint(Hint::text(format!(
            "if it had TLS and you have its CA, put {} back",
            lost.key
        ))))
}
