//! A single member repeatedly loses power at random moments, and each time loses a random part of its unsynced data. No
//! delivered entry may be lost or changed.

use consensus::{Entry, Role};
use fastrand::Rng;

use crate::member::{Disk, Member, text};

const SEEDS: u64 = 300;
const STEPS: u64 = 200;

#[test]
fn committed_entries_survive_crashes() {
    let crashes: u64 = (0..SEEDS).map(run_with_crashes).sum();
    assert!(crashes > SEEDS, "too few crashes: {crashes}");
}

fn run_with_crashes(seed: u64) -> u64 {
    let mut rng = Rng::with_seed(seed);
    let mut member = Member::start(1, seed, Disk::bootstrapped(&[1]));
    let mut delivered: Vec<Entry> = Vec::new();
    let mut crashes = 0;
    for step in 0..STEPS {
        match rng.u64(..8) {
            0 | 1 => {
                // The proposal is refused while there is no leader, so errors are ignored.
                let _ = member.node.propose(text(format!("{seed}/{step}")));
            }
            2 | 3 => {
                member.take_work();
            }
            4 | 5 => {
                member.finish_write();
            }
            6 => member.node.tick(),
            _ if rng.u64(..2) == 0 => member.node.campaign(),
            _ => {
                check_and_record(&mut delivered, &member, seed);
                let unsynced = member.disk.unsynced() as u64;
                member.disk.lose_unsynced(rng.u64(..=unsynced) as usize);
                member = Member::start(1, seed, member.disk);
                crashes += 1;
            }
        }
    }
    member.run_until_idle();
    member.node.campaign();
    member.run_until_idle();
    assert_eq!(member.node.status().role, Role::Leader, "seed {seed}");
    check_and_record(&mut delivered, &member, seed);
    let status = member.node.status();
    assert_eq!(delivered.len() as u64, status.commit.0, "seed {seed}");
    crashes
}

/// After a restart all entries are delivered again. They must be the same as before.
fn check_and_record(delivered: &mut Vec<Entry>, member: &Member, seed: u64) {
    let common = delivered.len().min(member.applied.len());
    assert_eq!(delivered[..common], member.applied[..common], "seed {seed}");
    delivered.extend_from_slice(&member.applied[common..]);
}
