//! `provision restore`: replaces this member's data with a backup.

use clap::Args;
use provision_base::text::pluralize;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::backup::newest::search::listed_source;
use crate::backup::newest::{Comparison, Survey};
use crate::backup::point_in_time::Recovery;
use crate::backup::rebuild::{LocationArguments, OTHER_HOSTS_ADVICE, Rebuild};
use crate::backup::selection::{SelectedSnapshot, SourceArguments};
use crate::command::guard::{self, Confirmation, Consent, Loss};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{Spec, StoragePrefix};
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::host::maintenance::lock::lock_maintenance_or_fail;
use crate::host::prepare::{WhenMissing, configuration};
use crate::output::{Output, StepStatus};

/// The phase label of this command's log lines.
const PHASE: &str = "restore";

#[derive(Debug, Args)]
pub(crate) struct RestoreArguments {
    #[command(flatten)]
    source: SourceArguments,
    /// All members of the new cluster, the same on each of their hosts; defaults to this member alone
    #[arg(long, value_name = "NAME=URL,...")]
    initial_cluster: Option<String>,
    /// Raise the revision by this number; 0 keeps it. By default it rises above any that a client has seen
    #[arg(long, value_name = "N")]
    bump_revision: Option<u64>,
    /// Print the plan and change nothing; the cluster may be running
    #[arg(long, visible_alias = "dry-run")]
    plan: bool,
    /// The cluster's name (cluster.token), to confirm without a prompt
    #[arg(long, value_name = "NAME")]
    confirm: Option<String>,
    /// Continue although newer backups cannot be read: discard:backups
    #[arg(long, value_name = "STEP:TARGET")]
    allow: Vec<Consent>,
    #[command(flatten)]
    locations: LocationArguments,
}

/// The result of `--plan`, which `provision deploy --restore` reads.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RestorePreview {
    backup: String,
    /// Has no default on purpose: a host of an earlier release might choose the wrong backup.
    pub(crate) summary: String,
    pub(crate) revision: u64,
    obstacle: Option<String>,
    #[serde(default)]
    pub(crate) ca_fingerprint: Option<String>,
    /// The incarnation of the data, and what the restore undoes in this host's backups and archive. Absent before 0.3.0.
    #[serde(default)]
    pub(crate) origin: Option<StoragePrefix>,
    #[serde(default)]
    pub(crate) undone: Vec<String>,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &RestoreArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let spec = configuration(global, WhenMissing::Refuse)?.spec;
    let mut rebuild = Rebuild::new(&spec, &arguments.locations, output)?;
    rebuild.bump = arguments.bump_revision;
    if let Some(members) = &arguments.initial_cluster {
        rebuild.initial_cluster.clone_from(members);
    }
    if !rebuild.is_alone() {
        arguments.source.require_same_on_all_hosts()?;
    }

    let restore = Restore {
        rebuild,
        arguments,
        output,
    };
    if arguments.plan {
        restore.preview()
    } else {
        restore.execute(global)
    }
}

/// A restore of this host's member, which is either previewed or executed.
struct Restore<'a> {
    rebuild: Rebuild<'a>,
    arguments: &'a RestoreArguments,
    output: &'a Output,
}

/// The data of a restore, and what is lost with it.
struct Choice {
    selected: SelectedSnapshot,
    /// What it undoes in the backups and the archive.
    undone: Vec<String>,
    losses: Vec<Loss>,
}

impl Restore<'_> {
    /// Shows the plan. A running cluster, which [`Self::execute`] refuses, is only reported.
    fn preview(&self) -> Result<Exit, CommandError> {
        let Restore {
            rebuild,
            arguments,
            output,
        } = self;
        let server_check = self.refuse_if_server_is_running();
        let _lock = lock_maintenance_or_fail(rebuild.state_dir())?;
        let (reachable, survey) = self.reachable();
        let recovery = rebuild.open(&reachable)?;
        let Choice {
            selected,
            undone,
            losses,
        } = self.choose(&recovery, survey)?;

        let obstacle = server_check
            .and_then(|()| rebuild.refuse_if_cluster_is_running(Some(&selected)))
            .err()
            .map(|refusal| refusal.to_string());
        self.show_plan(&selected);
        guard::require_flags(&losses, &arguments.allow)?;
        if let Some(obstacle) = &obstacle {
            let text = format!("this would be refused now: {obstacle}");
            output.log(StepStatus::Warning, PHASE, &text, json!({}));
        }

        output.result(json!(RestorePreview {
            summary: summary(&selected),
            ca_fingerprint: selected.base.and_then(|base| base.ca_fingerprint),
            backup: selected.description,
            revision: selected.position.revision,
            origin: selected.origin,
            undone,
            obstacle
        }));
        Ok(Exit::ChangesPending)
    }

    /// Shows the plan, and executes it once the operator has confirmed it.
    fn execute(&self, global: &GlobalArguments) -> Result<Exit, CommandError> {
        let Restore {
            rebuild,
            arguments,
            output,
        } = self;
        let _host = rebuild.member.lock(global)?;
        self.refuse_if_server_is_running()?;
        let _lock = lock_maintenance_or_fail(rebuild.state_dir())?;
        rebuild.member.prepare_dirs()?;

        let (reachable, survey) = self.reachable();
        let recovery = rebuild.open(&reachable)?;
        let Choice { selected, losses, .. } = self.choose(&recovery, survey)?;
        let had_others = rebuild.had_other_members();
        rebuild.refuse_if_cluster_is_running(Some(&selected))?;
        self.show_plan(&selected);
        let mut confirmation = Confirmation::new(rebuild.spec.token.as_str(), arguments.confirm.as_deref());
        confirmation.require("the restore", &losses, &mut arguments.allow.clone(), output)?;

        rebuild.member.stop()?;
        let rebuilt = rebuild.install(&recovery, &selected)?;

        output.progress(self.next_step());
        if rebuild.is_alone() && had_others {
            output.progress(OTHER_HOSTS_ADVICE);
        }
        output.result(json!({
            "backup": selected.description,
            "revision": rebuilt.data.revision,
            "keys": rebuilt.data.keys,
            "kept": rebuilt.data.kept,
            "token": rebuilt.token,
        }));
        Ok(Exit::Done)
    }

    /// The configuration, without its bucket if that fails and the restore can do without it.
    fn reachable(&self) -> (Spec, Survey) {
        if self.arguments.source.needs_bucket(self.rebuild.backup_dir()) {
            (self.rebuild.spec.clone(), Survey::default())
        } else {
            self.rebuild.without_failing_bucket()
        }
    }

    /// Fetches the data, and prints which sources have newer data.
    fn choose(&self, recovery: &Recovery<'_>, mut stored: Survey) -> Result<Choice, CommandError> {
        let Restore {
            rebuild,
            arguments,
            output,
        } = self;
        let host = &rebuild.own.name;
        let own = rebuild.survey_member();
        let present = own.sources.first().map(|member| member.origin);
        let selected = arguments.source.select(rebuild, recovery, &mut stored)?;
        let Some(present) = present.or(selected.origin) else {
            return Ok(Choice {
                selected,
                undone: Vec::new(),
                losses: Vec::new(),
            });
        };

        // The listings are enough to say how much an earlier state undoes.
        if !arguments.source.is_latest() {
            match recovery.repository.incarnation(present) {
                Ok(incarnation) => stored
                    .sources
                    .extend(incarnation.furthest_plan().as_ref().map(listed_source)),
                Err(error) => stored.add_failure("the list of backups", &error.into()),
            }
        }

        let restored = selected.source(present);
        let (own, stored) = (Comparison::of_host(host, own), Comparison::of_host(host, stored));
        let (in_member, undone) = (own.later_than(&restored), stored.later_than(&restored));
        for text in in_member.iter().chain(&undone) {
            let text = format!(
                "{text}. To lose the least instead, run: {}",
                shell_command!["provision", "recover"]
            );
            output.log(StepStatus::Warning, PHASE, &text, json!({}));
        }
        own.show_unread(&restored, output);
        stored.show_unread(&restored, output);

        // An operator who names a state means to give up what is newer.
        let losses = if arguments.source.is_latest() {
            stored.unread_losses(&restored)
        } else {
            Vec::new()
        };
        Ok(Choice {
            selected,
            undone,
            losses,
        })
    }

    fn refuse_if_server_is_running(&self) -> Result<(), CommandError> {
        let Some(description) = self.rebuild.member.describe_if_has_leader() else {
            return Ok(());
        };
        let refusal = CommandError::refused(format!(
            "the server answers at {} ({description}), and a restore would replace its data",
            self.rebuild.spec.local_client()
        ))
        .hint(Hint::run(
            "to restore anyway, first run on all hosts of the cluster",
            shell_command!["systemctl", "disable", "--now", "holdfast.service"],
        ));
        Err(refusal)
    }

    fn show_plan(&self, selected: &SelectedSnapshot) {
        let data = self.rebuild.member.data_dir().display();
        let mut steps = vec![format!("restore {}", summary(selected))];
        if self.rebuild.member.is_active() {
            steps.push("stop holdfast.service".to_owned());
        }
        steps.push(format!(
            "create a member of a new cluster from it, next to the data in {data}: {}",
            self.rebuild.initial_cluster
        ));
        steps.push(match self.arguments.bump_revision {
            None => "raise the revision and mark all earlier ones as compacted, so that clients start over".to_owned(),
            Some(0) => "keep the revision: clients that have seen later revisions will miss changes".to_owned(),
            Some(bump) => format!(
                "raise the revision by {bump} and mark all earlier ones as compacted, so that clients that have seen later revisions start over"
            ),
        });
        steps.push(format!(
            "switch to the new data in one step; the present content of {data} is kept there under another name"
        ));
        if self.rebuild.member.has_service() {
            steps.push(format!(
                "start holdfast.service, serving {}",
                self.rebuild.spec.local_client()
            ));
        }
        for step in steps {
            self.output.log(StepStatus::Pending, PHASE, &step, json!({}));
        }
    }

    /// What the operator has to do after the restore.
    fn next_step(&self) -> &'static str {
        match (self.rebuild.is_alone(), self.rebuild.member.has_service()) {
            (true, true) => "The member is running. Restart the clients that watch; then: provision backup create",
            (true, false) => "Start the server, then restart the clients that watch; then: provision backup create",
            (false, _) => {
                "Run the same command on the other hosts, with the same backup and --initial-cluster; the cluster is available once a majority of them have started. To see whether it is: provision members"
            }
        }
    }
}

/// What an operator needs to recognise a wrong choice.
fn summary(selected: &SelectedSnapshot) -> String {
    let mut facts = Vec::new();
    if let Some(base) = &selected.base {
        facts.extend(base.cluster_name.clone());
        facts.push(format!("backup of {}", base.time));
        facts.extend(base.doubt().map(str::to_owned));
    }
    facts.extend(selected.keys.map(|keys| pluralize(keys as usize, "key")));
    facts.push(format!("revision {}", selected.position.revision));
    format!("{} ({})", selected.description, facts.join(", "))
}
