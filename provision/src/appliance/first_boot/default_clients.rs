//! Gives a single host whose settings name no applications the application `app`, or those that its data disk has served.
//!
//! The tables go to the end of the host's own `provision.toml`. There the operator can change them and add others, and a
//! host that grows into a cluster takes them along.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::command::CommandError;
use crate::config::{Cluster, HttpUrl, Spec, TlsMode};
use crate::host::{HostError, Ownership, file_error, remove_if_present, replace_file};
use crate::invocation::prepare::Configuration;
use crate::paths::CONFIG_FILE;
use crate::pki::CaCopy;
use crate::setup::first_boot_state::write;

const DEFAULT_APPLICATION: &str = "[[clients]]\nname = \"app\"\nwrite = [\"\"]\n";
const COMMENT: &str =
    "# Added by the first boot. Change these applications here, and add a table for each further one.";
/// Has the text that was added, so that a later attempt can take it back.
const RECORD: &str = "/var/lib/provision/added-clients.toml";

/// Requires that the data disk is mounted.
pub(super) fn add(configuration: &Configuration) -> Result<(), CommandError> {
    if configuration.origins.contains_key("clients") || !needs_applications(&configuration.spec) {
        return Ok(());
    }
    let tables = CaCopy::read(&configuration.spec)?.map_or_else(|| DEFAULT_APPLICATION.to_owned(), |copy| copy.clients);
    if tables.is_empty() {
        return Ok(());
    }

    let addition = format!("\n{COMMENT}\n{tables}");
    write(RECORD, &addition, 0o600)?;
    Ok(replace_settings(&format!("{}{addition}", configuration.text))?)
}

pub(super) fn were_added() -> bool {
    Path::new(RECORD).exists()
}

/// Takes back what an earlier attempt has added, unless the operator has changed it. The seed may have been corrected.
pub(super) fn forget() -> Result<(), HostError> {
    if let (Some(addition), Some(settings)) = (read(RECORD)?, read(CONFIG_FILE)?)
        && let Some(rest) = without(&settings, &addition)
    {
        replace_settings(&rest)?;
    }
    remove_if_present(Path::new(RECORD))
}

/// Whether other hosts can reach the store, and only with a user and a certificate that this host issues.
fn needs_applications(spec: &Spec) -> bool {
    let is_on_network = !spec.listen.client.iter().all(HttpUrl::is_loopback);
    spec.cluster == Cluster::Single && spec.tls.mode == TlsMode::ClusterCa && spec.requires_users() && is_on_network
}

/// `None` if `addition` was edited, or its last table has got further keys.
fn without(settings: &str, addition: &str) -> Option<String> {
    let (before, after) = settings.split_once(addition)?;
    let mut lines = after.lines().map(str::trim);
    let next = lines.find(|line| !line.is_empty() && !line.starts_with('#'));
    next.is_none_or(|line| line.starts_with('['))
        .then(|| format!("{before}{after}"))
}

fn read(path: &str) -> Result<Option<String>, HostError> {
    match std::fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => read.map(Some).map_err(file_error("read", path)),
    }
}

/// Keeps the file's group, by which the units read it.
fn replace_settings(text: &str) -> Result<(), HostError> {
    let ownership = std::fs::metadata(CONFIG_FILE).map_or(Ownership::current_user(0o640), |old| Ownership {
        ids: Some((old.uid(), old.gid())),
        mode: old.mode() & 0o777,
    });
    replace_file(Path::new(CONFIG_FILE), text.as_bytes(), ownership)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::parse;

    const IMAGE: &str = "listen.client = ['https://0.0.0.0:2379']";

    #[test]
    fn only_a_closed_single_host_with_its_own_ca_gets_the_application() {
        let needs = |text: &str| needs_applications(&parse(text, None).expect(text));
        assert!(needs(IMAGE) && !needs(""));
        for setting in [
            "listen.accept_unauthenticated = true",
            "tls.mode = 'files'",
            "tls.require_users = false",
            "tls.client_auth = false",
            "cluster.mode = 'unset'",
        ] {
            assert!(!needs(&format!("{IMAGE}\n{setting}")), "{setting}");
        }
    }

    #[test]
    fn addition_is_taken_back_unless_it_was_edited() {
        let (own, further) = ("[storage]\n", "\n# mine\n[[clients]]\nname = 'web'\nread = ['']\n");
        let both = format!("{own}{DEFAULT_APPLICATION}{further}");
        assert_eq!(parse(&both, None).expect("valid").clients.len(), 2);
        assert_eq!(without(&both, DEFAULT_APPLICATION), Some(format!("{own}{further}")));

        for edited in [both.replace("app", "shop"), both.replace("# mine", "validity = '2d'")] {
            assert_eq!(without(&edited, DEFAULT_APPLICATION), None);
        }
    }
}
