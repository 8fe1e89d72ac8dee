//! Disks are cloned and moved between machines, and all of them back up one incarnation to one place. The model knows
//! which machine has made each backup.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::owners::MOVE_CONFIRMED_AFTER;
use super::*;
use crate::backup::stored::{
    Author, BackupMeta, BackupName, BaseBackup, Incarnation, Machine, Move, UnixTime, example_meta,
};
use crate::config::{ClusterId, IncarnationId, StoragePrefix};

const STORE: StoragePrefix = StoragePrefix {
    cluster: ClusterId(0xc),
    incarnation: Some(1 << 32),
};
const INCARNATION: Option<IncarnationId> = Some(IncarnationId(1 << 32));
const HOUR: u64 = 3600;

#[derive(Clone, Copy, Debug)]
enum Event {
    BackUp,
    Reboot,
    /// The machine gets other hardware or another name.
    Move,
    /// The copy has other hardware, and does not see its original run.
    Clone,
    /// The copy has the same hardware, and sees its original write the archive.
    IdenticalClone,
}

struct Disk {
    machine: Machine,
    /// The positions in [`World::backups`] of those that it has made, or that were made before it was copied.
    past: Vec<usize>,
}

struct World {
    now: u64,
    /// The original is the first. All of them run.
    disks: Vec<Disk>,
    /// Each with the position of the disk that has made it.
    backups: Vec<(BackupMeta, usize)>,
    /// The IDs of the machines that have an identical clone.
    doubled: BTreeSet<String>,
}

impl World {
    fn after(events: &[(Event, usize)]) -> World {
        let machine = Machine {
            id: "first".to_owned(),
            server_start: Some(UnixTime(HOUR)),
            ..Machine::default()
        };
        let mut world = World {
            now: HOUR,
            disks: vec![Disk {
                machine,
                past: Vec::new(),
            }],
            backups: Vec::new(),
            doubled: BTreeSet::new(),
        };
        for (event, disk) in events {
            world.execute(*event, disk % world.disks.len());
        }
        world
    }

    fn execute(&mut self, event: Event, disk: usize) {
        self.now += HOUR;
        let now = UnixTime(self.now);
        let mut next = self.disks[disk].machine.clone();
        next.server_start = Some(now);
        if let Event::Move | Event::Clone = event {
            next.moves.push(Move {
                from: std::mem::replace(&mut next.id, now.to_string()),
                at: now,
                incarnation: INCARNATION,
            });
        }
        match event {
            Event::BackUp => self.back_up(disk),
            Event::Reboot | Event::Move => self.disks[disk].machine = next,
            // Nothing tells two clones with the same hardware apart.
            Event::IdenticalClone if next.clone_of.is_some() || !self.doubled.insert(next.id.clone()) => {}
            Event::Clone | Event::IdenticalClone => {
                if let Event::IdenticalClone = event {
                    next.clone_of = INCARNATION;
                }
                let past = self.disks[disk].past.clone();
                self.disks.push(Disk { machine: next, past });
            }
        }
    }

    fn back_up(&mut self, disk: usize) {
        let name = BackupName {
            unix_seconds: self.now,
            revision: self.now,
        };
        let meta = BackupMeta {
            incarnation: INCARNATION,
            host: Some(self.host(disk).author),
            ..example_meta("c", &name.to_string())
        };
        self.disks[disk].past.push(self.backups.len());
        self.backups.push((meta, disk));
    }

    fn host(&self, disk: usize) -> HostIdentity {
        HostIdentity {
            running: Some(STORE),
            incarnation: STORE.incarnation,
            author: Author {
                name: "db-1".to_owned(),
                id: "copied with the disk".to_owned(),
                machine: Some(self.disks[disk].machine.clone()),
            },
            ..HostIdentity::default()
        }
    }

    fn metas(&self) -> Vec<&BackupMeta> {
        self.backups.iter().map(|(meta, _)| meta).collect()
    }

    fn owners(&self, disk: usize, place: Place) -> Vec<Owner> {
        let (host, metas) = (self.host(disk), self.metas());
        let owners = host.owners(&metas, place);
        metas.iter().map(|meta| owners.whose(Some(meta))).collect()
    }
}

fn events(kinds: &[Event]) -> impl Strategy<Value = Vec<(Event, usize)>> + use<> {
    prop::collection::vec((prop::sample::select(kinds.to_vec()), 0..4_usize), 1..16)
}

fn any_events() -> impl Strategy<Value = Vec<(Event, usize)>> {
    use Event::*;
    events(&[BackUp, BackUp, BackUp, Reboot, Move, Clone, IdenticalClone])
}

proptest! {
    #[test]
    fn no_machine_removes_the_backup_of_another(events in any_events()) {
        let world = World::after(&events);
        for disk in 0..world.disks.len() {
            for (owner, (_, maker)) in world.owners(disk, Place::Shared).into_iter().zip(&world.backups) {
                let is_removable = matches!(owner, Owner::ThisHost | Owner::Peer);
                prop_assert!(!is_removable || *maker == disk, "disk {disk} removes a backup of {maker}");
            }
        }
    }

    #[test]
    fn original_restores_only_its_own_past(events in any_events()) {
        let world = World::after(&events);
        let bases = world.metas().into_iter().map(|meta| BaseBackup { meta: meta.clone(), remote: None });
        let stored = Incarnation::new(STORE, bases.collect(), Vec::new(), UnixTime(world.now));
        let seen = world.host(0).without_copies(stored);

        let past = world.disks[0].past.iter().map(|position| &world.backups[*position].0.name);
        prop_assert_eq!(Vec::from_iter(seen.metas().map(|meta| &meta.name)), Vec::from_iter(past));
        let sign = world.host(0).clone_sign(&world.metas(), UnixTime(world.now));
        prop_assert_eq!(matches!(sign, Some(CloneSign::HasClone(_))), !seen.of_copies.is_empty());
        prop_assert_eq!(sign.is_some(), !seen.of_copies.is_empty());
    }

    #[test]
    fn moved_disk_is_no_clone_and_gets_its_backups_back(events in events(&[Event::BackUp, Event::Reboot, Event::Move])) {
        let mut world = World::after(&events);
        prop_assert_eq!(world.host(0).clone_sign(&world.metas(), UnixTime(world.now)), None);
        prop_assert!(world.owners(0, Place::Disk).iter().all(|owner| *owner == Owner::ThisHost));

        world.now += MOVE_CONFIRMED_AFTER.as_secs();
        world.execute(Event::BackUp, 0);
        prop_assert!(world.owners(0, Place::Shared).iter().all(|owner| *owner == Owner::ThisHost));
    }
}

#[test]
fn only_a_server_that_has_run_without_a_break_proves_a_clone() {
    use Event::*;

    let check = |events: &[(Event, usize)], is_proven: bool| {
        let world = World::after(events);
        let (original, metas) = (world.host(0), world.metas());
        let start = world.disks[0].machine.server_start;
        assert_eq!(original.possible_replacement(&metas, start).is_none(), is_proven);
        assert_eq!(world.host(1).has_running_original(&metas), is_proven);
    };
    check(&[(Clone, 0), (BackUp, 1), (BackUp, 0), (Reboot, 0)], true);
    check(&[(Clone, 0), (BackUp, 1), (Reboot, 0), (BackUp, 0)], false);
}
