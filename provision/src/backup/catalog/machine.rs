//! The machine on which a host's disk runs. A clone has all files of its original, so only the machine tells them apart.
//!
//! A disk that finds itself on another machine was moved or cloned. [`super::clone_check`] finds out which.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::backup::stored::{BackupError, Machine, Move, UnixTime};
use crate::config::IncarnationId;
use crate::host::maintenance::runs::write_state_file;
use crate::host::records::state::Sha256Hex;
use crate::host::records::state_file;
use crate::pki;

/// In the maintenance directory.
const RECORD_FILE: &str = "machine.json";
const ID_DIGITS: usize = 12;
/// Every backup lists the moves, and a container may get a new MAC address at each start.
const MOVES_MAX: usize = 16;

/// What the last check has found.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MachineRecord {
    pub(crate) machine: Machine,
    pub(crate) incarnation: Option<IncarnationId>,
    /// The Raft term at that check. `None` after a move, until a check has ended.
    pub(crate) term: Option<u64>,
}

impl MachineRecord {
    /// The record of a disk that remembers nothing. `name` is that of the member.
    pub(crate) fn new(name: &str) -> MachineRecord {
        MachineRecord {
            machine: Machine {
                id: machine_id(name),
                ..Machine::default()
            },
            incarnation: None,
            term: Some(0),
        }
    }

    pub(crate) fn read(state: &Path) -> Result<Option<MachineRecord>, BackupError> {
        Ok(state_file::read(&state.join(RECORD_FILE))?)
    }

    pub(crate) fn write(&self, state: &Path) -> Result<(), BackupError> {
        let text = serde_json::to_vec(self).expect("strings and numbers serialize");
        Ok(write_state_file(&state.join(RECORD_FILE), &text)?)
    }

    /// Adds a move at the time `at`, if the record is from another machine.
    pub(crate) fn on_this_machine(mut self, name: &str, at: UnixTime) -> MachineRecord {
        let id = machine_id(name);
        if id != self.machine.id {
            let moves = &mut self.machine.moves;
            moves.push(Move {
                from: std::mem::replace(&mut self.machine.id, id),
                at,
                incarnation: self.incarnation,
            });
            moves.drain(..moves.len().saturating_sub(MOVES_MAX));
            (self.machine.archives_from, self.term) = (None, None);
        }
        self
    }
}

/// The hardware UUID is left out, because only root may read it.
fn machine_id(name: &str) -> String {
    let addresses = Vec::from_iter(mac_addresses(Path::new("/sys/class/net")));
    let facts = format!("{} {name} {}", pki::host_name(), addresses.join(" "));
    Sha256Hex::of(facts.as_bytes()).as_str()[..ID_DIGITS].to_owned()
}

/// Bridges and tunnels come and go, so virtual interfaces count only in a container, which has no others.
fn mac_addresses(interfaces: &Path) -> BTreeSet<String> {
    let (mut physical, mut all) = (BTreeSet::new(), BTreeSet::new());
    for interface in std::fs::read_dir(interfaces).into_iter().flatten().flatten() {
        let Ok(address) = std::fs::read_to_string(interface.path().join("address")) else {
            continue;
        };
        if interface.path().join("device").exists() {
            physical.insert(address.clone());
        }
        all.insert(address);
    }
    if physical.is_empty() { all } else { physical }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn virtual_interfaces_count_only_without_physical_ones() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let add = |name: &str, subdirectory: &str| {
            std::fs::create_dir_all(dir.path().join(name).join(subdirectory)).expect("a directory");
            std::fs::write(dir.path().join(name).join("address"), name).expect("a file");
            Vec::from_iter(mac_addresses(dir.path())).join(" ")
        };
        assert_eq!(add("host0", ""), "host0");
        assert_eq!(add("eth0", "device"), "eth0");
        assert_eq!(add("docker0", ""), "eth0");
    }
}
