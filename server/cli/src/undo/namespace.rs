//! Refuses an undo with `--namespace` after which the namespace would be missing, or be deleted again by Kubernetes.

use super::Target;
use super::arguments::Arguments;
use super::plan::Plan;
use super::session::Session;
use crate::keys::kubernetes::{Namespace, deletion_time};
use crate::keys::pages::{self, PagedRange};
use crate::keys::{KeySelector, display};
use crate::{CommandError, time_format};

pub(super) async fn check(
    session: &mut Session<'_>,
    arguments: &Arguments,
    target: &Target,
    plan: &Plan,
    namespace: &Namespace,
) -> Result<(), CommandError> {
    let (key, name, then) = (namespace.key(), namespace.name(), target.describe());
    if !plan.has_target_keys {
        let now = if plan.has_no_keys() { ", and has none now" } else { "" };
        return Err(CommandError::usage(format!(
            "the namespace {name} had no key at {then}{now}; {}",
            target.advice(arguments, &display::key(&key))
        )));
    }

    let mut fetch = async |request| target.page(session, request).await;
    let mut range = PagedRange::open(&KeySelector::single(&key), target.revision, &mut fetch).await?;
    if let Some(second) = range.next(fetch).await?.and_then(|pair| deletion_time(&pair.value)) {
        return Err(CommandError::usage(format!(
            "the namespace {name} was already Terminating at {then}; go back to before {}, when it was deleted",
            time_format::format_utc(second)
        )));
    }

    if plan.steps.iter().all(|step| step.key != key) {
        let read = session.call(async |connection| pages::get(connection, &key, 0).await);
        let read = read.await;
        let (current, _) = read.map_err(|status| session.call_failure("read a key", &status))?;
        if current.is_some_and(|pair| deletion_time(&pair.value).is_some()) {
            return Err(CommandError::usage(format!(
                "the namespace {name} would stay Terminating, so Kubernetes would delete its objects again; make a new \
                 plan without --only-deleted or --exclude"
            )));
        }
    }
    Ok(())
}
