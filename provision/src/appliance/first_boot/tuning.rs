//! Fits a new host to its machine: the kernel settings of `check --fix`, the default quota, and the applications.

use std::path::Path;

use super::{default_clients, earlier_store};
use crate::checks::preflight::{FixMode, run_fixes};
use crate::command::{CommandError, Failure};
use crate::config::{ByteSize, Cluster};
use crate::desired::sizing::fitting_quota;
use crate::host::{Host, HostError, RealHost, attach_data_disk, remove_if_present};
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{Configuration, WhenMissing, configuration, lock_host};
use crate::output::Output;
use crate::setup::first_boot_state::write;
use crate::{checks, paths};

/// The file with the quota, in [`paths::IMAGE_LAYERS`]. Its name sorts first, so that every other file overrides it.
const QUOTA_FILE: &str = "00-machine.toml";

/// Whether the host is set up already, perhaps by an operator after a failed first boot. In an image, the server's unit
/// is disabled.
fn is_set_up() -> Result<bool, HostError> {
    Ok(RealHost::open(None)?.unit(paths::SERVER_UNIT)?.enabled)
}

/// Removes the applications that an earlier attempt has added. They may contradict settings that were changed since.
pub(super) fn take_back_clients(global: &GlobalArguments) -> Result<(), CommandError> {
    if default_clients::were_added() {
        let _lock = lock_host(global)?;
        if !is_set_up()? {
            default_clients::forget()?;
        }
    }
    Ok(())
}

/// Tunes the host, unless it is set up already.
pub(super) fn tune(global: &GlobalArguments, output: &Output) -> Result<(), CommandError> {
    let _lock = lock_host(global)?;
    if is_set_up()? {
        return Ok(());
    }
    // The machine or the configuration may have changed since an earlier attempt.
    forget_quota()?;
    let configuration = configuration(global, WhenMissing::Refuse)?;
    let spec = &configuration.spec;
    attach_data_disk(spec)?;
    default_clients::add(&configuration)?;

    let measured = checks::measure_machine(spec);
    let fixes = checks::fixes(spec, &measured, &checks::evaluate(spec, &measured));
    if !fixes.is_empty()
        && !measured.is_container()
        && let Err(error) = run_fixes(&fixes, FixMode::Apply, output)
    {
        // The server also works without the fixes, and `provision check` reports them.
        output.progress(&format!(
            "The kernel settings were not changed: {}",
            error.with_advice()
        ));
    }
    if is_quota_open(&configuration) {
        let quota = fitting_quota(measured.machine.memory, measured.space.as_ref().ok(), spec);
        write(&quota_path(), &quota_layer(quota), 0o644)?;
        output.progress(&format!(
            "The quota for this machine is {quota}; to change it, set storage.quota in {}",
            paths::CONFIG_FILE
        ));
    }

    // Last, so that an operator who continues with `provision bootstrap` finds the host tuned.
    earlier_store::refuse_change_of_access(spec)
}

/// Returns to the default quota.
pub(super) fn forget_quota() -> Result<(), HostError> {
    remove_if_present(Path::new(&quota_path())).map(drop)
}

/// Whether this host may choose its quota. A member of a cluster may not: the smallest quota stops writes on all
/// members.
fn is_quota_open(configuration: &Configuration) -> bool {
    configuration.spec.cluster == Cluster::Single && !configuration.origins.contains_key("storage.quota")
}

fn quota_path() -> String {
    format!("{}/{QUOTA_FILE}", paths::IMAGE_LAYERS)
}

fn quota_layer(quota: ByteSize) -> String {
    format!(
        "# Written once, at the first boot, to fit this machine's memory and disk.\n\
         # To change the quota, set it in {}, then run: systemctl reload holdfast\n\
         [storage]\n\
         quota = \"{quota}\"\n",
        paths::CONFIG_FILE
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invocation::arguments::ConfigVersion;

    /// The configuration of a host with these files.
    fn configuration_of(files: &[(&str, &str)]) -> Configuration {
        let root = tempfile::tempdir().expect("temporary directory");
        for (path, text) in files {
            write(&format!("{}{path}", root.path().display()), text, 0o644).expect("file");
        }
        let global = GlobalArguments {
            root: Some(root.path().to_owned()),
            ..GlobalArguments::for_this_host(ConfigVersion::Edited)
        };
        configuration(&global, WhenMissing::Defaults).expect("configuration")
    }

    #[test]
    fn configured_quota_overrides_that_of_the_machine() {
        let (path, layer) = (quota_path(), quota_layer(ByteSize::from_mib(768)));
        let quota = |files: &[(&str, &str)]| configuration_of(files).spec.quota.to_string();
        assert_eq!(quota(&[(&path, &layer)]), "768MiB");
        let in_image = format!("{}/10-site.toml", paths::IMAGE_LAYERS);
        for own in [&in_image, paths::CONFIG_FILE, paths::USER_DATA_LAYER] {
            let own = (own, "[storage]\nquota = \"2GiB\"\n");
            assert!(!is_quota_open(&configuration_of(&[own])));
            assert_eq!(quota(&[(&path, &layer), own]), "2GiB");
        }
    }

    #[test]
    fn only_a_single_member_chooses_its_quota() {
        let is_open = |text| is_quota_open(&configuration_of(&[(paths::CONFIG_FILE, text)]));
        assert!(is_open(""));
        assert!(!is_open(
            "[node]\nname = \"n1\"\n[listen]\nclient = [\"http://10.0.0.1:2379\"]\npeer = [\"http://10.0.0.1:2380\"]\n\
             [cluster]\nmode = \"static\"\nmembers = [{ name = \"n1\", peer = \"http://10.0.0.1:2380\" }]\n"
        ));
    }
}
