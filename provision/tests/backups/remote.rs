//! Backups in a bucket.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use holdfast_tests::tools::holdfast;
use nix::sys::signal::Signal;
use sha2::{Digest, Sha256};

use crate::archive::next_second;
use crate::host::{Host, KEEP_ONE, flip_bit, peak_memory};
use crate::member::{Member, follower, single_member};
use crate::s3_server::{S3Options, S3Server, SECRET, credentials, failing_proxy, section};

fn host(dir: &Path, member: &Member, store: &S3Server, more: &str) -> Host {
    Host::for_member(member, &store.section(&credentials(dir, SECRET), more))
}

#[test]
#[ignore = "slow"]
fn remote_backup_can_be_uploaded_verified_drilled_and_pruned() {
    let (dir, member) = follower(20, 1000);
    let store = S3Server::start(S3Options {
        is_shared: true,
        ..S3Options::default()
    });
    let section = store.section(&credentials(dir.path(), SECRET), "");
    let host = Host::for_member(&member, &format!("{KEEP_ONE}{section}"));
    for number in 0..2 {
        member.fill(1 + number, 10);
        let created = host.backup("create", &[]).expect(0);
        let location = created.result()["remote"].as_str().expect("a URL");
        assert!(location.contains("/backups/fleet/one/"), "{location}");
    }
    let listed = host.backup("list", &["--remote"]).expect(0);
    assert_eq!(listed.result()["count"], 2);
    assert_eq!(listed.text().matches("\"verified\":true").count(), 2);
    host.backup("verify", &["--remote", "--all"]).expect(0);

    // Without local copies the drill uses the newest backup in the bucket.
    let newest = host.names().pop().expect("a backup");
    for name in host.names() {
        std::fs::remove_dir_all(host.backups().join(name)).expect("lost");
    }
    host.backup("drill", &[]).expect(0);
    let verdict = host.drill_verdict();
    assert_eq!(verdict["passed"], true);
    assert_eq!(verdict["backup"], newest);
    assert!(verdict["origin"].to_string().contains("http://127.0.0.1"), "{verdict}");
    assert!(host.names().is_empty(), "the drill leaves nothing behind");

    // Pruning needs a local backup to know the id of this cluster.
    host.backup("prune", &[]).expect(0);
    assert_eq!(store.objects("SHA256SUMS").len(), 2);
    member.fill(3, 10);
    host.backup("create", &[]).expect(0);
    let pruned = host.backup("prune", &[]).expect(0);
    let removed = pruned.result()["removed_from_remote"].as_array();
    assert_eq!(removed.expect("names").len(), 2);
    assert_eq!(store.objects("SHA256SUMS").len(), 1);
    assert_eq!(store.objects("snapshot.db").len(), 1);
}

#[test]
fn upload_with_wrong_secret_key_or_bucket_fails_but_keeps_local_backup() {
    let (dir, member) = follower(5, 10);
    let store = S3Server::plain();
    let good = store.section(&credentials(dir.path(), SECRET), "");
    let cases = [
        (
            good.replace("bucket = \"backups\"", "bucket = \"elsewhere\""),
            "NoSuchBucket",
        ),
        (good.clone(), "SignatureDoesNotMatch"),
    ];
    for (section, expected) in cases {
        let host = Host::for_member(&member, &section);
        if expected == "SignatureDoesNotMatch" {
            credentials(dir.path(), "another/secret");
        }
        let failed = host.backup("create", &[]).expect(1);
        failed.expect_text(expected);
        assert!(!failed.text().contains(SECRET), "the secret is in the output");
        assert_eq!(host.names().len(), 1);
        host.backup("prune", &[]).expect(8);
        host.backup("create", &["--local"]).expect(0);
    }
    assert_eq!(store.objects("SHA256SUMS").len(), 0);
}

#[test]
#[ignore = "slow"]
fn interrupted_upload_leaves_no_valid_backup() {
    let (dir, member) = single_member(40, 1 << 20);
    let store = S3Server::plain();
    let key = credentials(dir.path(), SECRET);
    // Interrupt the upload during its first part, then during its second part.
    for bytes in [1 << 20, 20 << 20] {
        let proxy = failing_proxy(store.address, bytes);
        let host = Host::for_member(&member, &section(&format!("http://{proxy}"), &key, ""));
        let failed = host.backup("create", &[]).expect(1);
        failed.expect_text("127.0.0.1");
        assert_eq!(host.names().len(), 1, "it stays on the host");
        assert_eq!(store.objects("SHA256SUMS").len(), 0);
    }
    let host = Host::for_member(&member, &store.section(&key, ""));
    host.backup("create", &[]).expect(0);
    host.backup("drill", &[]).expect(0);
}

#[test]
#[ignore = "slow"]
fn truncated_or_modified_remote_backups_are_invalid() {
    let (dir, member) = follower(20, 1000);
    let store = S3Server::plain();
    let host = host(dir.path(), &member, &store, "");
    let mut names = Vec::new();
    for number in 0..3 {
        member.fill(1 + number, 10);
        host.backup("create", &[]).expect(0);
        names = host.names();
    }
    let [_, changed, cut] = &store.objects("snapshot.db")[..] else {
        panic!("three snapshots")
    };
    let file = std::fs::OpenOptions::new().write(true).open(cut).expect("an object");
    file.set_len(1000).expect("cut");
    let listed = host.backup("list", &["--remote"]).expect(0).text();
    assert_eq!(listed.matches("\"verified\":true").count(), 2, "{listed}");

    // Change the content but not the size, so that the damage is only detected by reading the object.
    flip_bit(changed);
    let drilled = host.backup("drill", &[]).expect(9);
    drilled.expect_text("SHA-256");
    assert_eq!(host.drill_verdict()["backup"], *names[1]);
    host.backup("verify", &["--remote", &names[1]]).expect(9);
    host.backup("drill", &[]).expect(0);
    assert_eq!(host.drill_verdict()["backup"], *names[0]);
}

#[test]
#[ignore = "needs root"]
fn full_object_store_is_reported() {
    prerequisites::require!(prerequisites::Need::Root);
    let (dir, member) = single_member(40, 1 << 20);
    let store = S3Server::start(S3Options {
        disk_mib: Some(24),
        ..S3Options::default()
    });
    let host = host(dir.path(), &member, &store, "");
    let failed = host.backup("create", &[]).expect(1);
    failed.expect_text("rejected");
    assert_eq!(host.names().len(), 1);
    let listed = host.backup("list", &["--remote"]).expect(0).text();
    assert!(!listed.contains("\"verified\":true"), "{listed}");
}

#[test]
#[ignore = "slow"]
fn a_large_backup_needs_little_memory() {
    let (dir, member) = single_member(120, 1 << 20);
    let store = S3Server::plain();
    let host = host(dir.path(), &member, &store, "");
    let peak = peak_memory(&host, "create");
    let size = std::fs::metadata(&store.objects("snapshot.db")[0])
        .expect("it is there")
        .len();
    assert!(size > 120 << 20, "{size}");
    // The limit allows for two buffered upload parts plus the process's base memory.
    assert!(peak < 90 << 20, "{} MiB for {} MiB", peak >> 20, size >> 20);
}

#[test]
fn store_certificate_must_match_ca_file() {
    let (dir, member) = follower(5, 10);
    let (tls, authority) = certificates();
    let store = S3Server::start(S3Options {
        tls: Some(tls),
        ..S3Options::default()
    });
    let good = dir.path().join("ca.crt");
    std::fs::write(&good, authority).expect("authority");
    let other = dir.path().join("other.crt");
    std::fs::write(&other, certificates().1).expect("another authority");
    let key = credentials(dir.path(), SECRET);
    let endpoint = format!("https://localhost:{}", store.address.port());
    let of = |ca: &Path| {
        let more = format!("ca_file = \"{}\"", ca.display());
        Host::for_member(&member, &section(&endpoint, &key, &more))
    };
    of(&good).backup("create", &[]).expect(0);
    let failed = of(&other).backup("create", &[]).expect(1);
    failed.expect_text("certificate");
    assert_eq!(store.objects("SHA256SUMS").len(), 1);
}

/// A TLS configuration for `localhost`, and its CA.
fn certificates() -> (Arc<rustls::ServerConfig>, String) {
    let authority_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    let mut params = rcgen::CertificateParams::new(Vec::new()).expect("no names");
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let authority = params.self_signed(&authority_key).expect("an authority");
    let issuer = rcgen::Issuer::new(params, authority_key);
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    let params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).expect("a name");
    let certificate = params.signed_by(&key, &issuer).expect("a certificate");
    (server_config(&certificate, &key), authority.pem())
}

fn server_config(certificate: &rcgen::Certificate, key: &rcgen::KeyPair) -> Arc<rustls::ServerConfig> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(
            vec![certificate.der().clone()],
            rustls::pki_types::PrivateKeyDer::try_from(key.serialize_der()).expect("a key"),
        )
        .expect("a server");
    Arc::new(config)
}

#[test]
#[ignore = "needs age and age-keygen"]
fn encrypted_backup_needs_identity_and_decrypts_with_age_cli() {
    prerequisites::require!("age", "age-keygen");
    let (dir, member) = follower(20, 1000);
    let store = S3Server::plain();
    let identity = dir.path().join("identity.txt");
    let made = Command::new("age-keygen")
        .arg("-o")
        .arg(&identity)
        .output()
        .expect("age-keygen can be run");
    let stderr = String::from_utf8_lossy(&made.stderr).into_owned();
    let recipient = stderr.trim().rsplit(' ').next().expect("a recipient");
    let encrypt_config = format!("encrypt_to = [\"{recipient}\"]");
    let decrypt_config = format!("{encrypt_config}\nidentity = \"{}\"", identity.display());

    let writer = host(dir.path(), &member, &store, &encrypt_config);
    writer.backup("create", &[]).expect(0);
    let object = &store.objects("snapshot.db.gz.age")[0];
    assert!(store.objects("snapshot.db").is_empty());

    // A host without the age identity cannot decrypt the remote backup, so it uses its local copy.
    writer.backup("drill", &[]).expect(0);
    assert_eq!(writer.drill_verdict()["origin"], "this host");
    writer.backup("verify", &["--remote"]).expect(1);

    let reader = host(dir.path(), &member, &store, &decrypt_config);
    reader.backup("drill", &[]).expect(0);
    let origin = reader.drill_verdict()["origin"].to_string();
    assert!(origin.contains("127.0.0.1"), "{origin}");

    // The backup can also be decrypted without provision.
    let compressed = dir.path().join("plain.db.gz");
    let plain = dir.path().join("plain.db");
    let opened = Command::new("age")
        .args(["--decrypt", "--identity"])
        .arg(&identity)
        .arg("-o")
        .arg(&compressed)
        .arg(object)
        .status();
    assert!(opened.expect("age").success());
    let opened = Command::new("gunzip").arg(&compressed).status();
    assert!(opened.expect("gunzip").success());
    let status = Command::new(holdfast())
        .args(["snapshot", "status"])
        .arg(&plain)
        .status();
    assert!(status.expect("the tool").success());

    std::fs::write(&identity, "AGE-SECRET-KEY-1").expect("another");
    reader.backup("drill", &[]).expect(1);
    assert_eq!(reader.drill_verdict()["passed"], false);
}

#[test]
fn generated_key_opens_the_backups_and_is_never_overwritten() {
    let (dir, member) = follower(3, 10);
    let store = S3Server::plain();
    let identity = dir.path().join("identity.txt");
    let keygen = || {
        Command::new(env!("CARGO_BIN_EXE_provision"))
            .args(["--json", "backup", "keygen", "--out"])
            .arg(&identity)
            .output()
            .expect("it runs")
    };
    let printed: serde_json::Value = serde_json::from_slice(&keygen().stdout).expect("JSON");
    assert_eq!(keygen().status.code(), Some(3));
    let ignored = std::fs::read_to_string(dir.path().join(".gitignore"));
    assert_eq!(ignored.expect("a file"), "/identity.txt\n");
    let mode = std::os::unix::fs::MetadataExt::mode(&identity.metadata().expect("a file"));
    assert_eq!(mode & 0o777, 0o600);

    let config = format!(
        "encrypt_to = [{}]\nidentity = \"{}\"",
        printed["result"]["recipient"],
        identity.display()
    );
    let host = host(dir.path(), &member, &store, &config);
    host.backup("create", &[]).expect(0);
    assert_eq!(store.objects("snapshot.db.gz.age").len(), 1);
    host.backup("verify", &["--remote"]).expect(0);

    // The configuration may have a password. The bucket has neither its text, nor a hash with which to guess it.
    let settings = std::fs::read(host.path("provision.toml")).expect("the configuration");
    let hash: String = Sha256::digest(&settings)
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    assert!(store.objects("provision.toml").is_empty());
    for name in ["meta.json", "SHA256SUMS"] {
        let text = std::fs::read_to_string(&store.objects(name)[0]).expect(name);
        assert!(!text.contains(&hash), "{text}");
    }
    let key = std::fs::read_to_string(&identity).expect("the identity");
    let key: age::x25519::Identity = key.lines().last().expect("a line").parse().expect("a key");
    let sealed = std::fs::read(&store.objects("provision.toml.age")[0]).expect("an object");
    assert_eq!(age::decrypt(&key, &sealed).expect("it decrypts"), settings);
}

#[test]
fn backup_that_was_damaged_only_in_transit_counts_again_once_it_is_verified() {
    let (dir, member) = follower(3, 10);
    let store = S3Server::plain();
    let host = Host::for_member(&member, &store.section(&credentials(dir.path(), SECRET), ""));
    host.backup("create", &[]).expect(0);
    let snapshot = &store.objects("snapshot.db")[0];
    for (exit, marks) in [(9, 1), (0, 0)] {
        flip_bit(snapshot);
        host.backup("verify", &["--remote"]).expect(exit);
        assert_eq!(store.objects("DAMAGED").len(), marks);
    }
}

#[test]
fn self_signed_store_certificate_is_accepted_for_its_name() {
    let (dir, member) = follower(1, 10);
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    let mut params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).expect("a name");
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let certificate = params.self_signed(&key).expect("a certificate");
    let store = S3Server::start(S3Options {
        tls: Some(server_config(&certificate, &key)),
        ..S3Options::default()
    });
    let ca = dir.path().join("ca.crt");
    std::fs::write(&ca, certificate.pem()).expect("written");

    for (name, code) in [("localhost", 0), ("127.0.0.1", 1)] {
        let endpoint = format!("https://{name}:{}", store.address.port());
        let more = format!("ca_file = \"{}\"", ca.display());
        let host = Host::for_member(&member, &section(&endpoint, &credentials(dir.path(), SECRET), &more));
        host.backup("list", &["--remote"]).expect(code);
    }
}

#[test]
fn hung_request_is_repeated() {
    let (dir, member) = follower(1, 10);
    let store = S3Server::start(S3Options {
        hangs_once: true,
        ..S3Options::default()
    });
    host(dir.path(), &member, &store, "")
        .backup("list", &["--remote"])
        .expect(0);
    let requests = store.requests("GET");
    assert_eq!(requests[0], requests[1]);
}

#[test]
#[ignore = "slow"]
fn unreadable_backup_is_reported_and_kept_and_hides_no_other() {
    let (dir, member) = follower(5, 10);
    let store = S3Server::plain();
    let section = store.section(&credentials(dir.path(), SECRET), "");
    let host = Host::for_member(&member, &format!("{KEEP_ONE}{section}"));
    for _ in 0..2 {
        member.fill(1, 10);
        host.backup("create", &[]).expect(0);
    }

    // Only the newest backup matters to the drill.
    for (name, drill_code) in host.names().iter().zip([0, 1]) {
        store.archive(Some(name));
        let listed = host.backup("list", &["--remote"]).expect(0);
        assert_eq!(listed.result()["count"], 2);
        assert!(listed.result()["read_errors"][0].to_string().contains("archive tier"));
        host.backup("verify", &["--remote", "--all"])
            .expect(1)
            .expect_text("is intact");
        host.backup("drill", &[]).expect(drill_code);
        host.backup("prune", &[]).expect(0).expect_text("cannot be read");
        assert_eq!(store.objects("SHA256SUMS").len(), 2);
        assert!(store.objects("DAMAGED").is_empty());
    }

    store.archive(None);
    host.backup("prune", &[]).expect(0);
    assert_eq!(store.objects("SHA256SUMS").len(), 1);
}

#[test]
fn backup_fails_if_a_copy_of_the_data_directory_is_ahead_in_the_bucket() {
    let (dir, mut member) = single_member(1, 10);
    let store = S3Server::plain();
    let host = host(dir.path(), &member, &store, "");
    let original = dir.path().join("original");
    member.stop(Signal::SIGTERM);
    let copied = Command::new("cp").arg("-a").arg(&member.data).arg(&original).status();
    assert!(copied.expect("cp runs").success());
    member.restart();
    member.leader();
    member.fill(5, 10);
    host.backup("create", &[]).expect(0);

    member.stop(Signal::SIGTERM);
    std::fs::remove_dir_all(&member.data).expect("removed");
    std::fs::rename(&original, &member.data).expect("moved");
    member.restart();
    member.leader();
    member.fill(1, 10);
    host.backup("create", &[])
        .expect(9)
        .expect_text("this or another machine is a clone");
    assert_eq!(store.objects("SHA256SUMS").len(), 2);
}

#[test]
fn segments_after_an_unreadable_backup_are_kept() {
    let (dir, member) = single_member(1, 10);
    let store = S3Server::plain();
    let section = store.section(&credentials(dir.path(), SECRET), "");
    let keeping = |keep: &str| {
        let archive = format!("[backup]\narchive = {{ enabled = true, interval = \"1s\", keep = \"{keep}\" }}\n");
        Host::for_member(&member, &format!("{archive}{section}"))
    };
    let host = keeping("1d");
    for _ in 0..3 {
        member.fill(1, 10);
        host.backup("archive", &["--once"]).expect(0);
        next_second();
        next_second();
    }

    // The backups that the next run makes are unreadable too, so none can take the place of the first.
    store.archive(Some("meta.json"));
    keeping("2s").backup("archive", &["--once"]).expect(1);
    assert_eq!(store.requests("DELETE"), Vec::<String>::new());
}

#[test]
fn commands_read_each_backup_and_list_the_archive_once() {
    let (dir, member) = single_member(1, 10);
    let store = S3Server::plain();
    let host = host(dir.path(), &member, &store, "");
    for _ in 0..2 {
        member.fill(1, 10);
        host.backup("create", &[]).expect(0);
    }
    let oldest = format!("{}/meta.json", host.names()[0]);

    let check = |name: &str, command: &dyn Fn()| {
        let before = store.requests("GET").len();
        command();
        let requests = store.requests("GET").split_off(before);
        let count = |text: &str| requests.iter().filter(|target| target.contains(text)).count();
        assert_eq!((count(&oldest), count("%2Flog%2F")), (1, 1), "{name}: {requests:#?}");
    };
    check("list", &|| drop(host.backup("list", &[]).expect(0)));
    check("list --remote", &|| drop(host.backup("list", &["--remote"]).expect(0)));
    check("status", &|| drop(host.status()));
    check("create", &|| drop(host.backup("create", &[]).expect(0)));
    check("prune", &|| drop(host.backup("prune", &[]).expect(0)));
}
