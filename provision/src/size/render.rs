//! The result of `provision size` on one screen.

use provision_base::text::{list_words, pluralize};
use sizing::describe_span;

use super::result::{CompactionMode, Resource, Shortage, Sizing, Store};
use crate::config::ByteSize;
use crate::desired::sizing::QUOTA_ADVISED_MAX;
use crate::output::wrap_text;

const WIDTH: usize = 100;
const LABEL_WIDTH: usize = 14;
/// A smaller gain is not worth a defragmentation.
const DEFRAG_GAIN_MIN: u64 = 16 << 20;

pub(super) fn render(sizing: &Sizing) -> String {
    let mut sections = vec![load(sizing), needs(sizing)];
    if !sizing.unknown.is_empty() {
        let rows = sizing.unknown.iter().map(|text| indented("  - ", text));
        sections.push(format!("Not known:\n{}", Vec::from_iter(rows).join("\n")));
    }
    if sizing.settings.is_empty() {
        return sections.join("\n\n");
    }
    sections.push(format!(
        "# For the top of provision.toml or of a cluster's file, or for [settings] of an image.\n\
         # Replace earlier values. In a table such as [storage], leave out \"storage.\".\n{}",
        sizing.settings.join("\n")
    ));
    sections.join("\n\n")
}

fn load(sizing: &Sizing) -> String {
    let load = &sizing.load;
    let live = format!("{} in {}", size(load.live_bytes), pluralize(load.keys as usize, "key"));
    let writes = format!(
        "{} writes a second leave {} a second",
        rate(load.writes_per_second),
        size(load.history_bytes_per_second)
    );
    let Some(store) = &sizing.store else {
        let nodes = pluralize(load.kubernetes_nodes.unwrap_or(0) as usize, "node");
        let rows = [
            (
                "live data",
                format!("{live}: a lease and 30 pods of 10 kB for each node"),
            ),
            ("history", writes),
        ];
        return table(&format!("Assumed for Kubernetes with {nodes}"), &rows);
    };

    let live_trend = trend(load.live_bytes_per_day as f64, "a day");
    let history_trend = load
        .history_rate_change_per_day
        .map_or("the trend of that rate takes a week".to_owned(), |change| {
            format!("that rate {}", trend(change * 30.0, "a second in a month"))
        });
    let history_now = store.history_bytes.map(|bytes| format!("{} now; ", size(bytes)));
    let quota = store.quota_bytes.map(|bytes| format!(" of {}", size(bytes)));
    let rows = [
        ("live data", format!("{live}; it {live_trend}")),
        (
            "history",
            format!("{}{writes}; {history_trend}", history_now.unwrap_or_default()),
        ),
        (
            "quota",
            format!(
                "{}{} in use. {}",
                size(store.used_bytes),
                quota.unwrap_or_default(),
                store.forecast
            ),
        ),
        ("defrag", defrag(store)),
    ];
    let observed = describe_span(store.observed_seconds as f64);
    table(&format!("Observed for {observed} on {}", store.member), &rows)
}

fn trend(bytes: f64, unit: &str) -> String {
    match bytes as i64 {
        0 => "shows no trend".to_owned(),
        more @ 1.. => format!("grows by {} {unit}", size(more.unsigned_abs())),
        less => format!("falls by {} {unit}", size(less.unsigned_abs())),
    }
}

fn defrag(store: &Store) -> String {
    let free = size(store.file_bytes.saturating_sub(store.used_bytes));
    if store.defrag_gain_bytes < DEFRAG_GAIN_MIN {
        format!("gains nothing that lasts: the file has {free} free, which new writes reuse")
    } else {
        format!(
            "gains {}: this load does not reuse that much of the {free} free",
            size(store.defrag_gain_bytes)
        )
    }
}

fn needs(sizing: &Sizing) -> String {
    let (database, machine) = (&sizing.database, &sizing.machine);
    let parts = format!(
        "{} of live data, {} of history",
        size(database.live_bytes),
        size(database.history_bytes)
    );
    let clients = (machine.clients > 0).then(|| format!(" from {}", pluralize(machine.clients, "client")));
    let class = format!(
        "{}, for the class {}: up to {} requests a second{}",
        machine.cpus,
        machine.load_class,
        rate(machine.requests_per_second),
        clients.unwrap_or_default()
    );
    let syncs = format!(
        "{:.0} synced writes a second, for that class; the disk gets up to {} a second",
        machine.syncs_per_second,
        size(machine.disk_bytes_per_second)
    );
    let mut rows = vec![
        (
            "database",
            format!("up to {}: {parts}, and free pages", size(database.file_bytes)),
        ),
        ("quota", quota(sizing)),
        ("compaction", compaction(sizing)),
        (
            "memory",
            format!("{} GiB, for {}", machine.memory_bytes >> 30, machine.memory_reason),
        ),
        ("CPUs", class),
        ("disk", disk(sizing)),
        ("speed", syncs),
    ];
    rows.extend(hosts(sizing));
    if !database.fits {
        rows.truncate(2);
    }

    let load = if sizing.growth == 1.0 {
        "that load".to_owned()
    } else {
        format!("{} times that load", sizing.growth)
    };
    let horizon = sizing
        .horizon_seconds
        .map(|seconds| format!(", with its trend for the next {}", describe_span(seconds as f64)));
    table(&format!("For {load}{}", horizon.unwrap_or_default()), &rows)
}

fn quota(sizing: &Sizing) -> String {
    let database = &sizing.database;
    if !database.fits {
        return format!(
            "none fits: at most {QUOTA_ADVISED_MAX} is supported. Keep less data, or split it over several clusters"
        );
    }
    let present = sizing.store.as_ref().and_then(|store| store.quota_bytes);
    let change = match present {
        Some(present) if present == database.quota_bytes => ", as now".to_owned(),
        Some(present) => format!(" instead of {}", size(present)),
        None => String::new(),
    };
    let percent = (100 * database.file_bytes).div_ceil(database.quota_bytes);
    format!(
        "{}{change}; the database fills up to {percent} % of it",
        size(database.quota_bytes)
    )
}

fn compaction(sizing: &Sizing) -> String {
    let compaction = &sizing.compaction;
    let reach = compaction.undo_seconds.map(|seconds| describe_span(seconds as f64));
    let undo = reach.map_or("holdfast undo reaches all changes".to_owned(), |reach| {
        format!("holdfast undo reaches back {reach}")
    });
    match (compaction.mode, compaction.is_change) {
        (CompactionMode::Kubernetes, _) => format!("Kubernetes compacts this store, so leave the setting; {undo}"),
        (CompactionMode::Off, _) => format!("off, as now; {undo}"),
        (CompactionMode::Revision, _) => format!("by revisions, as now; at this load, {undo}"),
        (CompactionMode::Periodic, false) => format!("periodic, as now; {undo}"),
        (CompactionMode::Periodic, true) => {
            format!("set the retention below. It deletes older history for good: {undo}")
        }
    }
}

fn disk(sizing: &Sizing) -> String {
    let machine = &sizing.machine;
    let mut text = format!("{} GiB free for a full store", machine.disk_bytes >> 30);
    if machine.backups > 0 {
        text += &format!(", {} and a drill", pluralize(machine.backups as usize, "backup"));
    }
    if machine.least_disk_bytes < machine.disk_bytes {
        text += &format!("; {} GiB with fewer backups", machine.least_disk_bytes >> 30);
    }
    if let Some(archive) = &machine.archive {
        let (span, bytes) = (describe_span(archive.seconds as f64), size(archive.bytes));
        let place = if archive.is_included {
            "of that"
        } else {
            "in the bucket"
        };
        text += &format!(". An archive of {span} takes up to {bytes} {place}");
    }
    text
}

/// One row for each group of hosts that lack the same.
fn hosts(sizing: &Sizing) -> Vec<(&'static str, String)> {
    let mut groups: Vec<(Vec<&str>, String)> = Vec::new();
    for host in sizing.hosts.iter().filter(|host| host.is_measured) {
        let lacks = Vec::from_iter(host.lacks.iter().map(shortage)).join("; ");
        match groups.iter_mut().find(|(_, other)| *other == lacks) {
            Some((names, _)) => names.push(&host.name),
            None => groups.push((vec![&host.name], lacks)),
        }
    }

    let describe = |(names, lacks): (Vec<&str>, String)| {
        let verb = if names.len() == 1 { "lacks" } else { "lack" };
        let lacks = if lacks.is_empty() { "nothing" } else { &lacks };
        format!("{} {verb} {lacks}", list_words(&names))
    };
    let alternative = sizing.alternative.as_ref().map(|other| {
        format!(
            "or keep their memory and disks, with a quota of {} and a retention of {}; holdfast undo then reaches back {}",
            other.quota,
            other.retention,
            describe_span(other.retention.as_duration().as_secs_f64())
        )
    });
    let labels = ["hosts"].into_iter().chain(std::iter::repeat(""));
    labels
        .zip(groups.into_iter().map(describe).chain(alternative))
        .collect()
}

fn shortage(shortage: &Shortage) -> String {
    let Shortage {
        resource,
        present,
        needed,
    } = *shortage;
    let sizes = format!("{} instead of {}", size(present), size(needed));
    match resource {
        Resource::Memory => format!("memory ({sizes})"),
        Resource::Cpus => format!("CPUs ({present} instead of {needed})"),
        Resource::Disk => format!("disk space ({sizes})"),
        Resource::DataDisk => format!("space for the data without its backups ({sizes})"),
        Resource::BackupDisk => format!("space for backups ({sizes})"),
        Resource::Syncs => format!("synced writes ({present} instead of {needed} a second)"),
    }
}

fn table(heading: &str, rows: &[(&str, String)]) -> String {
    let rows = rows
        .iter()
        .map(|(label, text)| indented(&format!("{:LABEL_WIDTH$}", format!("  {label}")), text));
    format!("{heading}:\n{}", Vec::from_iter(rows).join("\n"))
}

fn indented(label: &str, text: &str) -> String {
    let separator = format!("\n{}", " ".repeat(label.len()));
    format!("{label}{}", wrap_text(text, WIDTH - label.len()).join(&separator))
}

fn size(bytes: u64) -> String {
    ByteSize::from_bytes(bytes).rounded()
}

fn rate(per_second: f64) -> String {
    let decimals = if per_second == 0.0 || per_second >= 10.0 { 0 } else { 2 };
    format!("{per_second:.decimals$}")
}
