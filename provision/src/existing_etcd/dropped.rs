//! Finds the directives of etcd's unit that have an effect, and that the member does not get.
//!
//! The lists name the directives that need no mention, so that an unknown one is reported.

use std::path::Path;

use super::inheritance::is_dependency;
use super::network_filter::is_filter;
use super::next_start::Source;
use crate::host::Directive;

/// The stand-in has `Before=`. The others make up the process, whose settings become provision.toml.
const CARRIED_OVER: &str =
    "Before ExecStart Environment EnvironmentFile PassEnvironment UnsetEnvironment WorkingDirectory";
/// These describe etcd's unit, or say how systemd supervises etcd's binary.
const SUPERVISION: &str = "Description Documentation SourcePath Type NotifyAccess PIDFile GuessMainPID RemainAfterExit \
    Restart RestartSec RestartSteps RestartMaxDelaySec RestartPreventExitStatus RestartForceExitStatus SuccessExitStatus \
    StartLimitInterval StartLimitIntervalSec StartLimitBurst TimeoutSec TimeoutStartSec TimeoutStopSec WatchdogSec \
    KillMode KillSignal SendSIGKILL PermissionsStartOnly SyslogIdentifier";
/// The member has its own account and directories, and a sandbox that is at least as strict in these respects.
const SANDBOX: &str = "User Group UMask StateDirectory StateDirectoryMode RuntimeDirectory RuntimeDirectoryMode \
    ConfigurationDirectory ConfigurationDirectoryMode ReadWritePaths ReadWriteDirectories NoNewPrivileges ProtectSystem \
    ProtectHome PrivateTmp PrivateDevices ProtectClock ProtectKernelTunables ProtectKernelModules ProtectKernelLogs \
    ProtectControlGroups RestrictNamespaces RestrictRealtime RestrictSUIDSGID LockPersonality MemoryDenyWriteExecute \
    RemoveIPC CapabilityBoundingSet SystemCallArchitectures";
/// Assignments that repeat systemd's default.
const DEFAULTS: [(&str, &str); 5] = [
    ("DefaultDependencies", "yes"),
    ("Slice", "system.slice"),
    ("StandardOutput", "journal"),
    ("StandardError", "journal"),
    ("StandardError", "inherit"),
];
/// The values of keys that begin like these are not printed.
const SECRETS: [&str; 2] = ["SetCredential", "StandardInput"];

const BEFORE_START: [&str; 2] = ["ExecCondition", "ExecStartPre"];
const STORAGE_PROGRAMS: &str = "mount systemd-mount cryptsetup systemd-cryptsetup cryptdisks_start clevis losetup mdadm \
    vgchange lvchange zpool zfs drbdadm iscsiadm nvme rbd";
const FIREWALL_PROGRAMS: &str = "iptables ip6tables iptables-restore ip6tables-restore iptables-nft iptables-legacy nft ipset \
    ufw firewall-cmd";
/// Programs that attach no storage.
const PLAIN_PROGRAMS: &str = "mkdir chown chgrp chmod install touch rm test mountpoint sleep echo true";
/// Further programs that set up no firewall.
const TUNING_AND_PROBES: &str = "ionice renice chrt taskset chattr restorecon cp ln logger curl etcdctl";
const SHELLS: &str = "sh bash dash";
/// The directives whose commands run at each start.
pub(crate) const START_COMMANDS: [&str; 4] = ["ExecCondition", "ExecStartPre", "ExecStart", "ExecStartPost"];

fn has_word(list: &str, word: &str) -> bool {
    list.split_whitespace().any(|listed| listed == word)
}

/// The directives of `[Unit]` and `[Service]` that no later empty assignment has reset. Dependencies cannot be reset.
pub(super) fn in_effect(directives: Vec<Directive>) -> Vec<Directive> {
    // An empty condition resets those of all kinds, and so does an empty assertion.
    fn family(key: &str) -> &str {
        let mut families = ["Condition", "Assert"].into_iter();
        families.find(|family| key.starts_with(family)).unwrap_or(key)
    }

    let mut kept: Vec<Directive> = Vec::new();
    for directive in directives {
        let is_dependency = is_dependency(&directive.key);
        let is_read = directive.section == "Unit" || (directive.section == "Service" && !is_dependency);
        if !is_read || directive.key.starts_with("X-") {
            continue;
        }
        if !directive.value.is_empty() {
            kept.push(directive);
        } else if !is_dependency {
            kept.retain(|earlier| family(&earlier.key) != family(&directive.key));
        }
    }
    kept
}

/// The directives to name, as they are written. Dependencies and network filters are not among them.
pub(super) fn with_effect(directives: &[Directive]) -> Vec<String> {
    let needs_mention = |Directive { key, value, .. }: &&Directive| {
        let is_listed = [CARRIED_OVER, SUPERVISION, SANDBOX]
            .iter()
            .any(|list| has_word(list, key));
        !is_listed && !is_dependency(key) && !is_filter(key) && !DEFAULTS.contains(&(key, value))
    };
    directives.iter().filter(needs_mention).map(describe).collect()
}

fn describe(Directive { key, value, .. }: &Directive) -> String {
    let is_secret = SECRETS.iter().any(|prefix| key.starts_with(prefix));
    format!("{key}={}", if is_secret { "(not shown)" } else { value })
}

/// The first command that runs a program for attaching storage, also in a wrapper shell around etcd.
pub(super) fn storage_command(directives: &[Directive]) -> Option<String> {
    let starts =
        |directive: &&Directive| BEFORE_START.contains(&directive.key.as_str()) || directive.key == "ExecStart";
    let attaches = |directive: &&Directive| programs(&directive.value).any(|name| has_word(STORAGE_PROGRAMS, name));
    directives.iter().filter(starts).find(attaches).map(describe)
}

/// The first directive that restricts who reaches etcd, and that the member cannot inherit: a network namespace, or a
/// command that sets up a firewall at each start.
pub(super) fn network_restriction(directives: &[Directive]) -> Option<String> {
    let private = directives.iter().rfind(|directive| directive.key == "PrivateNetwork");
    let restricts = |Directive { key, value, .. }: &&Directive| {
        let starts = START_COMMANDS.contains(&key.as_str());
        key == "NetworkNamespacePath" || starts && programs(value).any(|name| has_word(FIREWALL_PROGRAMS, name))
    };
    let private = private.filter(|directive| !is_off(&directive.value));
    private.or_else(|| directives.iter().find(restricts)).map(describe)
}

fn is_off(value: &str) -> bool {
    has_word("0 no n false f off", &value.to_lowercase())
}

/// The commands of a start that may set up a firewall unnoticed: scripts and unknown programs that have the privileges
/// for it. A script of etcd's own user, such as one that waits for etcd's health, cannot.
pub(super) fn possible_firewalls(directives: &[Directive]) -> Vec<&Directive> {
    let last = |key: &str| {
        let directive = directives.iter().rfind(|directive| directive.key == key);
        directive.map(|directive| directive.value.as_str())
    };
    let is_on = |key: &str| last(key).is_some_and(|value| !is_off(value));
    let is_root = last("User").map_or(!is_on("DynamicUser"), |user| has_word("root 0", user));
    let has_capability = directives.iter().any(|Directive { key, value, .. }| {
        key == "AmbientCapabilities" && (value.starts_with('~') || value.to_uppercase().contains("CAP_NET_ADMIN"))
    });

    let may_set_up = |Directive { key, value, .. }: &&Directive| {
        if !START_COMMANDS.contains(&key.as_str()) {
            return false;
        }
        let is_main = key == "ExecStart";
        let files = words(value).filter(|word| word.starts_with('/'));
        let mut scripts = Vec::from_iter(files.filter_map(|path| Source::file(Path::new(path))));
        scripts.retain(|file| file.text.starts_with("#!"));

        // etcd's binary may have any name.
        let is_known = |name: &str| {
            let lists = [PLAIN_PROGRAMS, TUNING_AND_PROBES, SHELLS];
            is_main
                || lists
                    .iter()
                    .any(|list| has_word(list, name.trim_end_matches(['"', '\''])))
        };
        let is_opaque = !scripts.is_empty() || passes_file_to_shell(value) || !programs(value).all(is_known);

        let mut prefixes = value.chars().take_while(|prefix| "-+@!:".contains(*prefix));
        let skips_user = prefixes.any(|prefix| "+!".contains(prefix)) || (!is_main && is_on("PermissionsStartOnly"));
        let has_sudo = |text: &str| words(text).any(|word| file_name(word) == "sudo");
        let uses_sudo = has_sudo(value) || scripts.iter().any(|script| has_sudo(&script.text));
        is_opaque && (is_root || has_capability || skips_user || uses_sudo)
    };
    directives.iter().filter(may_set_up).collect()
}

/// Whether a shell in `command` runs a file instead of the argument of `-c`.
fn passes_file_to_shell(command: &str) -> bool {
    let is_inline = |option: &str| option.starts_with('-') && !option.starts_with("--") && option.contains('c');
    let mut shells = words(command).enumerate();
    shells.any(|(position, word)| {
        let mut options = words(command)
            .skip(position + 1)
            .take_while(|word| word.starts_with('-'));
        has_word(SHELLS, file_name(word.trim_start_matches('-'))) && !options.any(is_inline)
    })
}

/// The words of a command or a script. Paths are without systemd's prefixes.
fn words(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split([' ', '\t', '\n', '"', '\'', ';', '&', '|', '(', ')']);
    words.filter(|word| !word.is_empty()).map(|word| {
        let bare = word.trim_start_matches(['-', '+', '@', '!', ':']);
        if bare.starts_with('/') { bare } else { word }
    })
}

fn file_name(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

/// The first command before etcd's start that could attach storage, such as a script.
pub(super) fn unknown_command(directives: &[Directive]) -> Option<String> {
    let precedes = |directive: &&Directive| BEFORE_START.contains(&directive.key.as_str());
    let is_unknown = |directive: &&Directive| programs(&directive.value).any(|name| !has_word(PLAIN_PROGRAMS, name));
    directives.iter().filter(precedes).find(is_unknown).map(describe)
}

/// The file names of the programs in a command line, including those in the argument of `sh -c`.
fn programs(command: &str) -> impl Iterator<Item = &str> {
    let commands = command
        .split([';', '&', '|'])
        .flat_map(|part| part.split(" -c ").flat_map(|it| it.split(" -ec ")));
    commands.filter_map(|command| {
        let first = command
            .trim_start_matches([' ', '"', '\'', '-', '+', '@', '!', ':'])
            .split(' ')
            .next()?;
        first.rsplit('/').next().filter(|name| !name.is_empty())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::parse_directives;

    fn unit(text: &str) -> Vec<Directive> {
        in_effect(parse_directives(&text.replace(" / ", "\n")))
    }

    #[track_caller]
    fn check(text: &str, expected: &[&str]) {
        assert_eq!(with_effect(&unit(text)), expected);
    }

    #[test]
    fn directives_without_effect_on_the_member_are_not_named() {
        check(
            "[Unit] / Description=etcd / After=a.service / Before=b.service / X-Owner=me",
            &[],
        );
        check(
            "[Service] / Type=notify / User=etcd / ExecStart=/bin/etcd / StandardOutput=journal",
            &[],
        );
        check("[Install] / WantedBy=multi-user.target / [X-Fleet] / Global=true", &[]);
    }

    #[test]
    fn every_other_directive_is_named() {
        for line in [
            "ExecStartPre=/bin/prepare a b",
            "ExecStopPost=/bin/alert",
            "ConditionPathExists=/data",
            "MemoryMax=1G",
            "LimitNOFILE=40000",
            "PartOf=stack.target",
            "StandardOutput=append:/var/log/etcd",
            "DirectiveOfALaterSystemd=yes",
        ] {
            check(&format!("[Service] / {line}"), &[line]);
        }
        check("[Service] / SetCredential=key:secret", &["SetCredential=(not shown)"]);
    }

    #[test]
    fn empty_assignment_resets_earlier_ones() {
        check(
            "[Service] / ExecStartPre=/a / ExecStartPre= / ExecStartPre=/b",
            &["ExecStartPre=/b"],
        );
        check(
            "[Unit] / ConditionHost=a / AssertHost=b / ConditionPathExists=",
            &["AssertHost=b"],
        );
    }

    #[test]
    fn network_namespaces_and_firewall_commands_are_found() {
        for (lines, is_found) in [
            ("PrivateNetwork=true", true),
            ("PrivateNetwork=true / PrivateNetwork=No", false),
            ("NetworkNamespacePath=/run/netns/db", true),
            (
                "ExecStartPre=+/sbin/iptables -A INPUT -p tcp --dport 2379 -j DROP",
                true,
            ),
            ("ExecStartPost=/bin/sh -c 'sleep 1; nft -f /etc/etcd.nft'", true),
            ("ExecStopPost=/sbin/iptables -F etcd", false),
            ("IPAddressDeny=any", false),
        ] {
            let found = network_restriction(&unit(&format!("[Service] / {lines}")));
            assert_eq!(found.is_some(), is_found, "{lines}");
        }
    }

    #[test]
    fn privileged_scripts_may_set_up_a_firewall() {
        let dir = tempfile::tempdir_in("/tmp").expect("temporary directory");
        for (name, text) in [
            ("script", "#!/bin/sh\n/opt/rules\nexec etcd"),
            ("elevating", "#!/bin/sh\nsudo /opt/rules"),
            ("etcd.yml", "name: a"),
        ] {
            std::fs::write(dir.path().join(name), text).expect("file");
        }
        let is_found = |lines: &str| {
            let lines = lines.replace("DIR", &dir.path().to_string_lossy());
            !possible_firewalls(&unit(&format!("[Service] / {lines}"))).is_empty()
        };

        for lines in [
            "ExecStartPre=/opt/prepare",
            "User=root / ExecCondition=/bin/sh /opt/prepare",
            "User=etcd / ExecStartPost=-+/opt/prepare",
            "User=etcd / PermissionsStartOnly=true / ExecStartPre=/opt/prepare",
            "User=etcd / AmbientCapabilities=CAP_NET_ADMIN / ExecStartPre=/opt/prepare",
            "User=etcd / ExecStartPre=DIR/elevating",
            "ExecStart=-DIR/script",
            "ExecStart=/bin/bash -e start",
            "ExecStart=/bin/sh -c 'DIR/script; exec etcd'",
        ] {
            assert!(is_found(lines), "{lines}");
        }
        for lines in [
            "ExecStart=/usr/local/bin/dcs --config-file DIR/etcd.yml",
            "ExecStart=/bin/bash -c \"GOMAXPROCS=$(nproc) /opt/etcd --name=a\"",
            "ExecStartPre=/bin/sh -c 'mkdir -p /data && chown etcd /data'",
            "ExecStartPost=/usr/bin/ionice -c2 -n0 -p $MAINPID",
            "User=etcd / ExecStartPost=DIR/script",
            "User=etcd / PermissionsStartOnly=true / ExecStart=DIR/script",
            "ExecStopPost=/opt/alert",
        ] {
            assert!(!is_found(lines), "{lines}");
        }
    }

    #[test]
    fn commands_are_classified_by_their_programs() {
        for (line, expected) in [
            ("ExecStartPre=-+/bin/mount /dev/vdb /data", (true, true)),
            (
                "ExecStartPre=/bin/sh -c 'mountpoint /data || mount /data'",
                (true, true),
            ),
            ("ExecStart=/bin/sh -c \"cryptsetup open a b; exec etcd\"", (true, false)),
            ("ExecStartPre=/usr/local/bin/prepare", (false, true)),
            ("ExecStartPre=/bin/mkdir -p /srv/mount", (false, false)),
            ("ExecStart=/usr/bin/etcd --data-dir /zfs", (false, false)),
            ("ExecStopPost=/bin/mount -o remount,ro /data", (false, false)),
        ] {
            let unit = unit(&format!("[Service] / {line}"));
            let found = (storage_command(&unit).is_some(), unknown_command(&unit).is_some());
            assert_eq!(found, expected, "{line}");
        }
    }
}
