//! The observations of one host or of all, combined into one condition for each member. Does no I/O.

use std::collections::BTreeMap;

use super::observation::{Probe, Response};
use super::{Condition, Observation, Peer};
use crate::applications::ManagedUser;
use crate::command::ShellCommand;
use crate::config::{ClusterId, Host, Spec, quorum};
use crate::exit_code::Exit;
use crate::pki;

#[derive(Clone, Debug)]
pub(crate) struct Situation {
    /// The path of the cluster's file. Without one, the command runs on the host of the first member.
    pub(crate) file: Option<String>,
    pub(crate) members: Vec<Member>,
    pub(crate) deployed: Deployed,
}

#[derive(Clone, Debug)]
pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) condition: Condition,
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) revision: Option<u64>,
    /// The report of its own host. Without one, no command can run there.
    pub(crate) observation: Option<Observation>,
    /// The command that shows why its host cannot be observed.
    pub(crate) login: Option<ShellCommand>,
    /// The exit code and the message of its host, if that has sent no complete report.
    pub(crate) host_error: Option<(Exit, String)>,
    /// Why there is no report, if its host has another release. `host_error` is then the verdict of its own `status`.
    pub(crate) other_release: Option<String>,
}

/// How the cluster's file relates to the recorded deployments. Each is described as "by WHOM at WHEN".
#[derive(Clone, Debug, Default)]
pub(crate) struct Deployed {
    /// Whether any deployment is known to have finished.
    pub(crate) has_existed: bool,
    pub(crate) unfinished: Option<String>,
    /// The last deployment that the file would undo.
    pub(crate) undone: Option<String>,
    /// Whether the file differs from the last deployed one.
    pub(crate) has_changes: bool,
    /// The hosts that the last deployed file lacks.
    pub(crate) new_hosts: Vec<String>,
    /// The address of each host in the file.
    pub(crate) addresses: BTreeMap<String, Host>,
    /// The users of the file's `[[clients]]`, if this file is the one whose deployment has finished last.
    pub(crate) users: Option<Vec<ManagedUser>>,
}

impl AsRef<str> for Member {
    fn as_ref(&self) -> &str {
        &self.name
    }
}

impl Member {
    pub(crate) fn observed(name: &str, observation: Observation) -> Member {
        Member {
            name: name.to_owned(),
            condition: observation.condition.clone(),
            cluster: observation.cluster,
            revision: observation.member.as_ref().and_then(|member| member.revision),
            observation: Some(observation),
            login: None,
            host_error: None,
            other_release: None,
        }
    }

    /// The member on a host whose report this release does not read. `exit` is the verdict of that host's own `status`.
    pub(crate) fn of_other_release(name: &str, release: &str, exit: Exit) -> Member {
        let why = format!("it has release {release}");
        let problem = format!(
            "its own status, of release {release}, ends with exit code {}",
            exit.code()
        );
        Member {
            host_error: (exit != Exit::Done).then_some((exit, problem)),
            other_release: Some(why.clone()),
            ..Member::unobserved(name, Condition::Unknown(why), None)
        }
    }

    pub(crate) fn unobserved(name: &str, condition: Condition, login: Option<ShellCommand>) -> Member {
        Member {
            name: name.to_owned(),
            condition,
            cluster: None,
            revision: None,
            observation: None,
            login,
            host_error: None,
            other_release: None,
        }
    }

    pub(crate) fn is_serving(&self) -> bool {
        self.condition == Condition::Serving
    }

    /// What the scrub has found, if the member runs and is the only voter of its cluster.
    pub(crate) fn damage_of_only_voter(&self) -> Option<&str> {
        let observation = self.observation.as_ref()?;
        let damage = observation.response()?.conditions.damage.as_deref()?;
        (observation.voters == [self.name.as_str()]).then_some(damage)
    }

    /// Whether the member may serve or have data, although nobody can see it. A host that ssh does not reach is not
    /// lost while its member responds to the others.
    pub(crate) fn is_hidden(&self) -> bool {
        matches!(self.condition, Condition::Unknown(_))
            || (self.login.is_some() && self.condition != Condition::Unreachable)
            || (self.other_release.is_some() && !self.is_serving())
    }
}

impl Situation {
    /// The cluster as the host with this configuration sees it.
    pub(crate) fn of_host(spec: &Spec, observation: Observation) -> Situation {
        // The member of a renamed host keeps its name until the server restarts.
        let name = spec.fixed_name().or(observation.listed_name());
        let name = name.map_or_else(pki::host_name, str::to_owned);
        Situation::new(None, vec![Member::observed(&name, observation)])
    }

    /// Completes `members` with what the observed hosts know about the others.
    pub(crate) fn new(file: Option<String>, mut members: Vec<Member>) -> Situation {
        let observations = members.iter().flat_map(|member| &member.observation);
        let peers: Vec<Peer> = observations.flat_map(|observation| observation.peers.clone()).collect();
        for peer in peers {
            // A file need not list a member that is gone.
            let responds = peer.condition != Condition::Unreachable;
            if members.iter().all(|member| member.name != peer.name) && (responds || file.is_none()) {
                members.push(Member::unobserved(&peer.name, Condition::Unreachable, None));
            }

            let lacks_report =
                |member: &&mut Member| member.name == peer.name && member.observation.is_none() && !member.is_serving();
            if responds && let Some(member) = members.iter_mut().find(lacks_report) {
                (member.condition, member.cluster, member.revision) = (peer.condition, peer.cluster, peer.revision);
            }
        }
        Situation {
            file,
            members,
            deployed: Deployed::default(),
        }
    }

    /// The cluster's file, also if the command runs on a host that was deployed from it.
    pub(crate) fn cluster_file(&self) -> Option<&str> {
        let recorded = || {
            self.observations()
                .find_map(|observation| observation.settings.cluster_file.as_deref())
        };
        self.file.as_deref().or_else(recorded)
    }

    pub(crate) fn member(&self, name: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.name == name)
    }

    pub(crate) fn select(&self, is_wanted: impl Fn(&Member) -> bool) -> Vec<&Member> {
        self.members.iter().filter(|member| is_wanted(member)).collect()
    }

    /// Whether the verdicts of the hosts' own `status` are all that is known.
    pub(crate) fn has_only_other_releases(&self) -> bool {
        self.members.iter().all(|member| member.other_release.is_some())
    }

    pub(crate) fn observations(&self) -> impl Iterator<Item = &Observation> {
        self.members.iter().flat_map(|member| &member.observation)
    }

    /// The members whose hosts have reported.
    pub(crate) fn observed(&self) -> impl Iterator<Item = (&Member, &Observation)> {
        self.members
            .iter()
            .filter_map(|member| Some((member, member.observation.as_ref()?)))
    }

    /// How `member` has responded to each other host.
    pub(crate) fn probes_of<'a>(&'a self, member: &'a Member) -> impl Iterator<Item = (&'a Member, &'a Probe)> {
        self.observed().filter_map(|(observer, observation)| {
            let peer = observation.peers.iter().find(|peer| peer.name == member.name)?;
            Some((observer, peer.probe.as_ref()?))
        })
    }

    /// The response of `member` to its own host, or else to another.
    pub(crate) fn response_of<'a>(&'a self, member: &'a Member) -> Option<&'a Response> {
        let own = member.observation.as_ref().and_then(Observation::response);
        own.or_else(|| self.probes_of(member).find_map(|(_, probe)| probe.client.as_ref().ok()))
    }

    /// The members that have responded.
    pub(crate) fn responses(&self) -> impl Iterator<Item = (&Member, &Response)> {
        self.members
            .iter()
            .filter_map(|member| Some((member, self.response_of(member)?)))
    }

    /// The clusters that have a quorum, with their serving members.
    pub(crate) fn serving_clusters(&self) -> BTreeMap<ClusterId, Vec<&Member>> {
        let mut clusters: BTreeMap<ClusterId, Vec<&Member>> = BTreeMap::new();
        for member in self.select(Member::is_serving) {
            clusters
                .entry(member.cluster.unwrap_or_default())
                .or_default()
                .push(member);
        }
        clusters
    }

    /// The names of the voters of `cluster`. Unless a running member lists them, all known members count.
    pub(crate) fn voters(&self, cluster: Option<ClusterId>) -> Vec<String> {
        let lists_them = |observation: &&Observation| observation.cluster == cluster && !observation.voters.is_empty();
        match self
            .observations()
            .filter(lists_them)
            .max_by_key(|observation| observation.member.is_some())
        {
            Some(observation) => observation.voters.clone(),
            None => self.members.iter().map(|member| member.name.clone()).collect(),
        }
    }

    /// Whether enough voters of `cluster` have their data to elect a leader.
    pub(crate) fn can_have_quorum(&self, cluster: Option<ClusterId>, voters: &[String]) -> bool {
        let votes = |member: &Member| {
            // A single host records no ID.
            let is_of_cluster = member.cluster == cluster || member.cluster.is_none();
            member.condition.has_usable_data() && is_of_cluster && voters.contains(&member.name)
        };
        self.select(votes).len() >= quorum(voters.len())
    }
}
