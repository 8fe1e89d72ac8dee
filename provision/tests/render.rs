//! `provision render --cluster`, as the job of a pull request runs it.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const HOSTS: &str = "hosts = [{ name = 'a', address = '192.0.2.1' }, { name = 'b', address = '192.0.2.2' }, \
                     { name = 'c', address = '192.0.2.3' }]";
const BUCKET: &str = "backup.remote.kind = 'google'\nbackup.remote.bucket = 'b'\n\
                      backup.remote.credentials = 'credential:b'\nbackup.remote.encrypt_to = []";

/// A checkout with `common.toml` and `envs/prod.toml`.
struct Repository(tempfile::TempDir);

impl Repository {
    fn new(common: &str) -> Repository {
        let repository = Repository(tempfile::tempdir().expect("a directory"));
        repository.write("common.toml", common);
        repository.write("envs/prod.toml", &format!("like = '../common.toml'\n{HOSTS}"));
        repository
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::create_dir_all(self.path(name).parent().expect("a parent")).expect("created");
        fs::write(self.path(name), text).expect("written");
    }

    fn command(&self, dir: &str, file: &Path) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_provision"));
        command.current_dir(self.path(dir)).args(["render", "--cluster"]);
        command.arg(file).arg("--out").arg(self.path("out"));
        command
    }

    /// Returns all that the command has printed.
    #[track_caller]
    fn render(&self, code: i32) -> String {
        let output = self.command("", Path::new("envs/prod.toml")).output().expect("it runs");
        let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8");
        assert_eq!(output.status.code(), Some(code), "{text}");
        text
    }

    fn files(&self) -> BTreeMap<String, String> {
        let (mut files, mut dirs) = (BTreeMap::new(), vec![self.path("out")]);
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(dir).expect("a directory") {
                let path = entry.expect("an entry").path();
                if path.is_dir() {
                    dirs.push(path);
                } else {
                    let name = path.strip_prefix(self.path("out")).expect("below");
                    files.insert(name.display().to_string(), fs::read_to_string(&path).expect("a text"));
                }
            }
        }
        files
    }
}

#[track_caller]
fn rendered(common: &str) -> BTreeMap<String, String> {
    let repository = Repository::new(common);
    repository.render(0);
    repository.files()
}

#[test]
fn files_do_not_depend_on_the_machine_or_the_spelling_of_the_path() {
    let common = format!(
        "deploy.packages = ['h.deb', '~/h.tar.gz']\ndeploy.backup_credentials = 'keys'\n\
         seed.ssh_keys = ['~/none.pub']\n{BUCKET}"
    );
    let expected = rendered(&common);
    for name in [
        "a/etc/holdfast/holdfast.env",
        "c/etc/holdfast/provision.toml",
        "monitoring/members.yml",
    ] {
        assert!(expected.contains_key(name), "{name}");
    }

    let other = Repository::new(&common);
    other.write("keys", "only this machine has them");
    for (dir, file) in [
        ("envs", PathBuf::from("prod.toml")),
        ("", other.path("envs/../envs/prod.toml")),
    ] {
        let mut command = other.command(dir, &file);
        command
            .env_clear()
            .env("HOME", other.path("home"))
            .env("TZ", "Asia/Tokyo");
        let output = command.output().expect("it runs");
        assert!(output.status.success(), "{output:?}");
        assert!(other.files() == expected, "{}", file.display());
    }
}

#[test]
fn nothing_depends_on_a_secret() {
    let [first, second] = ["hunter2", "swordfish"].map(|secret| {
        let repository = Repository::new(&format!(
            "{BUCKET}\nbackup.remote.proxy = 'http://me:{secret}@proxy:3128'\ndeploy.backup_credentials = 'keys'\n\
             [server.flags]\ndiscovery-password = '{secret}'\ndiscovery-user = 'me:{secret}'\n\
             cors = 'https://a.test,https://me:{secret}@b.test'"
        ));
        repository.write("keys", secret);
        assert!(!repository.render(0).contains(secret));
        repository.files()
    });
    let differing = Vec::from_iter(first.keys().filter(|name| first[*name] != second[*name]));
    assert!(differing.is_empty(), "{differing:?}");
    assert!(first["a/etc/holdfast/provision.toml"].contains("http://proxy:3128"));
}

#[test]
fn change_that_no_file_of_a_host_has_shows_too() {
    let variants = [
        "clients = [{ name = 'secret-store', read = ['/a/'] }]",
        "clients = [{ name = 'secret-store', read = ['/b/'] }]",
        "clients = [{ name = 'secret-store', read = ['/b/'] }]\ndeploy.packages = ['h.deb']",
    ];
    let [first, second, third] = variants.map(rendered);
    assert!(first != second && second != third);
}

#[test]
fn second_run_leaves_what_a_first_one_would_write_and_the_files_of_others() {
    let repository = Repository::new("os_updates.enabled = true");
    repository.render(0);
    repository.write("out/b/notes", "mine");

    let fresh = Repository::new("");
    for repository in [&repository, &fresh] {
        repository.write("envs/prod.toml", "hosts = [{ name = 'a', address = '192.0.2.1' }]");
        repository.render(0);
    }
    fresh.write("out/b/notes", "mine");
    assert!(repository.files() == fresh.files());
    assert!(!repository.path("out/c").exists());

    repository.write("out/cluster.txt", "mine");
    repository.write("envs/prod.toml", HOSTS);
    let before = repository.files();
    assert!(
        repository
            .render(8)
            .contains("cluster.txt is not as render has written it")
    );
    assert!(repository.files() == before);
}

#[test]
fn mistake_that_needs_no_host_is_refused_with_its_line() {
    let recipient = "age1jg4rezj9wq2cr34cue6djxcmtcjkpd8erllf65ttmfhrqgaal9cq9m7zlg";
    let encrypted = BUCKET.replace("[]", &format!("['{recipient}']"));
    let wrong_identity = format!("deploy.backup_identity = 'text'\nbackup.remote.identity = '/etc/k'\n{encrypted}");
    let hidden = format!("backup.remote.ca_file = '/root/ca.crt'\n{BUCKET}");

    for (common, code, expected) in [
        ("storage.quota = '1MiB'", 3, "too small"),
        ("tls.mode = 'off'", 8, "anybody on the network"),
        (
            "listen.client = ['https://192.0.2.1:2379']",
            8,
            "b: it cannot listen on",
        ),
        ("backup.on_calendar = '*-02-30 03:00'", 8, "would never run"),
        ("defrag.on_calendar = '2020-01-01'", 8, "would never run"),
        (
            "storage.quota = '32GiB'\npreflight.require = ['quota']",
            8,
            "above the supported 16GiB",
        ),
        ("server.flags.client-crl-file = '/home/me/crl'", 8, "hides"),
        (&hidden, 8, "hides"),
        ("deploy.packages = ['text']", 3, "neither a Debian package nor"),
        (&wrong_identity, 8, "has no key for backup.remote.encrypt_to"),
        ("seed.ssh_keys = ['text']", 3, "is not an OpenSSH public key"),
        ("seed.ssh_keys = ['none.pub']", 3, "cannot read"),
        ("seed.gateway = '192.0.2.254'", 3, "belongs to a static address"),
        ("seed.lifetim = '1h'", 3, "lifetim"),
    ] {
        let repository = Repository::new(&format!("\n{common}"));
        repository.write("text", "some text");
        let text = repository.render(code);
        assert!(
            text.contains("error: common.toml:2: ") && text.contains(expected),
            "{common}\n{text}"
        );
        assert!(!repository.path("out").exists(), "{common}");
    }
}

#[test]
fn server_beside_the_program_validates_the_flags() {
    let repository = Repository::new("server.flags.cors = '*'\nserver.flags.bcrypt-cost = 'many'");
    let provision = Path::new(env!("CARGO_BIN_EXE_provision"));
    let dir = tempfile::tempdir_in(provision.parent().expect("a parent")).expect("a directory");
    fs::hard_link(provision, dir.path().join("provision")).expect("linked");
    let render = || {
        let mut command = Command::new(dir.path().join("provision"));
        command.args(["render", "--cluster", "envs/prod.toml", "--out", "out"]);
        let output = command.current_dir(repository.path("")).output().expect("it runs");
        String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8")
    };
    assert!(render().contains("holdfast is not on this machine"));

    std::os::unix::fs::symlink(holdfast_tests::tools::holdfast(), dir.path().join("holdfast")).expect("linked");
    let text = render();
    assert!(text.contains("error: common.toml:2: the server rejects"), "{text}");
}
