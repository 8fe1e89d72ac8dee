//! The ID with which this host marks its backups and its temporary files.

use std::path::Path;

use super::machine::MachineRecord;
use crate::backup::stored::{Author, BackupError, UnixTime};
use crate::config::Spec;
use crate::host::file_error;
use crate::host::maintenance::runs::write_state_file;
use crate::host::records::state::Sha256Hex;
use crate::host::records::state_file;
use crate::pki;

/// The file in the maintenance directory with the random part of the ID. Machines from one template often have the same
/// machine ID and the same name.
const RANDOM_FILE: &str = "host-id";
const ID_DIGITS: usize = 12;

impl Author {
    /// Until [`Author::create_id`] has run, the name stands in for the random part.
    pub(crate) fn of_host(spec: &Spec, state: &Path) -> Author {
        let name = spec.fixed_name().map_or_else(pki::host_name, str::to_owned);
        let random = match state_file::read_bytes(&state.join(RANDOM_FILE)) {
            Ok(Some(content)) => String::from_utf8_lossy(&content).into_owned(),
            Ok(None) => name.clone(),
            // The provisional ID may be that of another machine from the same template, whose backups must stay.
            Err(_) => format!("{name} with an unreadable ID"),
        };
        let machine = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
        let hash = Sha256Hex::of(format!("{machine}{random}").as_bytes());
        let record = MachineRecord::read(state).map(|record| match record {
            Some(record) => record.on_this_machine(&name, UnixTime::now()),
            None => MachineRecord::new(&name),
        });
        Author {
            machine: record.ok().map(|record| record.machine),
            name,
            id: hash.as_str()[..ID_DIGITS].to_owned(),
        }
    }

    /// Does nothing if the host has its ID, and never replaces one that it cannot read. The caller holds the maintenance lock.
    pub(crate) fn create_id(state: &Path) -> Result<(), BackupError> {
        if state_file::read_bytes(&state.join(RANDOM_FILE))?.is_some_and(|content| !content.is_empty()) {
            return Ok(());
        }
        Author::replace_id(state)
    }

    pub(crate) fn replace_id(state: &Path) -> Result<(), BackupError> {
        let path = state.join(RANDOM_FILE);
        let random = getrandom::u64()
            .map_err(|error| file_error("create", path.display())(std::io::Error::other(error.to_string())))?;
        Ok(write_state_file(&path, format!("{random:016x}\n").as_bytes())?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_id_is_not_replaced() {
        let state = tempfile::tempdir().expect("temporary directory");
        let path = state.path().join(RANDOM_FILE);
        // Even root cannot read a link to itself.
        std::os::unix::fs::symlink(&path, &path).expect("a link");
        assert!(Author::create_id(state.path()).is_err());
        assert!(path.is_symlink());

        std::fs::remove_file(&path).expect("removed");
        std::fs::write(&path, b"\xff\n").expect("a file");
        Author::create_id(state.path()).expect("it has an ID");
        assert_eq!(std::fs::read(&path).expect("kept"), b"\xff\n");
    }

    #[test]
    fn host_with_a_damaged_id_is_not_taken_for_a_namesake_without_one() {
        let spec = crate::config::parse("", None).expect("valid");
        let state = tempfile::tempdir().expect("temporary directory");
        let (path, id) = (state.path().join(RANDOM_FILE), || {
            Author::of_host(&spec, state.path()).id
        });
        let provisional = id();

        std::fs::write(&path, b"\xff\xfe").expect("a file");
        assert_ne!(id(), provisional);

        std::fs::remove_file(&path).expect("removed");
        std::fs::create_dir(&path).expect("a directory");
        assert_ne!(id(), provisional);
    }
}
