//! Adds a host to a running cluster, as a new member or in place of a lost one. This is a reconciliation loop: observe
//! the state, take the next step, repeat. So an interrupted run resumes from the actual state, and a run on a host that
//! is already a member changes nothing.

use std::collections::BTreeSet;
use std::fmt;

use crate::client::PeerMember;
use crate::command::{CommandError, ErrorKind, Hint, shell_command};
use crate::config::{ClusterId, ClusterRecord, HttpUrl, MemberId, Stage, quorum};
use crate::setup::founding::BootstrapRefusal;

/// A step limit above the length of any valid sequence; reaching it means that the steps loop.
const STEPS_MAX: usize = 20;
/// The id of a member that is not in the cluster yet.
const UNASSIGNED_ID: MemberId = MemberId(u64::MAX);

/// Why the host is added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JoinMode {
    /// As an additional member.
    Join,
    /// As a replacement for the member of the same name, which lost its data.
    Replace,
}

/// The content of the server's data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DataDirContent {
    Empty,
    Member,
    /// Not a member's data, or incomplete.
    Other(String),
}

/// The present state of the host and its cluster.
#[derive(Clone, Debug)]
pub(crate) struct JoinState {
    pub(crate) name: String,
    pub(crate) peer: String,
    pub(crate) data: DataDirContent,
    pub(crate) record: Option<ClusterRecord>,
    /// Whether the server's initial cluster settings on disk still differ from the recorded membership.
    pub(crate) pending: bool,
    /// The id of this host's member, if it serves clients in this cluster.
    pub(crate) serving: Option<MemberId>,
    pub(crate) cluster_id: ClusterId,
    pub(crate) members: Vec<PeerMember>,
    /// Members that respond and count towards the quorum.
    pub(crate) healthy: BTreeSet<MemberId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum JoinStep {
    /// Remove the lost member from the cluster.
    Remove {
        id: MemberId,
    },
    /// Move the data of the lost member aside.
    MoveDataAside,
    /// Add this host to the cluster as a learner.
    Add,
    /// Record the id under which this host was added.
    RecordJoining {
        id: MemberId,
    },
    /// Write all files and start the server as this learner; wait until it responds.
    Start {
        id: MemberId,
    },
    /// Wait until the learner has caught up, and promote it to a voting member.
    Promote {
        id: MemberId,
    },
    /// Record that this host is a member.
    RecordMember {
        id: MemberId,
    },
    Done,
}

/// The environment in which [`join_cluster`] takes its steps.
pub(crate) trait JoinEnvironment {
    /// The present state.
    fn observe(&mut self) -> Result<JoinState, CommandError>;
    /// Executes one step. The step may be completed only in part.
    fn execute(&mut self, step: &JoinStep) -> Result<(), CommandError>;
}

/// Takes all steps; returns how many there were.
///
/// # Errors
/// When a step fails or is not safe. The next run resumes from there.
pub(crate) fn join_cluster(environment: &mut dyn JoinEnvironment, mode: JoinMode) -> Result<usize, CommandError> {
    for taken in 0..STEPS_MAX {
        match next_step(&environment.observe()?, mode)? {
            JoinStep::Done => return Ok(taken),
            step => environment.execute(&step)?,
        }
    }
    Err(CommandError::new(
        ErrorKind::Unhealthy,
        format!("after {STEPS_MAX} steps this host is still not a member"),
    )
    .hint(Hint::text(
        "check whether another provision command is working on the same cluster",
    )))
}

/// Returns all remaining steps, assuming that nothing else changes meanwhile.
///
/// # Errors
/// When one of the steps is not safe.
pub(crate) fn plan_steps(state: &JoinState, mode: JoinMode) -> Result<Vec<JoinStep>, CommandError> {
    let mut state = state.clone();
    let mut steps = Vec::new();
    while steps.len() < STEPS_MAX {
        match next_step(&state, mode)? {
            JoinStep::Done => break,
            step => {
                state.simulate(&step);
                steps.push(step);
            }
        }
    }
    Ok(steps)
}

/// The next step.
///
/// # Errors
/// When no step is safe.
fn next_step(state: &JoinState, mode: JoinMode) -> Result<JoinStep, CommandError> {
    let recorded = |stage| {
        let record = state.record.as_ref()?;
        let id = record.member_id?;
        (record.stage == stage).then_some(id)
    };
    // 1. This host's member already serves: only the promotion is left.
    if let Some(own) = state.serving.and_then(|id| state.member(id)) {
        let id = own.id;
        return Ok(match own.is_learner {
            true => JoinStep::Promote { id },
            false if recorded(Stage::Member) == Some(id) && !state.pending => JoinStep::Done,
            false => JoinStep::RecordMember { id },
        });
    }
    // 2. This host's member was added to the cluster, but has not served yet.
    if let Some(own) = recorded(Stage::Joining).and_then(|id| state.member(id)) {
        return match &state.data {
            DataDirContent::Other(what) => Err(foreign_data_error(what)),
            DataDirContent::Empty | DataDirContent::Member => Ok(JoinStep::Start { id: own.id }),
        };
    }
    let matching = state
        .members
        .iter()
        .filter(|member| member.name == state.name || member.peer_urls.contains(&state.peer));
    let (unstarted, old): (Vec<_>, Vec<_>) = matching.partition(|member| is_unstarted(member));
    match (old.first(), mode) {
        (Some(old), JoinMode::Replace) => {
            check_removal(&state.members, &state.healthy, old)?;
            return Ok(JoinStep::Remove { id: old.id });
        }
        (Some(_), JoinMode::Join) if state.data == DataDirContent::Member => {
            return Err(CommandError::new(
                ErrorKind::Unhealthy,
                format!(
                    "{} is a member of the cluster and its data is on this host, but its server does not respond",
                    state.name
                ),
            )
            .hint(Hint::run("to start it", shell_command!["provision", "bootstrap"])));
        }
        (Some(old), JoinMode::Join) => {
            return Err(CommandError::from(BootstrapRefusal::LostData {
                name: state.name.clone(),
                member: old.id,
                cluster: state.cluster_id,
                reported_by: "its member list".to_owned(),
            }));
        }
        (None, _) => {}
    }
    // 3. No old member conflicts any more; check for old data.
    match (&state.data, mode) {
        (DataDirContent::Empty, _) => {}
        (_, JoinMode::Replace) => return Ok(JoinStep::MoveDataAside),
        (DataDirContent::Member, JoinMode::Join) => {
            return Err(CommandError::refused(format!(
                "this host has data of a member that is not in cluster {}",
                state.cluster_id
            ))
            .hint(Hint::run(
                "if the data is not needed, this moves it aside",
                shell_command!["provision", "replace", state.name],
            )));
        }
        (DataDirContent::Other(what), JoinMode::Join) => return Err(foreign_data_error(what)),
    }
    Ok(match unstarted.first() {
        Some(own) => JoinStep::RecordJoining { id: own.id },
        None => {
            refuse_unreachable(state)?;
            JoinStep::Add
        }
    })
}

/// Refuses to join from another host if a member has only loopback peer URLs. A former single-node cluster may
/// advertise such a URL, which only its own host can reach.
fn refuse_unreachable(state: &JoinState) -> Result<(), CommandError> {
    let is_local = |url: &String| url.parse().is_ok_and(|url: HttpUrl| url.is_loopback());
    let only_local = |member: &&PeerMember| !member.peer_urls.is_empty() && member.peer_urls.iter().all(is_local);
    match state.members.iter().find(only_local) {
        Some(member) if !is_local(&state.peer) => Err(CommandError::refused(format!(
            "{} advertises the peer URL {}, which only its own host can reach",
            member.name, member.peer_urls[0]
        ))
        .hint(Hint::run(
            "on that host, set listen.peer and listen.advertise_peer to an address that this host can reach, and run",
            shell_command!["provision", "apply"],
        ))),
        _ => Ok(()),
    }
}

/// Whether the member was added to the cluster and never started.
fn is_unstarted(member: &PeerMember) -> bool {
    member.name.is_empty() && member.client_urls.is_empty()
}

fn foreign_data_error(what: &str) -> CommandError {
    CommandError::refused(what).hint(Hint::text(
        "if it is not needed, move it away, then run the command again",
    ))
}

/// A lost member may be removed if it is unhealthy and the remaining members have a quorum.
///
/// # Errors
/// When the removal is not safe.
pub(crate) fn check_removal(
    members: &[PeerMember],
    healthy: &BTreeSet<MemberId>,
    old: &PeerMember,
) -> Result<(), CommandError> {
    if healthy.contains(&old.id) {
        return Err(CommandError::refused(format!(
            "member {} ({}) is healthy, so it is not replaced",
            old.id, old.name
        ))
        .hint(Hint::text("stop it first if it must be removed")));
    }
    if old.is_learner {
        return Ok(());
    }
    let voters: Vec<&PeerMember> = members.iter().filter(|it| !it.is_learner).collect();
    let healthy = voters.iter().filter(|it| healthy.contains(&it.id)).count();
    let left = voters.len() - 1;
    if left == 0 {
        return Err(CommandError::refused(format!(
            "{} is the only voting member, so its data is the cluster",
            old.name
        ))
        .hint(Hint::text("restore a backup instead")));
    }
    // The present members must agree on the removal, and the remaining ones must keep a quorum.
    let needed = quorum(voters.len()).max(quorum(left));
    if healthy < needed {
        return Err(CommandError::new(
            ErrorKind::Unhealthy,
            format!(
                "{healthy} of {} voting members are healthy, but {needed} are needed to remove {}",
                voters.len(),
                old.name
            ),
        )
        .hint(Hint::text("bring other members back first")));
    }
    Ok(())
}

/// A healthy member may leave if the remaining members currently have a quorum without it.
///
/// # Errors
/// When the removal is not safe.
pub(crate) fn check_departure(
    members: &[PeerMember],
    healthy: &BTreeSet<MemberId>,
    leaving: &PeerMember,
) -> Result<(), CommandError> {
    if leaving.is_learner {
        return Ok(());
    }
    let stays = |member: &&PeerMember| !member.is_learner && member.id != leaving.id;
    let remaining = || members.iter().filter(stays);
    let left = remaining().count();
    let healthy_left = remaining().filter(|it| healthy.contains(&it.id)).count();
    if left == 0 {
        return Err(CommandError::refused(format!(
            "{} is the only voting member, so its data is the cluster",
            leaving.name
        )));
    }
    if healthy_left < quorum(left) {
        return Err(CommandError::new(
            ErrorKind::Unhealthy,
            format!(
                "without {}, {healthy_left} of {left} voting members would be healthy, but {} are needed",
                leaving.name,
                quorum(left)
            ),
        )
        .hint(Hint::text("bring other members back first")));
    }
    Ok(())
}

impl JoinState {
    fn member(&self, id: MemberId) -> Option<&PeerMember> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Updates the state as if `step` had succeeded.
    fn simulate(&mut self, step: &JoinStep) {
        match *step {
            JoinStep::Remove { id } => self.members.retain(|member| member.id != id),
            JoinStep::MoveDataAside => self.data = DataDirContent::Empty,
            JoinStep::Add => {
                self.members.push(PeerMember {
                    id: UNASSIGNED_ID,
                    peer_urls: vec![self.peer.clone()],
                    is_learner: true,
                    ..PeerMember::default()
                });
                self.record(Stage::Joining, UNASSIGNED_ID);
            }
            JoinStep::RecordJoining { id } => self.record(Stage::Joining, id),
            JoinStep::Start { id } => self.serving = Some(id),
            JoinStep::Promote { id } => {
                let own = self.members.iter_mut().find(|member| member.id == id);
                own.expect("a serving member is listed").is_learner = false;
            }
            JoinStep::RecordMember { id } => {
                self.record(Stage::Member, id);
                self.pending = false;
            }
            JoinStep::Done => {}
        }
    }

    fn record(&mut self, stage: Stage, id: MemberId) {
        self.record = Some(ClusterRecord {
            stage,
            is_single: false,
            cluster_id: Some(self.cluster_id),
            member_id: Some(id),
            members: Vec::new(),
        });
    }
}

impl JoinStep {
    /// Whether the step adds or removes a member.
    pub(crate) fn changes_membership(&self) -> bool {
        matches!(self, JoinStep::Remove { .. } | JoinStep::Add)
    }

    /// The phase of the run, as shown in the output.
    pub(crate) fn phase(&self) -> &'static str {
        match self {
            JoinStep::Remove { .. } | JoinStep::Add | JoinStep::Promote { .. } => "members",
            JoinStep::MoveDataAside => "data",
            JoinStep::RecordJoining { .. } | JoinStep::RecordMember { .. } => "record",
            JoinStep::Start { .. } | JoinStep::Done => "start",
        }
    }
}

impl fmt::Display for JoinStep {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            JoinStep::Remove { id } => write!(formatter, "remove the lost member {id}"),
            JoinStep::MoveDataAside => {
                write!(formatter, "stop the server, move the old data aside")
            }
            JoinStep::Add => write!(formatter, "add this host as a learner"),
            JoinStep::RecordJoining { .. } => write!(formatter, "record that this host was added"),
            JoinStep::Start { .. } => write!(formatter, "start the server as a learner"),
            JoinStep::Promote { .. } => {
                write!(formatter, "promote it once it has caught up")
            }
            JoinStep::RecordMember { .. } => write!(formatter, "record that this host is a member"),
            JoinStep::Done => write!(formatter, "nothing"),
        }
    }
}
