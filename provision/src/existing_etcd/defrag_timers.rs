//! The operator's timers that defragment etcd. After an adoption they would do so beside `holdfast-defrag.timer`, without
//! its lock and its safety checks.

use crate::config::HttpUrl;
use crate::host::systemd::{self, unit_files::split_words};
use crate::host::{HostError, Target, UnitAction, parse_directives};

#[derive(Debug, Default)]
pub(crate) struct DefragTimers {
    /// These only run `etcdctl defrag`, so an adoption turns them off.
    pub(crate) replaced: Vec<String>,
    /// These may do more, such as a compaction without which the database would fill up.
    pub(crate) kept: Vec<String>,
}

#[derive(Debug, PartialEq)]
enum Work {
    OnlyDefrag,
    DefragAndMore,
    Other,
}

impl DefragTimers {
    /// With `has_other_etcd`, a timer may be meant for a server that the adoption leaves alone. `own` has the client URLs of
    /// this cluster.
    pub(crate) fn find(has_other_etcd: bool, own: &[HttpUrl]) -> Result<DefragTimers, HostError> {
        let list = ["list-units", "--type=timer", "--state=active", "--no-legend", "--plain"];
        let listed = systemd::control().args(list).run()?.stdout_text();
        let names = listed.lines().filter_map(|line| line.split_whitespace().next());

        let mut timers = DefragTimers::default();
        for timer in names.filter(|name| !name.starts_with("holdfast-")) {
            // A timer whose service has no file runs nothing.
            let service = systemd::unit_property(timer, "Unit")?;
            let text = systemd::control()
                .args(["cat", "--", &service])
                .run_unchecked()?
                .stdout_text();
            let is_enabled = || systemd::unit_property(timer, "UnitFileState").map(|state| state == "enabled");
            match work_of(timer, &text) {
                Work::OnlyDefrag if !has_other_etcd && names_only(own, &text) && is_enabled()? => {
                    timers.replaced.push(timer.to_owned());
                }
                Work::OnlyDefrag | Work::DefragAndMore => timers.kept.push(timer.to_owned()),
                Work::Other => {}
            }
        }
        Ok(timers)
    }

    pub(crate) fn step(&self) -> Option<String> {
        let names = self.replaced.join(" and ");
        (!names.is_empty()).then(|| format!("disable {names}, because holdfast-defrag.timer takes over"))
    }

    pub(crate) fn warnings(&self) -> impl Iterator<Item = String> {
        self.kept.iter().map(|timer| {
            format!(
                "{timer} keeps running beside holdfast-defrag.timer, because it may do more than defragment this \
                 member. If it does not, run: systemctl disable --now {timer}"
            )
        })
    }
}

/// Stops and disables the `timers`.
pub(crate) fn turn_off(timers: &[String]) -> Result<(), HostError> {
    run(timers, [UnitAction::Stop, UnitAction::Disable])
}

pub(crate) fn turn_on(timers: &[String]) -> Result<(), HostError> {
    run(timers, [UnitAction::Enable, UnitAction::Start])
}

fn run(timers: &[String], actions: [UnitAction; 2]) -> Result<(), HostError> {
    for timer in timers {
        // The operator may have removed it since.
        if systemd::unit_property(timer, "LoadState")? == "loaded" {
            for action in actions {
                systemd::run_unit_action(&Target::Live, timer, action)?;
            }
            systemd::reload()?;
        }
    }
    Ok(())
}

/// `service` is the text of the unit that the timer starts, with its drop-ins.
fn work_of(timer: &str, service: &str) -> Work {
    let directives = parse_directives(service);
    let commands = directives
        .iter()
        .filter(|it| it.key.starts_with("Exec") && !it.value.is_empty());
    let commands = Vec::from_iter(commands.map(|it| it.value.as_str()));

    let is_defrag = |command: &&str| {
        let words = split_words(command);
        let program = words.first().and_then(|path| path.rsplit('/').next());
        let has = |word: &str| words.iter().any(|it| it == word);
        program == Some("etcdctl") && has("defrag") && !has(";")
    };
    let text = format!("{timer} {}", commands.join(" "));
    if !commands.is_empty() && commands.iter().all(is_defrag) {
        Work::OnlyDefrag
    } else if text.contains("etcd") && text.contains("defrag") {
        Work::DefragAndMore
    } else {
        Work::Other
    }
}

/// Whether each endpoint that the text of a service names is one of `own`, or on loopback.
fn names_only(own: &[HttpUrl], service: &str) -> bool {
    let is_own = |endpoint: &str| {
        let authority = endpoint.rsplit("://").next().unwrap_or_default().trim_end_matches('/');
        let url = format!("http://{authority}").parse::<HttpUrl>();
        url.is_ok_and(|url| {
            own.iter()
                .any(|own| own.port() == url.port() && (url.is_loopback() || own.host() == url.host()))
        })
    };
    let words = service.split(|letter: char| letter.is_whitespace() || "=\"'\\".contains(letter));
    let words = Vec::from_iter(words.filter(|word| !word.is_empty()));
    let lists = words
        .windows(2)
        .filter(|pair| ["--endpoints", "ETCDCTL_ENDPOINTS"].contains(&pair[0]));
    lists.flat_map(|pair| pair[1].split(',')).all(is_own)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timer_of_another_cluster_stays() {
        let own = ["https://10.0.0.1:2379".parse().expect("a URL")];
        for (flags, is_own) in [
            ("", true),
            ("--endpoints=https://10.0.0.1:2379,localhost:2379", true),
            ("--endpoints https://10.0.0.1:2379,10.9.0.1:2379", false),
            ("--endpoints=127.0.0.1:2479", false),
            ("--endpoints=${OTHERS}", false),
        ] {
            assert_eq!(
                names_only(&own, &format!("ExecStart=etcdctl {flags} defrag")),
                is_own,
                "{flags}"
            );
        }
    }

    #[test]
    fn only_a_timer_that_does_nothing_else_is_replaced() {
        let check =
            |timer: &str, lines: &str, expected| assert_eq!(work_of(timer, &format!("[Service]\n{lines}")), expected);
        let defrag = "ExecStart=/usr/bin/etcdctl --endpoints=http://[::1]:2379 \\\n  defrag\n";

        check("weekly.timer", defrag, Work::OnlyDefrag);
        check(
            "weekly.timer",
            &format!("ExecStartPre=etcdctl compaction 5\n{defrag}"),
            Work::DefragAndMore,
        );
        check(
            "weekly.timer",
            "ExecStart=/bin/sh -c 'etcdctl defrag && backup'",
            Work::DefragAndMore,
        );
        check(
            "etcd-defrag.timer",
            "ExecStart=/usr/local/bin/maintain",
            Work::DefragAndMore,
        );
        check(
            "btrfs-defrag.timer",
            "ExecStart=/usr/bin/btrfs filesystem defrag /",
            Work::Other,
        );
        check(
            "etcd-backup.timer",
            "ExecStart=etcdctl snapshot save /srv/a.db",
            Work::Other,
        );
    }
}
