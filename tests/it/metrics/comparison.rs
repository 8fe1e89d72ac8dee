//! Compares all metrics of a Holdfast member with those of an etcd member that went through the same events.
//!
//! Types, label names and buckets must be equal. So must the value of a gauge, and the increase of a counter or of a
//! histogram's count. The exceptions are read from `docs/reference/metrics.md`, so that page lists all of them.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_tests::tools::checkout;

use super::scrape::{Scrape, Series};

/// Gauges that only grow, and whose value at the start differs.
const CUMULATIVE_GAUGES: [&str; 3] = [
    "etcd_disk_wal_write_bytes_total",
    "etcd_server_proposals_applied_total",
    "etcd_server_proposals_committed_total",
];
/// The only histogram that does not measure time, so that its buckets and its sum are deterministic.
const LEASE_TTLS: &str = "etcd_debugging_lease_ttl_total";
/// The labels whose values are ids of members.
const ID_LABELS: [&str; 5] = ["From", "Local", "Remote", "To", "server_id"];

/// How much of a metric is compared, in descending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Strictness {
    Exact,
    ZeroOrNot,
    NoValues,
    /// Holdfast must not have the metric.
    Absent,
}

/// The selectors of the series that are not compared exactly.
pub(super) struct Exceptions(Vec<(Series, Strictness)>);

impl Exceptions {
    pub(super) fn documented() -> Exceptions {
        let page = std::fs::read_to_string(checkout().join("docs/reference/metrics.md")).expect("the page");
        let (introduction, _) = page.split_once("-->").expect("a marker");
        let mut exceptions = Exceptions(Vec::new());
        for row in introduction.lines().filter(|line| line.starts_with("| `")) {
            let cells: Vec<&str> = row.split(" | ").collect();
            let strictness = match cells[1] {
                "zero or not" => Strictness::ZeroOrNot,
                "no values" => Strictness::NoValues,
                "absent" => Strictness::Absent,
                other => panic!("unknown comparison {other:?}"),
            };
            let selectors = cells[0].replace("\\|", "|");
            exceptions.add(selectors.split('`').skip(1).step_by(2), strictness);
        }
        exceptions
    }

    pub(super) fn add<'a>(&mut self, selectors: impl IntoIterator<Item = &'a str>, strictness: Strictness) {
        self.0
            .extend(selectors.into_iter().map(|it| (Series::parse(it), strictness)));
    }

    fn strictness(&self, series: &Series) -> Strictness {
        let matching = self.0.iter().filter(|(selector, _)| selector.selects(series));
        matching
            .map(|(_, strictness)| *strictness)
            .max()
            .unwrap_or(Strictness::Exact)
    }
}

/// What a metric consists of, apart from its values.
#[derive(Debug, Default, PartialEq)]
struct Shape {
    kind: String,
    labels: BTreeSet<String>,
    bounds: BTreeSet<String>,
}

/// A member's metrics in a form that does not depend on ids or on the start of its cluster.
pub(super) struct Observation {
    shapes: BTreeMap<String, Shape>,
    /// Values of gauges, and increases of the others. A histogram's count has the name of the histogram.
    quantities: BTreeMap<Series, f64>,
}

impl Observation {
    /// `ids` has the ids of the original members, in hexadecimal.
    pub(super) fn new(before: &Scrape, after: &Scrape, ids: &[String]) -> Observation {
        let mut shapes: BTreeMap<String, Shape> = BTreeMap::new();
        let mut quantities = BTreeMap::new();
        for (series, value) in after.samples.iter().filter(|(it, _)| !it.name.starts_with("holdfast_")) {
            let (name, suffix) = if after.types.contains_key(&series.name) {
                (series.name.as_str(), "")
            } else {
                series.name.rsplit_once('_').expect("a sample of a histogram")
            };
            let shape = shapes.entry(name.to_owned()).or_default();
            shape.kind.clone_from(&after.types[name]);
            shape.labels.extend(series.labels.keys().cloned());
            let mut key = series.clone();
            if let Some(bound) = key.labels.get_mut("le") {
                // Go writes large numbers with an exponent.
                if bound.contains('e') {
                    *bound = bound.parse::<f64>().expect("a number").to_string();
                }
                shape.bounds.insert(bound.clone());
            }
            match suffix {
                "" | "count" => name.clone_into(&mut key.name),
                _ if name == LEASE_TTLS => {}
                _ => continue,
            }
            for label in ID_LABELS {
                if let Some(id) = key.labels.get_mut(label) {
                    let index = ids.iter().position(|known| known == id);
                    *id = index.map_or_else(
                        || if id == "0" { "none" } else { "new" }.to_owned(),
                        |it| it.to_string(),
                    );
                }
            }
            let is_absolute = shape.kind == "gauge" && !CUMULATIVE_GAUGES.contains(&name);
            let base = before.samples.get(series).filter(|_| !is_absolute);
            *quantities.entry(key).or_default() += value - base.unwrap_or(&0.0);
        }
        Observation { shapes, quantities }
    }

    /// Whether any selected series has increased, or is a gauge other than 0.
    pub(super) fn has_moved(&self, selector: &str) -> bool {
        let selector = Series::parse(selector);
        self.quantities
            .iter()
            .any(|(series, value)| selector.selects(series) && *value != 0.0)
    }

    /// Drops the values of everything but gauges.
    pub(super) fn keep_only_gauges(&mut self) {
        let is_gauge = |name: &str| self.shapes.get(name).is_some_and(|shape| shape.kind == "gauge");
        self.quantities.retain(|series, _| is_gauge(&series.name));
    }

    /// Describes how this observation of Holdfast differs from that of etcd. A missing series counts as 0.
    pub(super) fn differences(&self, etcd: &Observation, exceptions: &Exceptions) -> Vec<String> {
        let mut found = Vec::new();
        for (name, expected) in &etcd.shapes {
            let is_excepted = exceptions.strictness(&Series::parse(name)) == Strictness::Absent;
            match self.shapes.get(name) {
                Some(_) if is_excepted => found.push(format!("{name} is documented as absent")),
                Some(shape) if shape != expected => found.push(format!("{name} is {shape:?}, in etcd {expected:?}")),
                // A metric with labels appears with its first event, so its values decide.
                None if !is_excepted && expected.labels.iter().all(|label| label == "le") => {
                    found.push(format!("{name} is missing"));
                }
                _ => {}
            }
        }
        let all: BTreeSet<&Series> = self.quantities.keys().chain(etcd.quantities.keys()).collect();
        for series in all {
            let [ours, theirs] = [self, etcd].map(|it| it.quantities.get(series).copied().unwrap_or(0.0));
            let agrees = ours == theirs
                || match exceptions.strictness(series) {
                    Strictness::Exact => false,
                    Strictness::ZeroOrNot => ours != 0.0 && theirs != 0.0,
                    Strictness::NoValues | Strictness::Absent => true,
                };
            if !agrees {
                found.push(format!("{series} is {ours}, in etcd {theirs}"));
            }
        }
        found
    }
}
