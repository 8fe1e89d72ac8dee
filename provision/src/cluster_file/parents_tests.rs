use std::fs;

use proptest::prelude::*;

use super::*;

const HOSTS: &str = "hosts = [{ name = 'a', address = '10.0.0.1' }, { name = 'b', address = '10.0.0.2' }]";
const WEB: &str = "clients = [{ name = 'web', write = ['/web/'], budget = '1MiB' }]";

/// Each line of a whole file, with another value that a nearer file overrides.
const LINES: [(&str, &str); 14] = [
    ("cluster.token = 'orders'", "cluster.token = 'other'"),
    ("storage.quota = '4GiB'", "storage.quota = '1MiB'"),
    ("timing.heartbeat = '500ms'", "timing.heartbeat = '1ms'"),
    ("timing.election = '5s'", "timing.election = '1s'"),
    ("backup.retention.daily = 3", "backup.retention.daily = 0"),
    ("backup.remote.kind = 'google'", "backup.remote.kind = 's3'"),
    ("backup.remote.bucket = 'b'", "backup.remote.bucket = 'other'"),
    (
        "backup.remote.credentials = '/k'",
        "backup.remote.credentials = 'instance'",
    ),
    ("backup.remote.encrypt_to = []", "backup.remote.encrypt_to = ['x']"),
    (
        "deploy.packages = ['TOPa.deb', '/b.deb']",
        "deploy.packages = ['c.deb']",
    ),
    (
        "deploy.backup_credentials = 'TOPkeys/s3'",
        "deploy.backup_credentials = 'x'",
    ),
    (
        "seed.ssh_keys = ['TOPa.pub', '~/b.pub', 'ssh-rsa A/B']",
        "seed.ssh_keys = []",
    ),
    (WEB, "clients = [{ name = 'old', read = [''] }]"),
    (HOSTS, "hosts = [{ name = 'c', address = '10.0.0.3' }]"),
];

/// Writes the files below `top`, and reads the first. An error lacks the name of `top`.
fn read_in(top: &Path, files: &[(&str, &str)]) -> Result<ClusterFile, CommandError> {
    for (name, text) in files {
        let path = top.join(name);
        fs::create_dir_all(path.parent().expect("a directory")).expect("created");
        fs::write(path, text).expect("written");
    }
    let prefix = format!("{}/", top.display());
    ClusterFile::read(&top.join(files[0].0))
        .map_err(|error| CommandError::failed(error.to_string().replace(&prefix, "")))
}

fn read(files: &[(&str, &str)]) -> Result<ClusterFile, CommandError> {
    read_in(tempfile::tempdir().expect("a directory").path(), files)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn any_split_into_parents_gives_the_same_cluster(places in prop::array::uniform14((0..3_usize, any::<bool>()))) {
        // Each file has its way to the top, and its parent.
        let names = ["envs/prod/c.toml", "common.toml", "shared/base.toml"];
        let ways = ["../../", "", "../"];
        let mut texts = ["like = '../../common.toml'\n", "\u{feff}\"like\" = 'shared/base.toml'\r\n", ""].map(str::to_owned);
        for ((line, overridden), (place, has_overridden)) in LINES.into_iter().zip(places) {
            texts[place] += &format!("{}\n", line.replace("TOP", ways[place]));
            if has_overridden && place < 2 {
                texts[place + 1] += &format!("{overridden}\n");
            }
        }

        let top = tempfile::tempdir().expect("a directory");
        let whole = LINES.map(|(line, _)| line.replace("TOP", ways[0])).join("\n");
        let whole = read_in(top.path(), &[(names[0], &whole)]).expect("valid");
        let files = Vec::from_iter(names.into_iter().zip(texts.iter().map(String::as_str)));
        let split = read_in(top.path(), &files).expect("valid");

        prop_assert_eq!(&split.sources, &names.map(|name| top.path().join(name)));
        prop_assert_eq!((&split.entries, &split.sha256), (&whole.entries, &whole.sha256));
        prop_assert_eq!((&split.packages, &split.clients), (&whole.packages, &whole.clients));
        for (left, right) in split.hosts.iter().zip(&whole.hosts) {
            prop_assert_eq!((left.config_text(), &left.seed), (right.config_text(), &right.seed));
            prop_assert_eq!(&left.secret_files[0].from, &right.secret_files[0].from);
        }
        for ((line, _), (place, _)) in LINES.into_iter().zip(places) {
            let key = line.split(' ').next().expect("a key");
            let location = split.hosts[0].origins.get(key).expect(key);
            prop_assert_eq!(&location.file, &split.sources[place]);
            let text = texts[place].lines().nth(location.line - 1).expect("a line");
            prop_assert!(text.starts_with(key), "{}: {}", key, text);
        }
    }
}

#[test]
fn change_of_a_parent_is_a_change_of_the_cluster() {
    let child = format!("like = 'common.toml'\n{HOSTS}");
    let [small, large] = ["storage.quota = '1GiB'", "storage.quota = '2GiB'"]
        .map(|parent| read(&[("c.toml", &child), ("common.toml", parent)]).expect("valid"));
    assert_ne!(small.entries, large.entries);
    assert_ne!(small.sha256, large.sha256);
}

#[test]
fn plan_names_the_file_of_the_value_that_a_host_gets() {
    let parent = "storage.quota = '1GiB'\n[[hosts]]\nname = 'a'\naddress = 'a'\nstorage.quota = '3GiB'\n\
                  [[hosts]]\nname = 'b'\naddress = 'b'";
    let child = "like = 'common.toml'\nstorage.quota = '2GiB'";
    let file = read(&[("c.toml", child), ("common.toml", parent)]).expect("valid");
    for (host, (quota, name)) in file.hosts.iter().zip([("3GiB", "/common.toml)"), ("2GiB", "/c.toml)")]) {
        assert_eq!(host.spec.quota.to_string(), quota);
        assert!(host.origins.note("storage.quota").ends_with(name), "{}", host.name);
        assert_eq!(host.origins.note("log.level"), "");
        let notes = host.origins.notes_for("lower storage.quota.");
        assert!(notes.contains(&name.replace(')', ":")), "{notes}");
        assert_eq!(host.origins.notes_for("set storage.quota_guard"), "");
    }

    let alone = read(&[("c.toml", parent)]).expect("valid");
    assert_eq!(alone.hosts[0].origins.note("storage.quota"), "");
}

#[test]
fn errors_name_the_file_and_line_of_their_value() {
    for (parent, child, expected) in [
        ("\nstorage.quotaa = 1", "", "common.toml:2: unknown key \"quotaa\""),
        ("\n\nstorage.quota = '1MiB'", "", "common.toml:3: a: storage.quota"),
        (
            "storage.quota = '1GiB'",
            "storage.quota = '1MiB'",
            "env/c.toml:3: a: storage.quota",
        ),
        (
            "[server.flags]\ndata-dir = 'x'",
            "server.flags.cors = '*'",
            "common.toml:2: a: server.flags has data-dir",
        ),
        (
            "timing.heartbeat = '300ms'",
            "timing.election = '1s'",
            "(timing.heartbeat is in common.toml:1)",
        ),
        ("\nnode.name = 'x'", "", "common.toml:2: node.name follows"),
        (
            "[[clients]]\nname = 'a'\nread = ['']\n[[clients]]\nname = 'b'",
            "",
            "common.toml:4: client \"b\"",
        ),
        (WEB, "tls.mode = 'off'", "common.toml:1: [[clients]] needs TLS"),
        (
            "\ndeploy.backup_identity = 'k'",
            "",
            "common.toml:2: deploy.backup_identity needs",
        ),
        (
            "backup.remote.kind = 's3'",
            "",
            "common.toml:1: a: backup.remote.bucket is missing",
        ),
        (
            "listen.advertise_peer = ['https://10.0.0.1:2380']",
            "",
            "common.toml:1: a: cluster.members has",
        ),
        ("like = 1", "", "common.toml:1: "),
        (
            "\nlike = 'none.toml'",
            "",
            "common.toml:2: like: cannot read none.toml: No such file",
        ),
        (
            "like = 'env'",
            "",
            "common.toml:1: like: cannot read env: Is a directory",
        ),
        (
            "like = 'env/c.toml'",
            "",
            "common.toml:1: like forms a cycle: env/c.toml -> common.toml -> env/c.toml",
        ),
    ] {
        let child = format!("like = '../common.toml'\n{HOSTS}\n{child}");
        let error = read(&[("env/c.toml", &child), ("common.toml", parent)])
            .expect_err(expected)
            .to_string();
        assert!(error.contains(expected), "{expected}\n{error}");
    }
}

#[test]
fn chain_of_parents_has_a_bound() {
    let chain = |parents: usize| {
        let mut files = Vec::from_iter((0..parents).map(|it| (it.to_string(), format!("like = '{}'", it + 1))));
        files.push((parents.to_string(), HOSTS.to_owned()));
        read(&Vec::from_iter(files.iter().map(|(name, text)| (&**name, &**text))))
    };
    assert_eq!(chain(4).expect("valid").sources.len(), 5);
    assert_eq!(
        chain(5).expect_err("too long").to_string(),
        "4:1: like forms a chain of more than 4 parents"
    );
}

#[test]
fn path_in_a_parent_behind_a_link_names_the_file_beside_it() {
    let top = tempfile::tempdir().expect("a directory");
    let top = top.path();
    fs::create_dir_all(top.join("a/b")).expect("created");
    fs::write(top.join("a/h.deb"), "").expect("written");
    std::os::unix::fs::symlink("a/b", top.join("link")).expect("linked");

    let absolute = top.join("link/common.toml").display().to_string();
    for like in ["link/common.toml", "link/../b/common.toml", &absolute] {
        let child = format!("like = '{like}'\n{HOSTS}");
        let files = [
            ("c.toml", &*child),
            ("a/b/common.toml", "deploy.packages = ['../h.deb']"),
        ];
        assert!(read_in(top, &files).expect(like).packages[0].exists(), "{like}");
    }
}

#[test]
fn file_can_override_one_key_of_the_bucket_of_an_image() {
    let with_prefix = |prefix: &str| read(&[("c.toml", &format!("backup.remote.prefix = '{prefix}'\n{HOSTS}"))]);
    let host = &with_prefix("staging").expect("valid").hosts[0];
    assert_eq!(host.spec.backup.remote, None);
    assert!(!host.config_text().contains("unknown"));

    let error = with_prefix("a b").expect_err("no prefix").to_string();
    assert!(error.starts_with("c.toml:1: a: backup.remote.prefix"), "{error}");
}
