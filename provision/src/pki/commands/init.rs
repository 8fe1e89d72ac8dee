//! `provision pki init`: creates the cluster's CA and this host's certificates.

use super::common::{is_first_boot_pending, show_issued};
use crate::clock;
use crate::command::{CommandError, guard};
use crate::config::Spec;
use crate::exit_code::Exit;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::lock_host;
use crate::output::Output;
use crate::pki::results::InitializedCa;
use crate::pki::{self, CaCopy, CertDir, ReadRecordedCa};

pub(super) fn run(
    global: &GlobalArguments,
    spec: &Spec,
    read_recorded: ReadRecordedCa,
    output: &Output,
) -> Result<Exit, CommandError> {
    let _lock = lock_host(global)?;
    guard::refuse_any(pki::replacement_of_ca(spec, read_recorded).as_slice())?;
    let cert_dir = CertDir::for_host(&spec.tls);
    let is_new_ca = !cert_dir.has_authority() && CaCopy::to_take(&cert_dir, spec)?.is_none();
    let now = clock::unix_seconds();
    pki::ensure_ca(&cert_dir, spec, now)?;
    let made = pki::issue_missing(&cert_dir, spec, &pki::host_name(), now)?;
    let authority = cert_dir.authority()?;
    CaCopy::update_or_warn(spec, output);
    show_issued(&made, output);
    output.result(InitializedCa {
        founded: is_new_ca,
        made: made.len(),
        fingerprint: authority.fingerprint(),
        dir: cert_dir.path().to_owned(),
    });
    let key = cert_dir.authority_path("ca.key");
    output.line(&if is_new_ca {
        format!(
            "The CA key is {}; anyone who can read it can join the cluster. Keep an encrypted copy with the backups.",
            key.display()
        )
    } else {
        format!("The CA already exists: {}", key.display())
    });
    output.line(if is_first_boot_pending() {
        "This host continues by itself. For other hosts: provision token create"
    } else {
        "Next: provision bootstrap, and for other hosts: provision token create"
    });
    Ok(Exit::Done)
}
