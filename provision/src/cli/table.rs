//! The properties of every command. [`super::rules`] enforces them, and the reference manual is generated from them.
//!
//! A new row accepts no global flag but `--json`, and takes no lock, until it says so. If it changes a host, it leaves
//! a record there.

use crate::command::locks::Lock::{self, Cluster, Deploy, Host, Maintenance};
use crate::deploy::commands::all_hosts::Scope;
use crate::host::records::commands::Role::{self, Recovery, Reload, Restore, Routine, Setup};
use crate::invocation::arguments::ConfigVersion::{self, Applied, Edited};
use crate::remote::{LONG_LIMIT, SHORT_LIMIT};

use Changes::{CallerFiles, Hosts, HostsAndCallerFiles, Nothing};
use OnCluster::{Forward, Own};
use PlanExit::{Pending, Readiness};

/// For a command that stops a member at its turn, or changes the membership, usually after a backup.
const IN_TURN: &[Lock] = &[Cluster, Host, Maintenance];

/// A row with a flag applies if that flag is given. It stands before the command's general row.
#[rustfmt::skip]
pub(super) const COMMANDS: &[Properties] = &[
    // It unpacks the package on the hosts, to read their settings with it.
    row("init-config --import", Hosts).profile().locks(&[Deploy]),
    row("init-config", Nothing).profile(),
    row("size", Nothing).reads(Applied).cluster(Own),
    row("render", CallerFiles).reads(Edited).root().cluster(Own),
    row("plan", Nothing).reads(Edited).root(),
    row("apply", Hosts).reads(Edited).root().plan(Pending).locks(IN_TURN).recorded(Setup),
    row("reload --resume", Hosts).reads(Applied).locks(&[Host]).unrecorded(),
    row("reload", Hosts).reads(Edited).locks(&[Host]).recorded(Reload),
    row("bootstrap", Hosts).reads(Edited).plan(Pending).locks(IN_TURN).recorded(Setup),
    row("check", Hosts).reads(Edited).cluster(Forward(Scope::Each)).plan(Pending).locks(&[Host]),
    row("adopt", Hosts).reads(Edited).plan(Pending).locks(IN_TURN).recorded(Setup),
    row("first-boot", Hosts).reads(Edited).locks(IN_TURN).recorded(Setup),
    row("grow-data", Hosts).reads(Applied),
    row("retry-start", Hosts).locks(&[Host]).unrecorded(),

    row("deploy", HostsAndCallerFiles).cluster(Own).plan(Pending).locks(&[Deploy]).recorded(Setup),
    row("teardown", Hosts).cluster(Own).plan(Pending).locks(&[Deploy]),
    row("request", Hosts).locks(IN_TURN).unrecorded(),

    row("join", Hosts).reads(Edited).plan(Pending).locks(IN_TURN).recorded(Recovery),
    row("replace", Hosts).reads(Edited).plan(Pending).locks(IN_TURN).recorded(Recovery),
    row("remove", Hosts).reads(Applied).plan(Pending).locks(&[Cluster, Maintenance]),
    row("repair", Hosts).reads(Applied).locks(IN_TURN),

    row("status", Nothing).reads(Applied).cluster(Own),
    row("members", Nothing).reads(Applied).cluster(Forward(Scope::Any(SHORT_LIMIT))),
    row("greet", Nothing).reads(Applied),
    row("report", CallerFiles).reads(Applied).cluster(Own),
    row("metrics", Hosts).reads(Applied).unrecorded(),

    row("defrag --recover-space", Hosts).reads(Applied).cluster(Forward(Scope::Leader(LONG_LIMIT))).plan(Readiness).locks(&[Cluster, Maintenance]),
    row("defrag", Hosts).reads(Applied).cluster(Forward(Scope::Any(LONG_LIMIT))).plan(Readiness).locks(&[Cluster, Maintenance]),
    row("restart", Hosts).reads(Applied).cluster(Forward(Scope::Rolling)).plan(Readiness).locks(&[Deploy, Cluster, Host, Maintenance]),
    row("upgrade", Hosts).reads(Applied).plan(Readiness).locks(IN_TURN).recorded(Setup),
    row("update-os", Hosts).reads(Applied).cluster(Own).plan(Pending).locks(&[Deploy, Cluster, Host, Maintenance]),
    row("lock show", Nothing).reads(Applied),
    row("lock break", Hosts).reads(Applied),

    row("backup create", Hosts).reads(Applied).cluster(Own).locks(&[Maintenance]),
    row("backup list", Nothing).reads(Applied).cluster(Own),
    row("backup verify", Hosts).reads(Applied).locks(&[Maintenance]),
    row("backup prune", Hosts).reads(Applied).plan(Readiness).locks(&[Maintenance]),
    row("backup drill", Hosts).reads(Applied).cluster(Forward(Scope::Each)).locks(&[Maintenance]),
    row("backup history", Nothing).reads(Applied).locks(&[Maintenance]),
    row("backup undo", Hosts).reads(Applied).cluster(Own).locks(&[Maintenance]),
    row("backup archive", Hosts).reads(Applied).locks(&[Maintenance]).daemon(),
    row("backup keygen", CallerFiles),
    row("restore", Hosts).reads(Applied).plan(Pending).locks(IN_TURN).recorded(Restore),
    row("recover", Hosts).reads(Applied).cluster(Own).plan(Pending).locks(&[Deploy, Cluster, Host, Maintenance]).recorded(Recovery),

    // A host needs its certificates before a configuration with TLS can be applied.
    row("pki init", Hosts).reads(Edited).locks(&[Host]),
    row("pki join", Hosts).reads(Edited).locks(&[Host]),
    row("pki issue", CallerFiles).reads(Edited).cluster(Own),
    row("pki serve", Hosts).reads(Edited).daemon(),
    row("pki renew", Hosts).reads(Applied).cluster(Forward(Scope::Each)).locks(&[Host]),
    row("pki status", Nothing).reads(Edited).cluster(Own),
    row("pki rotate-ca", Hosts).reads(Applied).cluster(Own).locks(&[Deploy, Cluster, Host]),
    row("pki finish-renewal", Hosts).reads(Applied).locks(&[Host]).unrecorded(),
    row("pki renew-client", Hosts),
    row("token create", Hosts).reads(Edited),
    row("token list", Nothing).reads(Edited),
    row("token revoke", Hosts).reads(Edited),

    row("seeds", CallerFiles),
    row("package", CallerFiles),
    row("package-hook", Hosts).reads(Applied).locks(&[Host, Maintenance]).unrecorded(),
    row("image base", CallerFiles),
    row("image inputs", CallerFiles),
    row("image build", CallerFiles),
    row("image test", CallerFiles),
    row("image start", CallerFiles),
    row("image stop", CallerFiles),
    row("image start-cluster", CallerFiles),
    row("image stop-cluster", CallerFiles),
    row("image export", CallerFiles),
    row("image sign", CallerFiles),
    row("image verify", Nothing),
    row("image diff", CallerFiles),
    row("image check", Nothing),
    row("image review", CallerFiles),
    row("image install", Hosts).locks(&[Host]).unrecorded(),

    row("explain", Nothing),
    row("commands", Nothing),
    row("completion", Nothing),
    row("man", CallerFiles),
];

/// One row of the table.
#[derive(Clone, Copy)]
pub(super) struct Properties {
    /// The words after `provision`.
    pub(super) name: &'static str,
    pub(super) changes: Changes,
    /// The host's configuration that the command reads. Such a command accepts `--config`.
    pub(super) config: Option<ConfigVersion>,
    pub(super) accepts_profile: bool,
    pub(super) accepts_root: bool,
    /// What `--cluster FILE` does, if the command has that flag.
    pub(super) cluster: Option<OnCluster>,
    /// The exit code of `--plan`, if the command has that flag.
    pub(super) plan: Option<PlanExit>,
    pub(super) locks: &'static [Lock],
    /// The role of its record. `None` for the helpers of units and packages, and for a request, which has its sender's.
    pub(super) record: Option<Role>,
    /// Whether it runs until it is stopped.
    pub(super) is_daemon: bool,
}

/// What a command can change, unless it is given `--plan`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Changes {
    Nothing,
    /// Only files and local VMs that belong to the caller.
    CallerFiles,
    /// This host or its cluster.
    Hosts,
    HostsAndCallerFiles,
}

#[derive(Clone, Copy)]
pub(super) enum OnCluster {
    /// The command line is passed on to these hosts.
    Forward(Scope),
    /// The command combines the work of several hosts itself.
    Own,
}

/// What the exit code of a plan says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PlanExit {
    /// Whether there is anything to do: 4 if steps are pending, and 0 if not.
    Pending,
    /// Whether routine maintenance could run now: 0 if so. Scripts use such a plan as the condition of the run.
    Readiness,
}

const fn row(name: &'static str, changes: Changes) -> Properties {
    Properties {
        name,
        changes,
        config: None,
        accepts_profile: false,
        accepts_root: false,
        cluster: None,
        plan: None,
        locks: &[],
        record: match changes {
            Hosts | HostsAndCallerFiles => Some(Routine),
            Nothing | CallerFiles => None,
        },
        is_daemon: false,
    }
}

impl Properties {
    const fn reads(mut self, version: ConfigVersion) -> Properties {
        self.config = Some(version);
        self.profile()
    }

    const fn profile(mut self) -> Properties {
        self.accepts_profile = true;
        self
    }

    const fn root(mut self) -> Properties {
        self.accepts_root = true;
        self
    }

    const fn cluster(mut self, on_cluster: OnCluster) -> Properties {
        self.cluster = Some(on_cluster);
        self
    }

    const fn plan(mut self, exit: PlanExit) -> Properties {
        self.plan = Some(exit);
        self
    }

    const fn locks(mut self, locks: &'static [Lock]) -> Properties {
        self.locks = locks;
        self
    }

    const fn recorded(mut self, role: Role) -> Properties {
        self.record = Some(role);
        self
    }

    const fn unrecorded(mut self) -> Properties {
        self.record = None;
        self
    }

    const fn daemon(mut self) -> Properties {
        self.is_daemon = true;
        self.unrecorded()
    }

    /// Whether the command accepts this global flag.
    pub(super) fn accepts(&self, flag: &str) -> bool {
        match flag {
            "root" => self.accepts_root,
            "config" => self.config.is_some(),
            "profile" => self.accepts_profile,
            _ => true,
        }
    }

    /// The command, and the flag that selects this row.
    pub(super) fn command_and_flag(&self) -> (&'static str, Option<&'static str>) {
        match self.name.split_once(" --") {
            Some((command, flag)) => (command, Some(flag)),
            None => (self.name, None),
        }
    }
}
