//! `provision first-boot`: determines the identity of this host. A systemd unit reruns the command until it succeeds.
//!
//! The same image boots on many hosts. The configuration of a single host comes from these sources; for each key the
//! first one that sets it wins:
//!
//! 1. credentials of the unit, from SMBIOS, `fw_cfg` or a container manager: `provision.config`, a part of the
//!    configuration, and `provision.name`;
//! 2. files in `/etc/holdfast/provision.d` from `write_files`, or the parts of a seed's user data or vendor data
//!    whose first line is `#provision`;
//! 3. the host name in the seed's user data, or `local-hostname` in its metadata;
//! 4. `provision.name=` on the kernel command line, which every user of the host can read.
//!
//! cloud-init has applied the rest of the seed before: the network, users and files. The host gets its certificates
//! with `provision.token`, which is either a credential or a file on the seed disk.
//!
//! User data from `provision seeds` has all of this in one text, and its own way to certificates; see
//! [`crate::appliance::seed`].

mod certificates;
pub(super) mod cloud_config;
mod cloud_init;
mod cluster_seed;
pub(super) mod console;
mod default_clients;
mod earlier_store;
mod early;
mod enrollment;
pub(crate) mod google;
pub(crate) mod hostname;
mod identity;
mod image_defaults;
mod inputs;
mod local_disk;
mod parts;
mod seed;
mod seed_data;
pub(crate) mod seed_disk;
mod seed_files;
mod static_address;
mod tuning;
#[cfg(test)]
mod wrapping_tests;

use clap::Args;

use crate::appliance::first_boot::hostname::set_host_name;
use crate::appliance::seed::SeedDocument;
use crate::applications::{authentication, single_host};
use crate::backup::making::first_backup;
use crate::checks::preflight;
use crate::client::{MemberAddress, MemberClient};
use crate::clock;
use crate::command::{CommandError, ErrorKind, Hint, ShellCommand};
use crate::config::{Cluster, Spec, TimeSpan, exposure};
use crate::desired::ARCHIVE_UNIT;
use crate::exit_code::Exit;
use crate::host::{Host, HostError, UnitAction, remove_if_present};
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{WhenMissing, configuration, lock_host, prepare};
use crate::membership::JoinMode;
use crate::membership::host::{self, MembershipArguments};
use crate::output::Output;
use crate::paths::{self, SERVER_UNIT};
use crate::pki::{self, CaCopy, CertDir};
use crate::setup::execute::request_store;
use crate::setup::first_boot_state::{self, SeedOutcome, accept_baked_settings, clear_announcement, mark_done, write};
use crate::setup::plan::Goal;
use crate::setup::{self, observe::store};
use crate::setup::{Request, converge, summary};
use certificates::get_certificates;
use console::{announce, announce_failed_checks, announce_failure, unconfigured};
use enrollment::{Enrolled, confirm, enroll};
use identity::{Identity, LOCAL_FILES, identify, is_further_part};
use inputs::{BootInputs, read_boot_inputs};
use seed::{apply_seed, authorize_keys_of_refused_seed};
use tuning::{forget_quota, take_back_clients, tune};

/// How long the initial members of a cluster wait for each other: hosts may be created one after the other.
const BOOTSTRAP_TIMEOUT: TimeSpan = TimeSpan::from_secs(24 * 3600);

#[derive(Debug, Args)]
pub(crate) struct FirstBootArguments {
    /// Only find out whether the seed needs cloud-init; used by a unit that runs before it
    #[arg(long, hide = true)]
    early: bool,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &FirstBootArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    if arguments.early {
        early::run(output)?;
        return Ok(Exit::Done);
    }
    let (inputs, cluster_seed, identity) = match apply_inputs(output) {
        Ok(applied) => applied,
        Err(error) => {
            first_boot_state::record_seed_refusal(&error.to_string())?;
            first_boot_state::record_seed_outcome(SeedOutcome::Refused)?;
            announce_failure("its seed or credentials", &error)?;
            return Err(error);
        }
    };
    first_boot_state::clear_seed_refusal()?;
    take_back_clients(global)?;
    let configuration_result = configuration(global, WhenMissing::Refuse);
    first_boot_state::record_seed_outcome(match inputs.seed.outcome() {
        SeedOutcome::Applied if configuration_result.is_err() => SeedOutcome::Refused,
        outcome => outcome,
    })?;
    let (mut spec, is_baked_config) = match configuration_result {
        Ok(configuration) => {
            image_defaults::report_overridden(&configuration, output);
            (configuration.spec, configuration.drop_ins.is_empty())
        }
        // No boot source provided any settings, so the error means that the host has no configuration yet.
        Err(error) if identity.source == LOCAL_FILES => {
            return unconfigured(&error.to_string(), output);
        }
        Err(error) => {
            announce_failure(identity.source, &error)?;
            return Err(error);
        }
    };
    if local_disk::choose(&spec, output)? {
        spec = configuration(global, WhenMissing::Refuse)?.spec;
    }
    if spec.cluster == Cluster::Unset {
        return unconfigured("cluster.mode is not set", output);
    }
    output.progress(&format!("This host is configured by {}", identity.source));
    cloud_init::wait_for_packages(&inputs.seed, output);

    // This image contains the complete configuration of one host. Everything is installed; it only remains to tune and
    // check the host, and start the server.
    let result = if identity.source == LOCAL_FILES && is_baked_config && spec.cluster == Cluster::Single {
        start_as_baked(global, output)
    } else {
        become_member(global, &inputs, cluster_seed.as_ref(), &spec, output)
    };
    // The unit is restarted after a failure, but not after a refusal. A bucket may come back without a person.
    let result = result.map_err(|error| match error.downcast_ref::<store::BackupsUnlisted>() {
        Some(_) => error.with_kind(ErrorKind::Failed),
        None => error,
    });
    match &result {
        Ok(Exit::Done) => {
            // Again, because the signing host may have been restarting.
            if let Some(seed) = &cluster_seed {
                confirm(seed, &spec, output);
            }
            mark_done(identity.source)?;
        }
        // Another command has taken the host over.
        Ok(Exit::Deferred) if cluster_seed.is_some() => return Ok(Exit::Done),
        Ok(Exit::CheckFailed) => announce_failed_checks()?,
        // The command has already logged what failed, so the message only refers to the journal.
        Ok(_) => announce(
            "This host is not a member yet. The reason: journalctl -u provision-first-boot\n\
             If it does not continue by itself: systemctl restart provision-first-boot",
        )?,
        Err(error) if cluster_seed.is_some() && error.exit() == Exit::RefusedForSafety => {
            announce(&format!(
                "This host is not a member yet: {error}\n{}\nTo try again with this seed: systemctl restart provision-first-boot",
                cluster_seed::DEPLOY_HINT
            ))?;
        }
        Err(error) => announce_failure(identity.source, error)?,
    }
    result
}

/// Reads the seed and the credentials, and writes the configuration that they contain.
fn apply_inputs(output: &Output) -> Result<(BootInputs, Option<SeedDocument>, Identity), CommandError> {
    let mut inputs = read_boot_inputs()?;
    let data = inputs.seed.data().into_iter();
    let mut refusals: Vec<String> = data.flat_map(|(_, data)| data.refusals.clone()).collect();
    let files = inputs.seed.files();
    refusals.extend(seed_files::refusals(&files));
    if refusals.is_empty() {
        remove_further_parts(&inputs)?;
        seed_files::write_missing(&files)?;
    }

    // Also with an invalid seed, so that its address and SSH keys work.
    let cluster_seed = cluster_seed::unpack(&mut inputs);
    apply_seed(
        &inputs.seed,
        cluster_seed.as_ref().ok().and_then(Option::as_ref),
        output,
    )?;
    if !refusals.is_empty() {
        authorize_keys_of_refused_seed(&inputs.seed)?;
        return Err(CommandError::bad_configuration(format!(
            "the server does not start, because the seed cannot be applied: {}",
            refusals.join("; ")
        )));
    }

    let cluster_seed = cluster_seed?;
    let identity = identify(&inputs)?;
    hostname::record_fqdn(inputs.seed.user_data.fqdn())?;
    for (name, text) in &identity.layers {
        write(&format!("{}/{name}", paths::CONFIG_LAYERS), text, 0o640)?;
    }
    Ok((inputs, cluster_seed, identity))
}

/// A corrected seed may have fewer `#provision` parts than the one of an earlier attempt.
fn remove_further_parts(inputs: &BootInputs) -> Result<(), HostError> {
    // Without the seed, as after its disk was detached, the files are all that is left of it.
    if inputs.seed.data().iter().all(|(_, data)| data.settings.is_empty()) {
        return Ok(());
    }

    // An unreadable directory is reported when the configuration is read.
    for entry in std::fs::read_dir(paths::CONFIG_LAYERS).into_iter().flatten().flatten() {
        if entry.file_name().to_str().is_some_and(is_further_part) {
            remove_if_present(&entry.path())?;
        }
    }
    Ok(())
}

fn start_as_baked(global: &GlobalArguments, output: &Output) -> Result<Exit, CommandError> {
    tune(global, output)?;
    let mut prepared = prepare(global, WhenMissing::Refuse)?;
    if setup::plan_files(&prepared, Goal::Configured, false)
        .conflicts
        .is_empty()
    {
        return bootstrap(global, output);
    }

    // No plan can be executed, so the server starts with the files that the image has.
    let _lock = lock_host(global)?;
    let spec = prepared.configuration.spec.clone();
    exposure::refuse_open(&spec)?;
    store::check_start(&prepared, None)?;
    store::check_backups(&prepared, output)?;
    // An operator may have started the server since a failed attempt.
    if !prepared.facts.unit(SERVER_UNIT).active && !preflight::passes(&spec, output)? {
        return Ok(Exit::CheckFailed);
    }
    forget_quota()?;
    accept_baked_settings()?;
    output.progress("The image has files that were edited by hand, so its quota stays as it is; see: provision plan");
    prepared.host.act_on_unit(SERVER_UNIT, UnitAction::Enable)?;
    prepared.host.reload_manager()?;

    if !store::exists(&prepared) {
        request_store(&mut prepared.host, &prepared.desired.data_dir, spec.requires_users())?;
    }
    let certificates = CertDir::for_host(&spec.tls);
    if let Some(missing) = pki::missing_certificates(&spec, &certificates, &pki::host_name(), clock::unix_seconds()) {
        missing.issue()?;
    }
    prepared.host.act_on_unit(SERVER_UNIT, UnitAction::Start)?;
    if prepared.facts.unit(ARCHIVE_UNIT).enabled {
        prepared.host.act_on_unit(ARCHIVE_UNIT, UnitAction::Start)?;
    }

    if !spec.clients.is_empty() {
        single_host::execute(&spec, Some(&[]), output)?;
    } else if spec.requires_users() {
        authentication::enable(&MemberClient::connect(&MemberAddress::local(&spec))?)?;
    }
    CaCopy::update(&spec, output)?;
    first_backup::make(&spec, output);
    Ok(Exit::Done)
}

/// Makes the host a member.
fn become_member(
    global: &GlobalArguments,
    inputs: &BootInputs,
    cluster_seed: Option<&SeedDocument>,
    spec: &Spec,
    output: &Output,
) -> Result<Exit, CommandError> {
    if let Some(name) = spec.fixed_name()
        && !inputs.seed.has("preserve_hostname")
    {
        set_host_name(name)?;
    }
    // In a cluster, such an entry would hide a DNS record that appears later.
    if spec.cluster == Cluster::Single {
        hostname::make_name_resolvable()?;
    }
    match cluster_seed {
        // An operator who passes a token wants it to be used instead of the seed's.
        Some(seed) if inputs.token.is_none() => {
            if enroll(global, seed, spec, output)? == Enrolled::ByAnotherCommand {
                clear_announcement();
                output.progress("Another command is setting this host up, so the first boot ends here. If that was provision pki join, continue with: systemctl restart provision-first-boot");
                return Ok(Exit::Deferred);
            }
            confirm(seed, spec, output);
        }
        _ => get_certificates(global, inputs.token.as_deref(), spec, output)?,
    }
    tune(global, output)?;
    match &spec.cluster {
        Cluster::Join { .. } => {
            // Skip the backup: it would be saved on this host, whose disk may be too small for it.
            let membership = MembershipArguments {
                no_backup: true,
                ..MembershipArguments::default()
            };
            host::join(global, &membership, JoinMode::Join, output)
        }
        _ => bootstrap(global, output),
    }
}

fn bootstrap(global: &GlobalArguments, output: &Output) -> Result<Exit, CommandError> {
    let request = Request {
        ends_first_boot: false,
        ..Request::bootstrap(BOOTSTRAP_TIMEOUT.as_duration())
    };
    let outcome = converge(global, &request, output).map_err(|error| error.map_hints(for_operator))?;
    outcome.back_up_new_store(output);
    summary::show(&outcome, output);
    Ok(outcome.exit())
}

/// A refusal advises the same command with a flag for consent. Only `bootstrap` has such flags, and it also completes the
/// first boot.
fn for_operator(mut hint: Hint) -> Hint {
    let rename = |word: &String| if word == "first-boot" { "bootstrap" } else { word }.to_owned();
    hint.command = hint
        .command
        .map(|command| ShellCommand::from_words(command.words().iter().map(rename).collect()));
    hint
}
