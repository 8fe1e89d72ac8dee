//! Parses Prometheus' text format.

use std::collections::BTreeMap;
use std::fmt;
use std::net::TcpStream;

use holdfast_tests::cluster::retry;
use holdfast_tests::http::request;
use holdfast_tests::member::Member;
use tonic::Status;

/// A name with labels. It also serves as a selector.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Series {
    pub(super) name: String,
    /// The values keep their escape sequences.
    pub(super) labels: BTreeMap<String, String>,
}

impl Series {
    pub(super) fn parse(text: &str) -> Series {
        let (name, rest) = text.split_once('{').unwrap_or((text, ""));
        let pairs = rest.strip_suffix("\"}").unwrap_or_default().split("\",");
        let labels = pairs.filter_map(|pair| pair.split_once("=\""));
        Series {
            name: name.to_owned(),
            labels: labels
                .map(|(label, value)| (label.to_owned(), value.to_owned()))
                .collect(),
        }
    }

    /// Whether `series` has this selector's name and labels. A `*` at the end of the name stands for any text, and
    /// `|` separates alternative values of a label.
    pub(super) fn selects(&self, series: &Series) -> bool {
        let has_name = match self.name.strip_suffix('*') {
            Some(prefix) => series.name.starts_with(prefix),
            None => series.name == self.name,
        };
        has_name
            && self.labels.iter().all(|(label, values)| {
                let found = series.labels.get(label);
                found.is_some_and(|found| values.split('|').any(|value| value == found))
            })
    }
}

impl fmt::Display for Series {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let labels: Vec<String> = self
            .labels
            .iter()
            .map(|(label, value)| format!("{label}=\"{value}\""))
            .collect();
        write!(formatter, "{}{{{}}}", self.name, labels.join(","))
    }
}

/// The metrics of a member at one moment.
#[derive(Debug, Default)]
pub(super) struct Scrape {
    /// The type of each metric.
    pub(super) types: BTreeMap<String, String>,
    pub(super) samples: BTreeMap<Series, f64>,
}

impl Scrape {
    pub(super) fn of(member: &Member) -> Scrape {
        let mut scrape = Scrape::default();
        for line in request("GET", &member.endpoint(), "/metrics").body.lines() {
            if let Some(rest) = line.strip_prefix("# TYPE ") {
                let (name, kind) = rest.split_once(' ').expect("a name and a type");
                scrape.types.insert(name.to_owned(), kind.to_owned());
            } else if !line.starts_with('#') {
                let (series, value) = line.rsplit_once(' ').expect("a series and a value");
                scrape
                    .samples
                    .insert(Series::parse(series), value.parse().expect("a number"));
            }
        }
        scrape
    }

    /// `None` if the member is down.
    pub(super) fn if_up(member: &Member) -> Option<Scrape> {
        TcpStream::connect(member.address()).ok().map(|_| Scrape::of(member))
    }

    /// The sum of the selected samples.
    pub(super) fn sum(&self, selector: &str) -> f64 {
        let selector = Series::parse(selector);
        let selected = self.samples.iter().filter(|(series, _)| selector.selects(series));
        selected.map(|(_, value)| value).sum()
    }
}

/// Waits until the sum of the selected samples meets a condition.
pub(super) async fn wait_for(member: &Member, selector: &str, condition: impl Fn(f64) -> bool) {
    retry(async || {
        let value = Scrape::of(member).sum(selector);
        condition(value)
            .then_some(())
            .ok_or_else(|| Status::unknown(format!("{selector} is {value}")))
    })
    .await;
}
