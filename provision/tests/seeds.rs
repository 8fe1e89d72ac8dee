//! `provision seeds`, as an operator runs it. `clusters/chains` boots hosts from its output.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};

const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f me: \"#1\"";
const PRIVATE_KEY: &str = "-----BEGIN OPENSSH PRIVATE KEY-----\nc2VjcmV0\n-----END OPENSSH PRIVATE KEY-----\n";
const NAMES: [&str; 3] = ["db-1", "db-2", "db-3"];

struct Operator {
    dir: tempfile::TempDir,
}

impl Operator {
    /// A directory with key files and a cluster file that has these `[seed]` lines.
    fn new(seed: &str) -> Operator {
        let operator = Operator {
            dir: tempfile::tempdir().expect("a directory"),
        };
        operator.write("id.pub", &format!("# mine\n{KEY}\n"));
        operator.write("id", PRIVATE_KEY);
        operator.describe(seed, &NAMES);
        operator
    }

    fn describe(&self, seed: &str, names: &[&str]) {
        let mut text = format!("[seed]\n{seed}\n");
        for (name, number) in names.iter().zip(1..) {
            text.push_str(&format!(
                "[[hosts]]\nname = \"{name}\"\naddress = \"192.0.2.{number}\"\n"
            ));
        }
        self.write("cluster.toml", &text);
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.path(name), text).expect("a file");
    }

    fn command(&self) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_provision"));
        command
            .arg("seeds")
            .arg(self.path("cluster.toml"))
            .arg("--out")
            .arg(self.path("out"));
        command
    }

    #[track_caller]
    fn check(&self, flags: &[&str], code: i32, words: &str) -> String {
        check(self.command().args(flags), code, words)
    }

    fn files(&self) -> BTreeMap<String, Vec<u8>> {
        let entries = std::fs::read_dir(self.path("out")).into_iter().flatten().flatten();
        let read = |entry: std::fs::DirEntry| {
            let content = std::fs::read(entry.path()).expect("a file");
            (entry.file_name().to_string_lossy().into_owned(), content)
        };
        entries.map(read).collect()
    }

    /// The user data of a host, and the seed.json in it.
    fn seed(&self, name: &str) -> (Value, Value) {
        let user_data: Value = serde_saphyr::from_slice(&self.files()[&format!("{name}.user-data")]).expect("YAML");
        let document = user_data["write_files"][1]["content"].as_str().expect("a file");
        let document = serde_json::from_str(document).expect("JSON");
        (user_data, document)
    }
}

#[track_caller]
fn check(command: &mut Command, code: i32, words: &str) -> String {
    let output = command.output().expect("it runs");
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(code), "{printed}");
    let unwrapped = printed.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(unwrapped.contains(words), "{printed}");
    printed
}

#[test]
#[ignore = "needs mcopy"]
fn seeds_are_private_and_have_only_their_own_token() {
    prerequisites::require!("mcopy");
    let operator = Operator::new(&format!(
        "ssh_keys = ['id.pub', '{KEY}']\nprefix_length = 24\ngateway = '192.0.2.254'\ndns = ['192.0.2.53']\ninterface = 'ens3'"
    ));
    let printed = operator.check(&[], 0, "These seeds are new") + &operator.check(&["--json"], 0, "db-3.img");
    let files = operator.files();
    assert_eq!(files.len(), 8, "{:?}", files.keys());
    assert_eq!(files[".gitignore"], b"*\n");
    for (name, content) in &files {
        let metadata = std::fs::metadata(operator.path("out").join(name)).expect("a file");
        assert_eq!(metadata.permissions().mode() & 0o777, 0o600, "{name}");
        assert!(!String::from_utf8_lossy(content).contains("PRIVATE KEY"), "{name}");
    }
    let (user_data, document) = operator.seed("db-2");
    assert_eq!(user_data["hostname"], "db-2");
    assert_eq!(user_data["ssh_authorized_keys"], json!([KEY, KEY]));
    let config: toml::Table = user_data["write_files"][0]["content"]
        .as_str()
        .expect("a file")
        .parse()
        .expect("TOML");
    assert_eq!(config["node"]["name"].as_str(), Some("db-2"));
    let interface = json!({
        "match": { "name": "ens3" },
        "addresses": ["192.0.2.2/24"],
        "routes": [{ "to": "default", "via": "192.0.2.254" }],
        "nameservers": { "addresses": ["192.0.2.53"] },
    });
    assert_eq!(document["network_config"]["ethernets"]["cluster"], interface);

    let join = &document["enrollment"]["join"];
    assert_eq!(join["signer"], "https://192.0.2.1:2382");
    let secret = join["token"]["secret"].as_str().expect("a secret");
    let has_secret = |name: &&String| String::from_utf8_lossy(&files[*name]).contains(secret);
    let holders: Vec<&String> = files.keys().filter(has_secret).collect();
    assert_eq!(holders, ["db-2.img", "db-2.user-data", "seeds.json"]);
    assert!(!printed.contains(secret));
    let record = &operator.seed("db-1").1["enrollment"]["create_ca"]["tokens"][0];
    assert_eq!(record["id"], join["token"]["id"]);
    assert_eq!(
        record["allowed"],
        json!(["127.0.0.1", "192.0.2.2", "::1", "db-2", "localhost"])
    );

    let disk = operator.path("out/db-2.img");
    let on_disk = Command::new("mcopy")
        .arg("-i")
        .arg(&disk)
        .args(["::user-data", "-"])
        .output();
    assert_eq!(on_disk.expect("it runs").stdout, files["db-2.user-data"]);
    check(Command::new("mdir").arg("-i").arg(&disk), 0, "is CIDATA");
}

#[test]
#[ignore = "needs mcopy"]
fn second_run_keeps_completes_or_refuses() {
    prerequisites::require!("mcopy");
    let operator = Operator::new("");
    operator.check(&[], 0, "seed.ssh_keys is empty");
    assert_eq!(operator.seed("db-2").1["network_config"], Value::Null);
    let first = operator.files();
    operator.check(&[], 0, "the same seeds");
    assert!(operator.files() == first);

    operator.describe("", &NAMES[..2]);
    operator.check(&[], 8, "other hosts, settings or SSH keys");
    assert!(operator.files() == first);

    operator.describe("", &NAMES);
    std::fs::remove_file(operator.path("out/db-3.user-data")).expect("a file");
    operator.check(&[], 0, "the same seeds");
    assert_eq!(operator.files()["db-3.user-data"], first["db-3.user-data"]);

    operator.describe("", &NAMES[..2]);
    operator.check(&["--replace"], 0, "These seeds are new");
    assert_eq!(operator.files().len(), 6);
    operator.write("out/seeds.json", "{");
    operator.check(&[], 8, "is damaged");
    std::fs::remove_file(operator.path("out/seeds.json")).expect("a file");
    operator.check(&[], 8, "is not recorded");
}

#[test]
fn missing_mtools_names_the_package() {
    let operator = Operator::new("");
    check(
        operator.command().env("PATH", operator.path("none")),
        1,
        "install the Debian package mtools",
    );
}

#[test]
fn invalid_settings_are_refused_before_anything_is_written() {
    let cut_off = format!("ssh_keys = ['{}']", &KEY[..60]);
    let literal = format!("ssh_keys = ['''{PRIVATE_KEY}''']");
    let not_a_list = format!("ssh_keys = '''{PRIVATE_KEY}'''");
    for (seed, words) in [
        ("ssh_key = []", "unknown field `ssh_key`"),
        ("ssh_keys = ['id']", "is a private key"),
        (&literal, "is a private key"),
        (&not_a_list, "is a private key"),
        ("ssh_keys = ['absent.pub']", "cannot read"),
        ("ssh_keys = ['cluster.toml']", "not an OpenSSH public key"),
        (&cut_off, "not an OpenSSH public key"),
        ("lifetime = '0s'", "lifetime must be between"),
        ("lifetime = '1000h'", "lifetime must be between"),
        ("gateway = '192.0.2.254'", "set prefix_length too"),
        ("prefix_length = 33", "between 1 and 32"),
        (
            "prefix_length = 25\ngateway = '192.0.2.254'",
            "not another address in the network",
        ),
        ("prefix_length = 24\nmac = '52:54:00'", "not an address such as"),
        ("prefix_length = 24\ninterface = \"a\\nb\"", "not a name such as"),
        (
            "prefix_length = 24\ninterface = 'ens3'\nmac = '52:54:00:00:00:01'",
            "not both",
        ),
    ] {
        let operator = Operator::new(seed);
        let printed = operator.check(&[], 3, words);
        assert!(!printed.contains("c2VjcmV0"), "{printed}");
        assert!(!operator.path("out").exists(), "{seed}");
    }
    let operator = Operator::new("");
    operator.describe("", &NAMES[..1]);
    operator.check(&[], 3, "at least two hosts");
}
