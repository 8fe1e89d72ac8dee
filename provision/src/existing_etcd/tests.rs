//! The processes of three common etcd installations, and the resulting configurations.
//!
//! After an intended change: `UPDATE_GOLDEN=1 cargo test -p provision adopt`, then read the diff.

use std::path::Path;
use std::time::Duration;

use holdfast_tests::tools::{EtcdVersion, etcd_program};

use super::{Settings, effective_settings};
use crate::client::PeerMember;
use crate::client::test_server::rendered_env;
use crate::clock;
use crate::command::CommandError;
use crate::config::{self, ByteSize, Compaction, LeafRole, MemberId, Spec, exposure};
use crate::host::{EtcdProcess, server_tool_built};
use crate::pki::{CertificateAuthority, certificate_spec};

/// The size of the database.
const SIZE: ByteSize = ByteSize::from_mib(1);

fn lines(case: &Path, name: &str) -> Vec<String> {
    let text = std::fs::read_to_string(case.join(name)).expect(name);
    text.lines().map(str::to_owned).collect()
}

fn process(case: &Path) -> EtcdProcess {
    let variable = |line: String| {
        let (name, value) = line.split_once('=').expect("a variable");
        (name.to_owned(), value.to_owned())
    };
    EtcdProcess {
        arguments: lines(case, "arguments"),
        environment: lines(case, "environment").into_iter().map(variable).collect(),
        folder: "/".into(),
    }
}

fn members(case: &Path) -> Vec<PeerMember> {
    let member = |(id, line): (u64, String)| {
        let (name, peer) = line.split_once(' ').expect("a member");
        PeerMember {
            id: MemberId(id),
            name: name.to_owned(),
            peer_urls: vec![peer.to_owned()],
            ..PeerMember::default()
        }
    };
    (1..).zip(lines(case, "members")).map(member).collect()
}

fn settings(process: &EtcdProcess) -> Result<Settings, CommandError> {
    let effective = server_tool_built()
        .settings(process, Duration::from_secs(30))
        .map_err(CommandError::caused_by)?;
    Ok(Settings::new(effective, &process.folder))
}

/// The configuration for a single-member etcd with these arguments.
fn config_for(arguments: &[&str], environment: &[(&str, &str)]) -> Result<String, CommandError> {
    let owned = |text: &str| text.to_owned();
    let process = EtcdProcess {
        arguments: arguments.iter().map(|text| owned(text)).collect(),
        environment: environment
            .iter()
            .map(|(name, value)| (owned(name), owned(value)))
            .collect(),
        folder: "/".into(),
    };
    let own = PeerMember {
        id: MemberId(1),
        name: "a".to_owned(),
        peer_urls: vec!["http://localhost:2380".to_owned()],
        ..PeerMember::default()
    };
    Ok(settings(&process)?.configuration(MemberId(1), &[own], SIZE)?.text)
}

fn spec_of(arguments: &[&str], environment: &[(&str, &str)]) -> Spec {
    let config = config_for(arguments, environment).expect("it has an equivalent");
    config::parse(&config, None).unwrap_or_else(|errors| panic!("{errors:?} in {config}"))
}

#[test]
fn etcd_settings_convert_to_golden_configurations() {
    let cases = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/adopted");
    for name in ["debian", "kubeadm", "cookbook"] {
        let case = cases.join(name);
        let settings = settings(&process(&case)).expect(name);
        let config = settings
            .configuration(MemberId(1), &members(&case), SIZE)
            .expect(name)
            .text;
        golden::check_file(&case.join("provision.toml"), &config);
        let spec = config::parse(&config, None).unwrap_or_else(|errors| panic!("{name}: {errors:?}"));
        assert_eq!(spec.data_dir.as_path(), settings.data_dir(), "{name}");
    }
}

#[test]
fn derived_settings_keep_etcds_access_and_can_be_applied() {
    let pair = "--cert-file=/pki/a.crt --key-file=/pki/a.key";
    let https =
        format!("{pair} --listen-client-urls=https://10.0.0.1:2379 --advertise-client-urls=https://10.0.0.1:2379");
    let peers = "--listen-peer-urls=https://10.0.0.1:2380 --peer-cert-file=/pki/a.crt --peer-key-file=/pki/a.key \
                 --peer-trusted-ca-file=/pki/ca.crt";
    let mutual = "--trusted-ca-file=/pki/ca.crt --client-cert-auth";
    for (arguments, is_open) in [
        ("--name=a".to_owned(), true),
        (format!("{https} {peers}"), true),
        (format!("{https} {mutual}"), true),
        (
            format!("{https} {mutual} {peers} --listen-client-http-urls=http://127.0.0.1:2382"),
            true,
        ),
        // Clients and members share one CA.
        (format!("{https} {mutual} {peers}"), false),
    ] {
        let spec = spec_of(&Vec::from_iter(arguments.split(' ')), &[]);
        assert_eq!(spec.listen.accepts_unauthenticated, is_open, "{arguments}");
        assert!(!spec.requires_users(), "{arguments}");
        let wanted = exposure::Wanted {
            spec: &spec,
            clients: &[],
            sets_tls_mode: true,
        };
        exposure::check(&wanted, None).expect(&arguments);
    }
}

#[test]
fn kubeadm_dir_is_set_only_for_kubeadm_layout() {
    let root = tempfile::tempdir().expect("temporary directory");
    let etcd = root.path().join("etcd");
    std::fs::create_dir(&etcd).expect("directory");
    std::fs::write(etcd.join("healthcheck-client.crt"), "").expect("file");
    let kubeadm_dir = |peer: &str| {
        let etcd = etcd.display();
        let arguments = format!(
            "--listen-client-urls=https://10.0.0.1:2379 --advertise-client-urls=https://10.0.0.1:2379 \
             --trusted-ca-file={etcd}/ca.crt --cert-file={etcd}/server.crt --key-file={etcd}/server.key \
             --peer-cert-file={etcd}/{peer}.crt --peer-key-file={etcd}/{peer}.key"
        );
        let spec = spec_of(&arguments.split(' ').collect::<Vec<_>>(), &[]);
        spec.tls.kubeadm_dir.map(|dir| dir.as_path().to_owned())
    };
    assert_eq!(kubeadm_dir("peer"), None);
    std::fs::write(root.path().join("apiserver-etcd-client.crt"), "").expect("file");
    assert_eq!(kubeadm_dir("peer").as_deref(), Some(root.path()));
    assert_eq!(kubeadm_dir("other"), None);
}

#[test]
fn settings_without_equivalent_are_rejected() {
    for (arguments, why) in [
        (
            &[
                "--listen-client-urls=https://10.0.0.1:2379",
                "--advertise-client-urls=https://10.0.0.1:2379",
                "--auto-tls",
            ][..],
            "auto-tls",
        ),
        (
            &[
                "--listen-client-urls=https://10.0.0.1:2379",
                "--cert-file=/a.crt",
                "--key-file=/a.key",
            ],
            "trusted-ca-file",
        ),
        (&["--snapshot-count=many"], "snapshot-count"),
        (
            &["--listen-client-urls=unix://a:1"],
            "--listen-client-urls has the Unix socket",
        ),
        (&["--listen-peer-urls=http://a:1"], "--listen-peer-urls has http://a:1"),
        (&["--data-dir=/home/a"], "--data-dir = \"/home/a\" cannot be used"),
        (
            &["--data-dir=/srv/a", "--wal-dir=/srv/a/wal"],
            "move the log from /srv/a/wal to /srv/a/member/wal",
        ),
        (&["--max-txn-ops=0"], "--max-txn-ops must be at least 1"),
        (&["--auto-compaction-retention=-1h"], "--auto-compaction-retention"),
        (&["--no-such-flag"], "no-such-flag"),
        (&["--config-file=/missing.yml"], "/missing.yml"),
    ] {
        let error = config_for(arguments, &[]).expect_err(why);
        assert!(error.to_string().contains(why), "{error}");
    }
    // Chef's cookbook writes the flags in this notation.
    config_for(&["-auto-tls=false", "-peer-auto-tls=false"], &[]).expect("the settings are off");
}

/// Etcd 3.5 to 3.7 require client certificates whenever a trusted CA is set, even with client-cert-auth=false.
#[test]
fn client_certificate_requirements_are_preserved() {
    const SECURE: [&str; 4] = [
        "--listen-client-urls=https://127.0.0.1:2379",
        "--advertise-client-urls=https://127.0.0.1:2379",
        "--cert-file=/pki/a.crt",
        "--key-file=/pki/a.key",
    ];
    let client_auth = |more: &[&str], environment: &[(&str, &str)]| {
        let tls = spec_of(&[&SECURE, more].concat(), environment).tls;
        (tls.client_auth, tls.names_users)
    };
    let authorities = "--trusted-ca-file=/pki/ca.crt";
    assert_eq!(client_auth(&[authorities], &[]), (true, false));
    for off in ["--client-cert-auth=false", "--client-cert-auth=F"] {
        assert_eq!(client_auth(&[authorities, off], &[]), (true, false), "{off}");
    }
    for on in ["--client-cert-auth", "--client-cert-auth=T", "-client-cert-auth=1"] {
        assert_eq!(client_auth(&[authorities, on], &[]), (true, true), "{on}");
    }
    // Jinja templates write booleans with a capital letter.
    let variable = [("ETCD_CLIENT_CERT_AUTH", "True")];
    assert_eq!(client_auth(&[authorities], &variable), (true, true));
    let peer_ca_flag = "--peer-trusted-ca-file=/pki/peer-ca.crt";
    let spec = spec_of(&[&SECURE[..], &[authorities, peer_ca_flag]].concat(), &[]);
    assert_eq!(spec.tls.peer_ca.as_deref(), Some("peer-ca.crt"));
}

#[test]
fn ca_of_the_server_is_found_and_admits_no_client() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let now = clock::unix_seconds();
    let [company, clients] =
        ["company", "clients"].map(|name| CertificateAuthority::generate(name, now).expect("a CA"));
    let request = certificate_spec(&config::parse("", None).expect("valid"), LeafRole::Server, "n1");
    let (certificate, key) = company.issue(&request, now).expect("issued");
    for (name, text) in [
        ("a-with-key.pem", company.key_pem().as_str()),
        ("clients.crt", clients.pem()),
        ("company.crt", company.pem()),
        ("server.crt", &certificate),
        ("server.key", &key),
    ] {
        std::fs::write(dir.path().join(name), text).expect("written");
    }

    // In the last round the CA is gone, and the server's own certificate must not stand in for it.
    for (trusted, server_ca) in [
        ("clients.crt", Some("company.crt")),
        ("company.crt", None),
        ("clients.crt", None),
    ] {
        let flags = format!(
            "--listen-client-urls=https://127.0.0.1:2379 --advertise-client-urls=https://127.0.0.1:2379 \
             --cert-file={0}/server.crt --key-file={0}/server.key --trusted-ca-file={0}/{trusted}",
            dir.path().display()
        );
        let flags = Vec::from_iter(flags.split(' '));
        assert_eq!(spec_of(&flags, &[]).tls.server_ca.is_some(), server_ca.is_some());

        let process = EtcdProcess {
            arguments: flags.into_iter().map(str::to_owned).collect(),
            environment: Vec::new(),
            folder: "/".into(),
        };
        let settings = settings(&process).expect("valid");
        let login = settings.logins().expect("logins").remove(0);
        assert_eq!(login.ca_file, dir.path().join(server_ca.unwrap_or(trusted)));
        let files = settings.files_to_copy(&login);
        let source = |name: &str| {
            files
                .iter()
                .find(|file| file.name == name)
                .map(|file| file.from.clone())
        };
        assert_eq!(source("ca.crt"), Some(dir.path().join(trusted)));
        assert_eq!(source("server-ca.crt"), server_ca.map(|name| dir.path().join(name)));
        if trusted == "company.crt" {
            std::fs::remove_file(dir.path().join(trusted)).expect("removed");
        }
    }
}

#[test]
fn plaintext_peers_can_be_combined_with_tls_clients() {
    let secure = [
        "--listen-client-urls=https://10.0.0.1:2379,http://127.0.0.1:2379",
        "--advertise-client-urls=https://10.0.0.1:2379",
        "--cert-file=/pki/a.crt",
        "--key-file=/pki/a.key",
        "--trusted-ca-file=/pki/ca.crt",
        "--client-cert-auth",
    ];
    let spec = spec_of(&secure, &[]);
    assert_eq!(spec.listen.peer[0].to_string(), "http://127.0.0.1:2380");
    assert_eq!(spec.listen.client.len(), 2);
}

#[test]
fn etcd_config_file_overrides_flags_and_environment() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let file = dir.path().join("etcd.yml");
    let text = "name: a\ndata-dir: /srv/a/\nheartbeat-interval: 200\nclient-transport-security:\n  cert-file: /pki/a.crt\n  key-file: /pki/a.key\n  trusted-ca-file: /pki/ca.crt\nlisten-client-urls: https://127.0.0.1:2379\nadvertise-client-urls: https://127.0.0.1:2379\n";
    std::fs::write(&file, text).expect("file");
    let file = file.to_str().expect("a path");
    // With a configuration file etcd ignores flags and environment.
    let spec = spec_of(&["--config-file", file], &[("ETCD_DATA_DIR", "/srv/b")]);
    assert_eq!(spec.data_dir.as_str(), "/srv/a");
    assert_eq!(spec.heartbeat.as_millis(), 200);
    assert!(spec.tls.client_auth);
}

#[test]
fn data_dir_path_is_normalized() {
    for (written, path) in [("/srv/a/", "/srv/a"), ("srv//a", "/srv/a"), ("./srv/b/../a", "/srv/a")] {
        let spec = spec_of(&["--data-dir", written], &[]);
        assert_eq!(spec.data_dir.as_str(), path, "{written}");
    }
}

#[test]
fn log_file_is_not_carried_over() {
    let outputs = |flag| spec_of(&[flag], &[]).flags.remove("log-outputs");
    assert_eq!(outputs("--log-outputs=stderr,/var/log/etcd.log"), None);
    assert_eq!(outputs("--log-outputs=stdout").as_deref(), Some("stdout"));
}

#[test]
fn unmapped_settings_become_server_flags() {
    let spec = spec_of(
        &["--client-crl-file=/srv/crl.pem", "--log-level=warn", "--logger=zap"],
        &[("ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL", "5s")],
    );
    let flags: Vec<(&str, &str)> = spec
        .flags
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect();
    let expected = [
        ("client-crl-file", "/srv/crl.pem"),
        ("watch-progress-notify-interval", "5s"),
    ];
    assert_eq!(flags, expected);
    assert_eq!(spec.log_level.to_string(), "warn");
}

#[test]
fn every_numeric_flag_keeps_its_value_from_etcd_to_the_environment_file() {
    let rendered = |spec: &Spec, flag: &str| -> u64 {
        let (_, value) = rendered_env(spec)
            .into_iter()
            .find(|(name, _)| config::flag_of_variable(name).as_deref() == Some(flag))
            .expect(flag);
        value.parse().expect("a number")
    };
    let defaults = spec_of(&[], &[]);
    for flag in config::SERVER_FLAGS.iter().filter(|flag| flag.unit.is_some()) {
        let value = rendered(&defaults, flag.name) + 1;
        let adopted = spec_of(&[&format!("--{}={value}", flag.name)], &[]);
        assert_eq!(rendered(&adopted, flag.name), value, "{flag:?}");
    }
}

#[test]
fn values_that_only_etcd_accepts_are_translated() {
    let spec = |flags: &str| spec_of(&flags.split(' ').collect::<Vec<_>>(), &[]);
    let advertised = spec("--listen-client-urls=http://:1 --advertise-client-urls=http://0.0.0.0:1").listen;
    let expected = spec("--listen-client-urls=http://0.0.0.0:1 --advertise-client-urls=http://localhost:1").listen;
    assert_eq!(advertised, expected);
    for (flags, equivalent) in [
        ("--snapshot-count=0", "--snapshot-count=10000"),
        (
            "--snapshot-count=0x10 --max-txn-ops=010",
            "--snapshot-count=16 --max-txn-ops=8",
        ),
        ("--quota-backend-bytes=-1", "--quota-backend-bytes=17179869184"),
        ("--quota-backend-bytes=1", "--quota-backend-bytes=16777216"),
        (
            "--initial-cluster-token=Zm9v/YmFy==",
            "--initial-cluster-token=Zm9v-YmFy--",
        ),
        ("--auto-compaction-retention=0s", "--auto-compaction-retention=0"),
        ("--log-level=warning", "--log-level=warn"),
        ("--data-dir=/srv/a --wal-dir=/srv/a/member/wal", "--data-dir=/srv/a"),
        ("--client-crl-file=srv/crl", "--client-crl-file=/srv/crl"),
        (
            "--cert-file=/unused.crt --key-file=/unused.key --peer-auto-tls",
            "--name=default",
        ),
    ] {
        assert_eq!(spec(flags), spec(equivalent), "{flags}");
    }
    assert_eq!(
        spec("--max-request-bytes=104857600").request_max,
        ByteSize::from_mib(100)
    );
    let ninety_minutes = Compaction::Periodic(config::TimeSpan::from_secs(5400));
    assert_eq!(spec("--auto-compaction-retention=1.5h").compaction, ninety_minutes);
    assert_eq!(spec("--auto-compaction-retention=1h30m").compaction, ninety_minutes);
    let by_revision = spec("--auto-compaction-mode=revision --auto-compaction-retention=1s");
    assert_eq!(by_revision.compaction, Compaction::Revisions(1_000_000_000));
}

#[test]
#[ignore = "needs etcd"]
fn settings_that_etcd_ignores_do_not_take_effect() {
    prerequisites::require!(EtcdVersion::reference());
    let etcd = etcd_program(EtcdVersion::reference(), "etcd");
    let dir = tempfile::tempdir().expect("temporary directory");
    let effective = |name: &str, value: &str| {
        let process = EtcdProcess {
            arguments: Vec::new(),
            environment: vec![(name.to_owned(), value.to_owned())],
            folder: dir.path().to_owned(),
        };
        let (effective, mut dropped) = effective_settings(&server_tool_built(), &process, &etcd).expect("settings");
        dropped.sort();
        let settings = effective.settings.iter().map(|(name, value)| format!("{name}={value}"));
        (settings.collect::<Vec<_>>().join(" "), dropped.join(" "))
    };
    let file = "\
client-transport-security:
  cert-file: /right.crt
  crl-file: /crl
peer-transport-security:
  client-cert-auth: yes
cert-file: /wrong.crt
client-cert-auth: true
peer-trusted-ca-file: /ca.crt
data_dir: /srv
max-wals: 1
max-wals: 010
---
";
    std::fs::write(dir.path().join("etcd.yml"), file).expect("file");
    let (settings, dropped) = effective("ETCD_CONFIG_FILE", "etcd.yml");
    assert_eq!(settings, "cert-file=/right.crt max-wals=8 peer-client-cert-auth=true");
    assert_eq!(
        dropped,
        "cert-file client-cert-auth client-transport-security.crl-file data_dir peer-trusted-ca-file"
    );
    assert_eq!(
        effective("ETCD_MAX_WALS", "1"),
        ("max-wals=1".to_owned(), String::new())
    );
    let unknown = "ETCD_CLIENT_CERT_ALLOWED_CN";
    assert_eq!(effective(unknown, "a"), (String::new(), unknown.to_owned()));
}
