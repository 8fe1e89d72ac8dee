//! `provision deploy --downgrade` with the package of an earlier release.
//!
//! Only the `provision` of that release can deploy it. This one makes the hosts' settings readable for it, and names the
//! next step.

use std::path::Path;

use super::applied_settings::StoredSettings;
use super::confirm::PACKAGES;
use super::context::{Context, Options};
use super::requests::Change;
use crate::cluster_file::ClusterFile;
use crate::cluster_file::history::{self, History};
use crate::cluster_file::listeners::REQUIRE_USERS;
use crate::cluster_file::settings::{Settings, is_from_deploy};
use crate::command::{CommandError, Hint, ShellCommand, rerun, shell_command};
use crate::exit_code::Exit;
use crate::output::{Output, StepStatus};
use crate::remote::{Format, Package, Remote, Script};
use crate::{config, paths, version};

/// A package of the file that is of an earlier release. The deployment reports one that cannot be read.
pub(super) fn earlier_package(file: &ClusterFile) -> Option<Package> {
    let own = version::release(version::current());
    let mut packages = file.packages.iter().flat_map(|path| Package::read(path));
    packages.find(|package| version::is_older(version::release(&package.version), own))
}

/// Ends with an error even if all hosts are prepared, because they do not match the file yet.
pub(super) fn prepare(
    file: ClusterFile,
    package: &Package,
    options: Options,
    output: &Output,
) -> Result<Exit, CommandError> {
    let is_plan = !options.takes_locks;
    let mut context = Context::new(file, options, output)?;
    context.on_all("connect", |remote, _| remote.probe(&[]))?;
    context.lock_run()?;

    // After an interrupted return, some hosts have the earlier release already.
    let settings = context.on_all("inspect", |remote, _| match remote.require_own_release() {
        Ok(()) => readable_settings(remote),
        Err(_) => Ok(None),
    })?;
    for (remote, settings) in context.remotes.iter().zip(settings) {
        let Some(settings) = settings else { continue };
        let text = format!("remove {REQUIRE_USERS} from its settings; authentication stays as it is");
        if is_plan {
            context.show(StepStatus::Pending, remote.name(), "config", &text);
            continue;
        }

        remote.use_settings(settings.to_config());
        remote.send(&Change::Apply {
            wait: Some(context.options.wait),
            overwrites: false,
        })?;
        context.show(StepStatus::Changed, remote.name(), "config", &text);
    }

    let release = version::release(&package.version);
    let cause = format!("only the provision of release {release} can install that release on the hosts");
    if is_plan {
        return Err(CommandError::of_hosts(Exit::ChangesPending, cause).hint(Hint::text(
            "without --plan, this command prepares them, and names the next steps",
        )));
    }
    if !context.options.skip.is_empty() {
        let hint = Hint::text("once the skipped hosts serve again, run this command without --skip");
        return Err(CommandError::of_hosts(Exit::PartlyDone, format!("{cause}, and it needs all members")).hint(hint));
    }
    let file = &context.file;
    let with_key = file.hosts.iter().find_map(|host| host.origins.get(REQUIRE_USERS));
    let remove_key =
        with_key.map(|location| Hint::text(format!("remove {REQUIRE_USERS} from {}", location.file.display())));
    let remove_like = (file.sources.len() > 1).then(|| {
        Hint::text(format!(
            "release {release} does not know the key like, so copy the inherited keys into {}, and remove it",
            context.file_argument()
        ))
    });
    Err(
        CommandError::of_hosts(Exit::PartlyDone, format!("the hosts are prepared, but {cause}"))
            .with_hints(remove_key.into_iter().chain(remove_like))
            .with_hints(steps_with(package, &consents(&context)?)),
    )
}

/// The host's settings without the key that release 0.5.0 rejects; `None` if it does not have that key.
fn readable_settings(remote: &Remote) -> Result<Option<Settings>, CommandError> {
    let text = remote.run(&Script::ReadFile(paths::CONFIG_FILE))?;
    let has_key = |text: &str| config::values_of(text).contains_key(REQUIRE_USERS);
    if !has_key(&text) && !has_key(&StoredSettings::read(remote)?.applied) {
        return Ok(None);
    }

    let Some(table) = text.parse().ok().filter(|_| is_from_deploy(&text)) else {
        let cause = format!(
            "{} was edited by hand, and this would apply the edit",
            paths::CONFIG_FILE
        );
        let hint = Hint::text("first deploy the file with the package that the hosts have");
        return Err(remote.error(Exit::RefusedForSafety, &cause).hint(hint));
    };
    let mut settings = Settings::from_table(table);
    let name = &remote.entry.spec.token;
    if !settings.spec().is_ok_and(|spec| spec.token == *name) {
        let cause = format!("its settings are not those of the cluster {name}");
        return Err(remote
            .error(Exit::RefusedForSafety, &cause)
            .hint(Hint::text("check its address in the file")));
    }
    settings.remove(REQUIRE_USERS);
    Ok(Some(settings))
}

/// The removal of the key undoes the deployment that has set it. The flags allow that, if it undoes nothing else.
fn consents(context: &Context<'_>) -> Result<Vec<String>, CommandError> {
    let copies = context.on_all("inspect", |remote, _| remote.read_record(history::PATH))?;
    let history = History::newest(copies.iter().flatten(), &context.file);
    let mut file = context.file.clone();
    file.entries.remove(REQUIRE_USERS);

    let mut undone = history.undone_by(&file);
    undone.retain(|undone| undone.loss(|key| key == PACKAGES || key == REQUIRE_USERS).is_none());
    let losses = undone.iter().filter_map(|undone| undone.loss(|key| key == PACKAGES));
    Ok(losses.flat_map(|loss| loss.consent.flag()).collect())
}

/// How to run the same command with the `provision` of `package`.
fn steps_with(package: &Package, flags: &[String]) -> [Hint; 2] {
    let (path, dir) = (
        package.path.display(),
        format!("holdfast-{}", version::release(&package.version)),
    );
    let (unpack, program) = match package.format {
        Format::Deb => (shell_command!["dpkg-deb", "--extract", path, dir], "usr/bin/provision"),
        Format::Tarball => (
            shell_command![
                "tar",
                "-xzf",
                path,
                "--strip-components=1",
                format!("--one-top-level={dir}")
            ],
            "bin/provision",
        ),
    };
    let program = Path::new(&dir).join(program).display().to_string();
    let repeated = ShellCommand::from_words(vec![program])
        .args(&rerun::same_command().words()[1..])
        .args(flags);
    [Hint::run("unpack the package", unpack), Hint::run("then run", repeated)]
}
