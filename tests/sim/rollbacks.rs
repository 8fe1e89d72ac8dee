//! Disks go back to an earlier state, as when virtual machines are reverted to snapshots.

use std::sync::Arc;

use consensus::Limits;
use storage::disk::simulated::PowerLoss;

use crate::scenario::{MILLISECOND, SECOND, Scenario};
use crate::world::{Failure, World};

const SEEDS: u64 = 24;

/// A cluster of three or five members under load, without other faults.
fn loaded_cluster(seed: u64) -> World {
    let scenario = Scenario {
        members: 3 + seed % 2 * 2,
        // A snapshot would replace the other history unnoticed.
        snapshot_count: 100_000,
        // With half of the seeds, both sides have their applied entries only on disk.
        limits: Limits {
            log_bytes: if seed < SEEDS / 2 { Limits::DEFAULT.log_bytes } else { 0 },
            ..Limits::DEFAULT
        },
        ..Scenario::from_seed(seed, None)
    };
    let mut world = World::new(&Arc::new(scenario), false);
    world.start_all();
    world.stop_faults();
    commit_more(&mut world, 20);
    world
}

fn commit_more(world: &mut World, entries: u64) {
    let (target, deadline) = (world.model.last_index() + entries, world.now + 600 * SECOND);
    while world.model.last_index() < target {
        assert!(world.now < deadline, "seed {}: no progress", world.scenario.seed);
        world.run_until(world.now + 10 * MILLISECOND).expect("no violation");
    }
}

/// Proposes writes in a world without clients.
fn write(world: &mut World, count: usize) {
    let leader = world.leader().expect("a leader").instance;
    for _ in 0..count {
        let (id, write) = world.clients.flood_write(&mut world.rng);
        world
            .send_input(leader, move |member| member.propose(id, write, None))
            .expect("no violation");
    }
    world.run_until(world.now + SECOND).expect("no violation");
}

/// Restarts all members, which raises the term.
fn elect_again(world: &mut World) {
    for id in world.host_ids() {
        world.stop_host(id);
        world.start(id).expect("it starts");
    }
    world.run_until(world.now + 5 * SECOND).expect("no violation");
}

/// A world with copies of these hosts' disks, whose history continues independently.
fn snapshot(world: &World, is_included: impl Fn(u64) -> bool) -> World {
    let scenario = Scenario {
        has_rollback: true,
        ..Scenario::clone(&world.scenario)
    };
    let mut copy = World::new(&Arc::new(scenario), false);
    copy.model = world.model.clone();
    copy.hosts.retain(|id, _| is_included(*id));
    copy.stop_faults();
    for (id, host) in &mut copy.hosts {
        host.disk = world.hosts[id].disk.crash(PowerLoss::AllKept);
    }
    copy
}

/// Runs two worlds as one network.
fn run_connected(worlds: &mut [World; 2]) -> Result<(), Failure> {
    for turn in 0..20_000 {
        let from = &mut worlds[turn % 2];
        from.run_until(from.now + 2 * MILLISECOND)?;
        for (to, message) in std::mem::take(&mut from.outbox) {
            worlds[1 - turn % 2].deliver(to, message)?;
        }
    }
    Ok(())
}

#[test]
fn rolled_back_minority_catches_up_or_stops() {
    for seed in 0..SEEDS {
        let mut world = loaded_cluster(seed);
        let earlier = world.host(1).disk.crash(PowerLoss::AllKept);
        commit_more(&mut world, 40);

        world.clients_active = false;
        world.stop_host(1);
        world.run_until(world.now + 5 * SECOND).expect("no violation");
        world.host(1).disk = earlier;

        // A new leader does not know what the member had acknowledged.
        if seed % 3 == 0 {
            world.running().into_iter().for_each(|id| world.stop_host(id));
            world.stop_faults();
        }
        if let Err(failure) = world.await_health(world.now + 25 * SECOND) {
            let has_lost_its_log = failure
                .to_string()
                .starts_with("at member 1: the leader's heartbeat commits");
            assert!(has_lost_its_log, "seed {seed}: {failure}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn rolled_back_majority_never_continues_the_other_history() {
    for seed in 0..SEEDS {
        let mut world = loaded_cluster(seed);
        let minority = world.scenario.members / 2;
        let mut rolled_back = snapshot(&world, |id| id > minority);

        // The lost writes have an earlier term than the majority's next leader, the same one, or a later one.
        for _ in 0..seed % 3 {
            elect_again(&mut world);
        }
        commit_more(&mut world, 40);
        world.clients_active = false;
        world.await_health(world.now + 25 * SECOND).expect("a healthy cluster");
        let current = snapshot(&world, |id| id <= minority);

        while rolled_back.leader().is_none() {
            elect_again(&mut rolled_back);
        }

        // Its own history stays shorter than the other one, or grows longer.
        write(&mut rolled_back, if seed % 12 < 6 { 5 } else { 300 });
        rolled_back.outbox.clear();

        let mut worlds = [current, rolled_back];
        let failure = run_connected(&mut worlds).err().map(|failure| failure.to_string());
        assert!(
            failure.as_ref().is_some_and(|text| text.contains("differs at entry")),
            "seed {seed}: {failure:?}"
        );
        assert_eq!(worlds[0].model.revision(), world.model.revision(), "seed {seed}");
    }
}
