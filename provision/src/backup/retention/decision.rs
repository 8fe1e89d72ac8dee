//! The one function that decides what is removed.

use std::collections::BTreeSet;
use std::time::Duration;

use super::history::{self, Fate};
use super::input::{Listing, Policy, Space};
use super::outcome::{Item, KeepReason, Plan, Subject, Verdict};
use super::schedule;
use super::space::{Ranked, share_disk};
use crate::backup::stored::snapshot::Mark;
use crate::backup::stored::{BackupName, UnixTime, start_of};
use crate::config::{Retention, StoragePrefix};

/// Even this retention keeps the newest verified backup, and those that a restore or a rollback protects.
const NO_RETENTION: Retention = Retention {
    hourly: 0,
    daily: 0,
    weekly: 0,
};
/// For this long after a restore, nothing from before it gives way.
const RESTORE_TIME: Duration = Duration::from_secs(3600);

pub(crate) fn plan(listing: &Listing, space: Space, policy: &Policy<'_>) -> Plan {
    let mut ranked = rank(listing, policy);
    let mut plan = match space {
        Space::Disk(disk) => share_disk(&mut ranked, disk, policy.settings),
        // A removal may free nothing there, and a bucket may have the only copy of a backup. So no backup gives way.
        Space::Exhausted => {
            if ranked.expired.is_empty() {
                let oldest = ranked.history.iter_mut().take(1).flatten();
                oldest.for_each(|item| item.verdict = Verdict::Displaced);
            }
            Plan::default()
        }
        Space::Unknown => Plan::default(),
    };

    let Ranked {
        expired,
        history,
        older,
        newest_parts,
        fixed,
        ..
    } = ranked;
    let history = history.into_iter().flatten();
    plan.items = Vec::from_iter(
        expired
            .into_iter()
            .chain(history)
            .chain(older)
            .chain(newest_parts)
            .chain(fixed),
    );

    // What stays is listed by its age.
    plan.items.sort_by_key(|item| {
        item.stays().then(|| match &item.subject {
            Subject::Backup { name, .. } => (false, name.unix_seconds),
            Subject::Part(part) => (true, part.times()[0].0),
        })
    });
    assert_best_backups_stay(listing, &plan, policy.clock.now);
    plan
}

/// Sorts the listing into the order in which it gives way.
fn rank(listing: &Listing, policy: &Policy<'_>) -> Ranked {
    let since = history::retained_since(listing, policy);
    let metas = listing.archives.iter().flat_map(|archive| {
        let plausible = archive
            .store
            .metas()
            .filter(|meta| meta.usable_from() <= archive.store.horizon);
        plausible.filter_map(|meta| Some((BackupName::parse(&meta.name)?, meta.usable_from())))
    });
    let is_own = |name: &BackupName| {
        listing
            .backups
            .get(name)
            .is_some_and(|backup| backup.quality.content().is_some())
    };
    let within_keep = Vec::from_iter(metas.filter(|(name, time)| is_own(name) && *time > since));

    // 1. A backup stays for its own sake, or for the archive.
    let mut reasons = schedule::reasons(&listing.backups, policy.settings.retention, policy);
    let is_base = |name: &BackupName| listing.backups[name].mark == Some(Mark::ArchiveBase);
    let mut for_archive = history::needed_backups(listing, &[since], &|_| true, policy).remove(0);
    for_archive.extend(within_keep.iter().map(|(name, _)| name).filter(|name| is_base(name)));
    for (name, reason) in &mut reasons {
        *reason = reason.or(for_archive.contains(name).then_some(KeepReason::ArchiveBase));
    }

    // 2. The archive can be cut at each backup that stays.
    let stays = |name| reasons.get(&name).is_none_or(Option::is_some);
    let later_cuts = within_keep
        .iter()
        .filter(|(name, _)| stays(*name))
        .map(|(_, time)| *time);
    let cuts = Vec::from_iter(BTreeSet::from_iter(later_cuts.chain([since])));
    let needed = history::needed_backups(listing, &cuts, &stays, policy);
    let mut ranked = Ranked {
        history: Vec::from_iter(cuts[1..].iter().map(|_| Vec::new())),
        ..Ranked::default()
    };
    for (fate, mut item) in history::parts(listing, &cuts, &stays, policy) {
        let is_spared = matches!(&item.subject, Subject::Part(part) if is_just_replaced(part.store, policy));
        match fate {
            Fate::Cut(0) => {
                item.verdict = Verdict::Expired;
                ranked.expired.push(item);
            }
            _ if is_spared => ranked.fixed.push(item),
            Fate::Cut(number) => ranked.history[number - 1].push(item),
            Fate::Newest => ranked.newest_parts.push(item),
            Fate::Protected(_) => ranked.fixed.push(item),
        }
    }

    // 3. A backup that only the archive needs goes with its part. The other older backups follow the whole history.
    let mut without_archive = Vec::new();
    let essential = schedule::reasons(&listing.backups, NO_RETENTION, policy);
    for (name, reason) in reasons.iter().map(|(name, reason)| (*name, *reason)) {
        let item = Item {
            subject: Subject::Backup {
                name,
                is_base: is_base(&name) || reason == Some(KeepReason::ArchiveBase),
            },
            bytes: listing.backups[&name].bytes,
            verdict: reason.map_or(Verdict::Expired, Verdict::Stays),
        };
        let gives_way = |reason| matches!(reason, KeepReason::BeforeUpgrade | KeepReason::LastManual);
        let is_essential = essential[&name].is_some_and(|reason| !gives_way(reason));
        let is_spared = listing.backups[&name]
            .quality
            .content()
            .is_some_and(|(store, _)| is_just_replaced(store, policy));
        let last_need = needed.iter().rposition(|names| names.contains(&name));
        match reason {
            None => ranked.expired.push(item),
            _ if is_essential || is_spared || last_need == Some(cuts.len() - 1) => ranked.fixed.push(item),
            Some(KeepReason::ArchiveBase) => match last_need {
                Some(number) => ranked.history[number].push(item),
                None => without_archive.push(vec![item]),
            },
            Some(_) => ranked.older.push(item),
        }
    }

    // An archiver that lags leaves backups that no segment continues. They must not outlast those of the schedule.
    ranked.history.splice(..0, without_archive);
    ranked.history.retain(|step| !step.is_empty());
    ranked.growth = history::growth_since_newest(listing, &Vec::from_iter(&ranked.newest_parts));
    ranked
}

/// Whether the member's incarnation has just replaced `store`. The operator may then still have to go further back.
fn is_just_replaced(store: StoragePrefix, policy: &Policy<'_>) -> bool {
    let is_young = |start: UnixTime| start.0.abs_diff(policy.clock.now) < RESTORE_TIME.as_secs();
    store.incarnation != policy.incarnation && policy.incarnation.map(start_of).is_some_and(is_young)
}

/// These hold for any listing, so a failure is a bug, and ends the run before anything is removed.
fn assert_best_backups_stay(listing: &Listing, plan: &Plan, now: u64) {
    let removed = BTreeSet::from_iter(plan.items.iter().filter(|item| !item.stays()).filter_map(Item::backup));
    let revision = |name: &BackupName| Some(listing.backups[name].quality.content()?.1);
    let kept = listing.backups.keys().filter(|name| !removed.contains(name));
    assert_eq!(
        kept.filter_map(revision).max(),
        listing.backups.keys().filter_map(revision).max(),
        "the highest revision is removed"
    );

    let newest_trusted = listing.backups.iter().rfind(|(_, backup)| backup.quality.is_trusted());
    assert!(
        newest_trusted.is_none_or(|(name, _)| !removed.contains(name)),
        "the newest trusted backup is removed"
    );
    assert!(
        removed.iter().all(|name| name.unix_seconds <= now),
        "a future-dated backup is removed"
    );
}
