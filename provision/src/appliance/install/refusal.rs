//! Keeps a host that is or was in use from becoming an image. It would lose its backups and SSH keys, and all hosts of
//! the image would share its data and its identity.

use std::fs;
use std::path::{Path, PathBuf};

use super::sysprep::list_dir;
use crate::command::{CommandError, Hint};
use crate::config::{Spec, TlsMode};
use crate::host::HostError;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{PreparedTarget, WhenMissing, applied_configuration, configuration};
use crate::paths;
use crate::pki::CertDir;
use crate::setup::observe::store;

/// Paths with a member's state, whatever the configuration says.
const FIXED_PATHS: [(&str, &str); 6] = [
    ("has data", paths::DATA_DIR),
    ("has data of etcd", "/var/lib/etcd"),
    ("has backups", paths::BACKUP_DIR),
    ("has a CA", "/etc/holdfast/pki/authority"),
    ("has completed its first boot", paths::FIRST_BOOT_DONE),
    ("has a member's seed", paths::SEED_FILE),
];

/// `image` is the host with the configuration that the image is to have.
pub(super) fn refuse_used_host(tree: &GlobalArguments, image: &PreparedTarget) -> Result<(), CommandError> {
    let Some(evidence) = evidence_of_use(tree, image)? else {
        return Ok(());
    };
    let cause = format!("this host cannot become an image, because it {evidence}; nothing was changed");
    Err(CommandError::refused(cause).hint(Hint::text("build the image in a new guest, and start no server there")))
}

fn evidence_of_use(tree: &GlobalArguments, image: &PreparedTarget) -> Result<Option<String>, CommandError> {
    // The present file may be missing or invalid: it is about to be replaced.
    let edited = configuration(tree, WhenMissing::Refuse).ok();
    let applied = applied_configuration(tree)?;
    let configurations = edited.iter().chain(&applied).chain([&image.configuration]);
    let configured = configurations.flat_map(|configuration| configured_paths(&configuration.spec));
    let fixed = FIXED_PATHS.map(|(meaning, path)| (meaning, PathBuf::from(path)));
    for (meaning, path) in configured.chain(fixed) {
        if has_files(&path)? {
            return Ok(Some(format!("{meaning} ({})", path.display())));
        }
    }

    // Its data may be on a disk that is not mounted.
    if store::has_existed(image) || image.record().is_some() {
        return Ok(Some("has been a member".to_owned()));
    }

    // A server that was started by hand can have its data anywhere.
    let processes = list_dir(Path::new("/proc"))?;
    let mut names = processes
        .iter()
        .filter_map(|dir| fs::read_to_string(dir.join("comm")).ok());
    let server = names.find(|name| matches!(name.trim(), "holdfast" | "etcd"));
    Ok(server.map(|name| format!("runs {}", name.trim())))
}

fn configured_paths(spec: &Spec) -> Vec<(&'static str, PathBuf)> {
    let certificates = CertDir::for_host(&spec.tls);
    let mut found = vec![
        ("has data", spec.data_dir.as_path().to_owned()),
        ("has backups", spec.backup.dir.as_path().to_owned()),
        ("has a CA", certificates.authority_path("")),
    ];
    found.extend(spec.wal_dir.iter().map(|dir| ("has data", dir.as_path().to_owned())));

    // In the other modes the operator supplies the keys, and may put them into an image on purpose.
    if spec.tls.mode == TlsMode::ClusterCa {
        let roles = spec.tls.roles().iter();
        found.extend(roles.map(|role| ("has a member's key", certificates.key_path(*role))));
    }
    found
}

/// Whether there is anything but empty directories, which packages and `mkfs` create.
fn has_files(path: &Path) -> Result<bool, HostError> {
    if !path.is_dir() {
        return Ok(path.symlink_metadata().is_ok());
    }
    for entry in list_dir(path)? {
        if entry.is_symlink() || has_files(&entry)? {
            return Ok(true);
        }
    }
    Ok(false)
}
