//! Runs the policy against a model of a leader and its clients, in steps of simulated time.

use std::collections::VecDeque;

use super::*;

const STEP: Duration = Duration::from_micros(10);
const RUN: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
struct Load {
    /// Clients that each wait for their response. Client `n` sends again after `(n % 8 + 1) * 50` µs.
    closed_loop_clients: u32,
    /// Independent proposals a second.
    open_loop_rate: u32,
    round_time: Duration,
    /// The state machine executes committed proposals one after another, and needs this long for each.
    execution_time: Duration,
    /// From then on, execution takes no time.
    slow_until: Duration,
}

const CLUSTER: Load = Load {
    closed_loop_clients: 0,
    open_loop_rate: 0,
    round_time: Duration::from_micros(1200),
    execution_time: Duration::ZERO,
    slow_until: RUN,
};

#[derive(Default, Debug)]
struct Outcome {
    rounds: u32,
    proposals: u32,
    closed_loop_responses: u32,
    longest_wait: Duration,
}

/// A proposal's arrival, and its client if that waits for the response.
type Proposal = (Duration, Option<u32>);

fn turnaround(client: u32) -> Duration {
    Duration::from_micros(50) * (client % 8 + 1)
}

fn run(load: Load) -> Outcome {
    let mut policy = GroupCommit::<Proposal>::new();
    let mut rng = fastrand::Rng::with_seed(1);
    let mut outcome = Outcome::default();
    let mut next_sends: Vec<_> = (0..load.closed_loop_clients).map(turnaround).collect();
    let mut rounds: VecDeque<(Duration, Vec<Proposal>)> = VecDeque::new();
    let mut executed_at = Duration::ZERO;

    for now in (0..).map(|step| STEP * step).take_while(|now| *now < RUN) {
        for (client, _) in (0..).zip(&next_sends).filter(|(_, at)| **at == now) {
            policy.push((now, Some(client)), 100);
        }
        if rng.f64() < STEP.as_secs_f64() * f64::from(load.open_loop_rate) {
            policy.push((now, None), 100);
        }

        // A client sends again only after its proposal is committed and executed.
        if let Some((_, committed)) = rounds.pop_front_if(|(end, _)| *end <= now) {
            for client in committed.into_iter().filter_map(|(_, client)| client) {
                executed_at = executed_at.max(now);
                if now < load.slow_until {
                    executed_at += load.execution_time;
                }
                next_sends[client as usize] = executed_at + turnaround(client);
                outcome.closed_loop_responses += 1;
            }
        }

        let round = policy.poll(now, rounds.iter().map(|(_, round)| round.len()).sum());
        if let Some((first_arrival, _)) = round.first() {
            outcome.longest_wait = outcome.longest_wait.max(now - *first_arrival);
            outcome.rounds += 1;
            outcome.proposals += round.len() as u32;
            rounds.push_back((now + load.round_time, round));
        }
    }

    assert!(outcome.longest_wait <= INTERVAL_MAX + TURNAROUND_MAX, "{outcome:?}");
    outcome
}

/// How many responses the closed-loop clients get if every round takes all of them and none waits longer.
fn ideal_responses(load: Load) -> u32 {
    let slowest = (0..load.closed_loop_clients).map(turnaround).max().unwrap();
    RUN.div_duration_f64(load.round_time + slowest) as u32 * load.closed_loop_clients
}

#[test]
fn lone_client_never_waits() {
    for micros in [100, 1200, 20_000] {
        let outcome = run(Load {
            closed_loop_clients: 1,
            round_time: Duration::from_micros(micros),
            ..CLUSTER
        });
        assert_eq!(outcome.longest_wait, Duration::ZERO);
    }
}

#[test]
fn closed_loop_clients_share_one_round() {
    for closed_loop_clients in [2, 4, 64] {
        for micros in [300, 1200] {
            let load = Load {
                closed_loop_clients,
                round_time: Duration::from_micros(micros),
                ..CLUSTER
            };
            let outcome = run(load);
            assert!(outcome.closed_loop_responses * 100 > ideal_responses(load) * 98);
            // Many clients that need longer than a round to send again are faster in two rounds.
            if closed_loop_clients < 64 || turnaround(7) < load.round_time {
                assert!(outcome.proposals * 100 > outcome.rounds * closed_loop_clients * 95);
            }
        }
    }
}

#[test]
fn rounds_overlap_the_execution_of_slow_proposals() {
    for (closed_loop_clients, execution_micros) in [(64, 30), (64, 50), (200, 20)] {
        let load = Load {
            closed_loop_clients,
            round_time: Duration::from_micros(600),
            execution_time: Duration::from_micros(execution_micros),
            ..CLUSTER
        };
        let outcome = run(load);
        let capacity = RUN.div_duration_f64(load.execution_time) as u32;
        assert!(
            outcome.closed_loop_responses * 100 > capacity * 95,
            "{outcome:?}, {capacity}"
        );
    }
}

#[test]
fn clients_share_one_round_again_after_slow_proposals() {
    let load = Load {
        closed_loop_clients: 64,
        execution_time: Duration::from_micros(50),
        slow_until: RUN / 50,
        ..CLUSTER
    };
    let outcome = run(load);
    assert!(
        outcome.closed_loop_responses * 100 > ideal_responses(load) * 96,
        "{outcome:?}"
    );
}

/// Rounds that outlast the interval overlap, as over a long distance, and clients may stay in different ones.
#[test]
fn long_rounds_cost_few_clients_nothing_and_many_at_most_one_interval() {
    for (closed_loop_clients, delay) in [(2, Duration::ZERO), (4, Duration::ZERO), (64, INTERVAL_MAX)] {
        let load = Load {
            closed_loop_clients,
            round_time: Duration::from_millis(20),
            ..CLUSTER
        };
        let delayed = Load {
            round_time: load.round_time + delay,
            ..load
        };
        assert!(run(load).closed_loop_responses * 100 > ideal_responses(delayed) * 98);
    }
}

#[test]
fn trickle_of_other_proposals_hardly_slows_closed_loop_clients() {
    for closed_loop_clients in [1, 4, 16] {
        for open_loop_rate in [10, 120] {
            let load = Load {
                closed_loop_clients,
                open_loop_rate,
                ..CLUSTER
            };
            let outcome = run(load);
            let ideal = ideal_responses(load);
            assert!(outcome.closed_loop_responses * 100 > ideal * 94, "{outcome:?}, {ideal}");
        }
    }
}

#[test]
fn independent_clients_get_paced_rounds() {
    let paced_rounds = RUN.div_duration_f64(INTERVAL_MAX) as u32;
    for open_loop_rate in [1200, 6000] {
        let outcome = run(Load {
            open_loop_rate,
            ..CLUSTER
        });
        assert!(outcome.rounds * 100 < paced_rounds * 125, "{outcome:?}");
    }
}

#[test]
fn full_round_starts_while_another_is_in_progress() {
    let millis = Duration::from_millis;
    for (proposals, bytes) in [(FULL_PROPOSALS, 1), (2, FULL_BYTES / 2)] {
        let mut policy = GroupCommit::new();
        for start in [0, 1] {
            policy.push((), 1);
            assert!(policy.poll(millis(start * 2), 0).len() == 1);
            assert!(policy.poll(millis(start * 2 + 1), start as usize).is_empty());
        }
        (1..proposals).for_each(|_| policy.push((), bytes));
        assert!(policy.poll(millis(3), 1).is_empty());
        policy.push((), bytes);
        assert_eq!(policy.poll(millis(3), 1).len(), proposals);
    }
}
