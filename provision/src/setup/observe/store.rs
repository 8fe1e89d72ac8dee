//! Decides whether a host may get a new, empty store. The server creates one only on request, and `bootstrap` makes no
//! request for a host that has lost its data, unless the operator consents.

use std::path::PathBuf;

use crate::command::{CommandError, ErrorKind, Hint, shell_command};
use crate::config::{Cluster, Stage, TlsMode};
use crate::host::{Entry, disk_steps, is_data_disk_unmounted};
use crate::invocation::prepare::PreparedTarget;
use crate::output::Output;
use crate::paths;
use crate::pki;
use crate::setup::founding;
use crate::survey::EarlierStore;

/// Whether the host has a database or a log. The server itself refuses to start with only one of them.
pub(crate) fn exists(prepared: &PreparedTarget) -> bool {
    let Parts { has_database, has_log } = parts(prepared);
    has_database || has_log
}

struct Parts {
    has_database: bool,
    has_log: bool,
}

fn parts(prepared: &PreparedTarget) -> Parts {
    let (spec, target) = (&prepared.configuration.spec, &prepared.facts.target);
    let member = target.path(spec.data_dir.as_str()).join("member");
    let wal = spec
        .wal_dir
        .as_ref()
        .map_or_else(|| member.join("wal"), |dir| target.path(dir.as_str()));

    let mut wal_entries = std::fs::read_dir(wal).into_iter().flatten().flatten();
    Parts {
        has_database: member.join("snap/db").exists(),
        has_log: wal_entries.any(|entry| entry.path().extension() == Some("wal".as_ref())),
    }
}

/// Whether the host has a store, or may have had one.
pub(crate) fn has_existed(prepared: &PreparedTarget) -> bool {
    // Earlier releases kept no record, and their server created a store at its first start with this setting.
    let could_create_one = || match prepared.facts.entries.get(paths::CLUSTER_FILE) {
        Some(Entry::File { content, .. }) => String::from_utf8_lossy(content).contains("CLUSTER_STATE=\"new\""),
        _ => false,
    };
    exists(prepared) || prepared.facts.state.has_had_store.unwrap_or_else(could_create_one) || has_earlier_ca(prepared)
}

/// Whether a single host has the CA of an earlier store, whose applications would take an empty store with that CA for
/// theirs. `deploy` decides this for its hosts.
fn has_earlier_ca(prepared: &PreparedTarget) -> bool {
    let (spec, facts) = (&prepared.configuration.spec, &prepared.facts);
    if !facts.is_live() || spec.cluster != Cluster::Single || prepared.configuration.is_from_deploy {
        return false;
    }

    spec.tls.mode == TlsMode::ClusterCa && pki::has_served_ca(spec)
}

/// The file that asks the server for a store.
pub(crate) fn request_path(prepared: &PreparedTarget) -> PathBuf {
    let data_dir = prepared.facts.target.path(&prepared.desired.data_dir);
    data_dir.join(paths::STORE_REQUEST_NAME)
}

/// The error of a host that has lost its store, with the ways to continue.
pub(crate) fn loss(prepared: &PreparedTarget) -> Option<CommandError> {
    let spec = &prepared.configuration.spec;
    let is_requested = request_path(prepared).exists();
    let may_be_on_disk = is_data_disk_unmounted(spec) && !disk_steps(spec).is_empty();
    // A drop-in may have given a serving member another directory.
    if is_requested || may_be_on_disk || prepared.facts.unit(paths::SERVER_UNIT).ready {
        return None;
    }
    let Parts { has_database, has_log } = parts(prepared);
    let present = match (has_database, has_log) {
        (true, true) => return None,
        (true, false) => format!("{} has no log", spec.wal_path()),
        (false, true) => format!("{} has no database", spec.data_dir),
        (false, false) => format!("{} is empty", spec.data_dir),
    };

    // Any other host of a cluster asks the other members whether it has served before.
    let membership = prepared
        .record()
        .filter(|record| record.stage == Stage::Member && !record.is_single);
    let past = match membership.map(|record| record.member_id.zip(record.cluster_id)) {
        Some(Some((member, cluster))) => format!("was member {member} of cluster {cluster}"),
        Some(None) => "was a member of a cluster".to_owned(),
        None if prepared.facts.state.has_had_store != Some(true) && has_earlier_ca(prepared) => {
            "has the CA of an earlier store".to_owned()
        }
        None if spec.cluster == Cluster::Single && has_existed(prepared) => "has had a store".to_owned(),
        None => return None,
    };

    let has_others = spec.cluster.listed().len() > 1 || membership.is_some_and(|record| record.members.len() > 1);
    let recreate = shell_command!["provision", "bootstrap", "--recreate", spec.token];
    let on_purpose = if has_others {
        "to start the whole cluster empty on purpose, on every host"
    } else {
        "to start empty on purpose"
    };
    Some(
        CommandError::refused(format!("this host {past}, but {present}"))
            .hint(Hint::text("if the data still exists, mount its disk or put it back"))
            .hint(Hint::run("if it is lost", shell_command!["provision", "recover"]))
            .hint(Hint::run(on_purpose, recreate)),
    )
}

/// Fails unless `bootstrap` may start this host. `recreate` is the cluster's name, if the operator wants an empty store.
pub(crate) fn check_start(prepared: &PreparedTarget, recreate: Option<&str>) -> Result<(), CommandError> {
    let spec = &prepared.configuration.spec;
    match recreate {
        None => loss(prepared).map_or(Ok(()), Err),
        Some(name) if name != spec.token.as_str() => Err(CommandError::usage(format!(
            "{name:?} is not the cluster's name {:?} (cluster.token)",
            spec.token.as_str()
        ))),
        Some(_) if exists(prepared) => {
            let dirs = spec
                .wal_dir
                .iter()
                .fold(spec.data_dir.to_string(), |data, wal| format!("{data} and {wal}"));
            Err(
                CommandError::refused("this host has data, which --recreate does not delete").hint(Hint::text(
                    format!("to start empty, stop the server, and move the content of {dirs} away"),
                )),
            )
        }
        Some(_) => Ok(()),
    }
}

/// It is unknown whether an empty store would take the place of one that has backups.
#[derive(Debug, thiserror::Error)]
#[error("this host has no data, and {place} may have backups of {name}, but cannot be listed: {why}")]
pub(crate) struct BackupsUnlisted {
    name: String,
    place: String,
    why: String,
}

/// Fails if this host may create an empty store in place of one that a recovery can bring back. After a
/// reinstallation, only the backups remember it.
pub(crate) fn check_backups(prepared: &PreparedTarget, output: &Output) -> Result<(), CommandError> {
    let spec = &prepared.configuration.spec;
    let can_create = !matches!(spec.cluster, Cluster::Join { .. } | Cluster::Unset);
    let has_begun = has_existed(prepared) || request_path(prepared).exists() || prepared.record().is_some();
    if !can_create || has_begun {
        return Ok(());
    }

    let name = spec.token.as_str();
    let own_token = Hint::text("if this is another cluster, give it its own cluster.token");
    let refusal = match EarlierStore::find(spec, output) {
        EarlierStore::None => return Ok(()),
        // A first member that starts late gets the data of the others.
        _ if founding::is_any_running(spec) => return Ok(()),
        EarlierStore::Own(earlier) => {
            CommandError::refused(format!("this host has no data, but {name} has existed before: there is {earlier}"))
                .hint(Hint::run("to bring that data back", shell_command!["provision", "recover"]))
                .hint(own_token)
        }
        EarlierStore::OfOtherHosts { description, hints } => CommandError::refused(format!(
            "this host has no data, but there are backups of {name} from another host that is not seen to run:{description}"
        ))
        .hint(own_token)
        .with_hints(hints),
        EarlierStore::Unknown { place, why } => {
            let name = name.to_owned();
            CommandError::new(ErrorKind::RefusedForSafety, BackupsUnlisted { name, place, why })
                .hint(Hint::text("correct that, and try again"))
        }
    };
    let recreate = shell_command!["provision", "bootstrap", "--recreate", name];
    Err(refusal.hint(Hint::run("to start empty on purpose", recreate)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit_code::Exit;
    use crate::invocation::arguments::{ConfigVersion, GlobalArguments};
    use crate::invocation::prepare::{WhenMissing, prepare};

    type File = (&'static str, &'static str);

    const CLUSTER_ENV: File = (paths::CLUSTER_FILE, "ETCD_INITIAL_CLUSTER_STATE=\"new\"");
    const APPLIED: File = (paths::STATE_FILE, r#"{"schema":1,"files":{},"has_had_store":false}"#);
    const STARTED: File = (paths::STATE_FILE, r#"{"schema":1,"files":{},"has_had_store":true}"#);
    const EARLIER_RELEASE: File = (paths::STATE_FILE, r#"{"schema":1,"files":{}}"#);
    const DATABASE: File = ("/var/lib/holdfast/member/snap/db", "");
    const LOG: File = ("/var/lib/holdfast/member/wal/0-0.wal", "");
    const REQUEST: File = ("/var/lib/holdfast/create-store", "");
    const OTHER_FILE: File = ("/var/lib/holdfast/member/notes", "");

    fn host_with(files: &[File]) -> (tempfile::TempDir, PreparedTarget) {
        let root = tempfile::tempdir().expect("temporary directory");
        for (path, text) in files {
            let path = root.path().join(&path[1..]);
            std::fs::create_dir_all(path.parent().expect("a parent")).expect("directory");
            std::fs::write(path, text).expect("file");
        }

        let global = GlobalArguments {
            root: Some(root.path().to_owned()),
            ..GlobalArguments::for_this_host(ConfigVersion::Edited)
        };
        let prepared = prepare(&global, WhenMissing::Defaults).expect("prepared");
        (root, prepared)
    }

    #[track_caller]
    fn check(files: &[File], recreate: Option<&str>, expected: Exit) {
        let (_root, prepared) = host_with(files);
        let exit = check_start(&prepared, recreate).map_or_else(|error| error.exit(), |()| Exit::Done);
        assert_eq!(exit, expected);
    }

    #[test]
    fn new_intact_and_interrupted_hosts_may_start() {
        check(&[], None, Exit::Done);
        check(&[CLUSTER_ENV, APPLIED], None, Exit::Done);
        check(&[CLUSTER_ENV, STARTED, REQUEST], None, Exit::Done);
        check(&[CLUSTER_ENV, STARTED, DATABASE, LOG], None, Exit::Done);
    }

    #[test]
    fn bucket_that_cannot_be_listed_stops_only_a_new_store() {
        const WITHOUT_CREDENTIALS: File = (
            paths::CONFIG_FILE,
            "backup.dir = '/srv/no-backups-here'\n[backup.remote]\nkind = 's3'\nendpoint = 'https://s3.invalid'\n\
             bucket = 'backups'\ncredentials = '/srv/no-credentials-here'\nencrypt_to = []\n",
        );
        let check = |files: &[File]| check_backups(&host_with(files).1, &Output::from_process(true));

        let refusal = check(&[WITHOUT_CREDENTIALS]).expect_err("a refusal");
        assert_eq!(refusal.exit(), Exit::RefusedForSafety);
        assert!(refusal.downcast_ref::<BackupsUnlisted>().is_some(), "{refusal}");
        assert!(check(&[WITHOUT_CREDENTIALS, STARTED, DATABASE, LOG]).is_ok());
    }

    #[test]
    fn host_that_lost_its_store_needs_consent() {
        let all_of_var_is_lost = [CLUSTER_ENV];
        for files in [
            &[CLUSTER_ENV, STARTED][..],
            &[CLUSTER_ENV, STARTED, OTHER_FILE],
            &[CLUSTER_ENV, EARLIER_RELEASE],
            &all_of_var_is_lost,
        ] {
            check(files, None, Exit::RefusedForSafety);
            check(files, Some("another-cluster"), Exit::BadConfiguration);
            check(files, Some("holdfast-cluster"), Exit::Done);
        }
        check(&[STARTED, DATABASE], None, Exit::RefusedForSafety);
        check(&[STARTED, LOG], None, Exit::RefusedForSafety);
        check(&[STARTED, DATABASE], Some("holdfast-cluster"), Exit::RefusedForSafety);
    }
}
