//! What the builder says about an image description before it boots a guest, and what it hands to the guest.

use std::fs;
use std::path::Path;
use std::process::Command;

use holdfast_tests::markdown::Page;
use holdfast_tests::tools::{self, checkout};

/// Runs the first step of a bake on the directory `store` with these files. Returns the exit code, the messages, and the
/// configuration for the guest.
fn stage(files: &[(&str, &str)]) -> (i32, String, String) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    fs::create_dir(dir.path().join("store")).expect("a directory");
    for (name, text) in files {
        fs::write(dir.path().join("store").join(name), text).expect("a file");
    }

    // The builder finds the server beside the provisioner.
    tools::holdfast();
    let output = Command::new(tools::image_builder())
        .args(["stage", "--image=store", "--archive=staged.tar", "--images"])
        .arg(checkout().join("images"))
        .env("PROVISION_PROGRAM", tools::provision())
        .current_dir(dir.path())
        .output()
        .expect("the builder runs");
    let configuration = Command::new("tar")
        .args(["--extract", "--to-stdout", "--file=staged.tar", "./provision.toml"])
        .current_dir(dir.path())
        .output()
        .expect("tar runs");

    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("text");
    let code = output.status.code().expect("an exit code");
    (code, text(output.stderr), text(configuration.stdout))
}

#[track_caller]
fn check(files: &[(&str, &str)], expected_code: i32, said: &[&str], not_said: &[&str]) {
    let (code, messages, _) = stage(files);
    assert_eq!(code, expected_code, "{messages}");
    for part in said {
        assert!(messages.contains(part), "{part} is missing in:\n{messages}");
    }
    // The scratch directory, in which the settings are checked, means nothing to the reader.
    for part in not_said.iter().chain(&["/image/usr/lib/", "/image/etc/"]) {
        assert!(!messages.contains(part), "{part} is in:\n{messages}");
    }
}

fn like_cluster(more: &str) -> String {
    format!("name = 'store'\nlike = 'cluster'\n{more}")
}

fn with_file(destination: &str) -> String {
    like_cluster(&format!(
        "files = [{{ source = 'own', destination = '{destination}' }}]"
    ))
}

#[test]
fn settings_add_to_the_parent_and_are_listed_without_secrets() {
    let image = like_cluster("[settings]\nstorage.quota = '1GiB'\nserver.flags.discovery-password = 'hunter2'");
    let files = [("image.toml", image.as_str())];
    let said = [
        "storage.quota = \"1GiB\"  # store/image.toml [settings]",
        "tls.mode = \"cluster-ca\"  # ",
    ];
    check(&files, 0, &said, &["warn", "hunter2"]);

    let (_, _, configuration) = stage(&files);
    for line in ["quota = \"1GiB\"", "mode = \"unset\"", "mode = \"cluster-ca\""] {
        assert!(configuration.contains(line), "{configuration}");
    }
}

#[test]
fn every_source_of_settings_keeps_the_tls_of_the_parent() {
    let own = "storage.quota = '1GiB'";
    let (_, _, expected) = stage(&[("image.toml", &like_cluster(&format!("[settings]\n{own}")))]);
    assert!(expected.contains("mode = \"cluster-ca\""), "{expected}");

    for (image, name) in [
        (like_cluster(""), "provision.toml"),
        (with_file("/etc/holdfast/provision.toml"), "own"),
    ] {
        let files = [("image.toml", image.as_str()), (name, own)];
        let listed = format!("storage.quota = \"1GiB\"  # store/{name}");
        check(&files, 0, &[&listed], &["warn", "file /etc"]);
        assert_eq!(stage(&files).2, expected);
    }
}

#[test]
fn open_listener_that_nobody_has_accepted_is_named() {
    let image = "name = 'store'\nlike = 'single'\n[settings]\n\
                 listen = { client = ['http://0.0.0.0:2379'], peer = ['http://127.0.0.1:2380'] }";
    let said = ["does not start unless its seed changes this"];
    check(&[("image.toml", image)], 0, &said, &[]);
}

#[test]
fn invalid_setting_is_refused_with_its_file() {
    for (settings, said) in [
        (
            "storage.qouta = '1GiB'",
            "store/image.toml [settings]: unknown key \"qouta\"",
        ),
        (
            "timing.election = '1ms'",
            "store/image.toml [settings]: timing.election",
        ),
        (
            "server.flags.max-concurrent-streems = '9'",
            "MAX_CONCURRENT_STREEMS is not a setting",
        ),
    ] {
        let image = like_cluster(&format!("[settings]\n{settings}"));
        check(&[("image.toml", &image)], 3, &[said], &[]);
    }
}

#[test]
fn misspelt_file_and_invalid_checks_are_refused() {
    let image = like_cluster("");
    check(
        &[("image.toml", &image), ("provison.toml", "")],
        3,
        &["did you mean provision.toml?"],
        &[],
    );
    check(
        &[("image.toml", &image), ("checks.toml", "[[boted]]")],
        3,
        &["checks.toml"],
        &[],
    );
}

#[test]
fn replaced_unit_is_refused_with_the_drop_in_to_write() {
    let image = with_file("/etc/systemd/system/holdfast-defrag.timer");
    let unit = "[Timer]\nOnCalendar=daily\nAccuracySec=7s\n[Install]\nWantedBy=timers.target\n";
    let said = [
        "for OnCalendar, set defrag.on_calendar instead",
        "holdfast-defrag.timer.d/50-own.conf:\n  [Timer]\n  AccuracySec=7s\n",
    ];
    check(&[("image.toml", &image), ("own", unit)], 3, &said, &[]);

    let image = with_file("/etc/systemd/system/holdfast-defrag.timer.d/50-own.conf");
    check(
        &[("image.toml", &image), ("own", "[Timer]\nAccuracySec=7s\n")],
        0,
        &[],
        &["warn"],
    );
}

#[test]
fn added_file_without_effect_is_named() {
    for destination in [
        "/usr/lib/systemd/system/holdfast-backup.timer",
        "/etc/systemd/system/holdfast-defarg.timer.d/own.conf",
        "/etc/systemd/system/holdfst.service.d/own.conf",
        "/etc/systemd/system/holdfast.service.d/own",
        "/etc/holdfast/provison.toml",
        "/etc/holdfast/provision.d/own.conf",
    ] {
        check(
            &[("image.toml", &with_file(destination)), ("own", "")],
            0,
            &["has no effect"],
            &[],
        );
    }
}

#[test]
fn added_unit_is_listed_as_enabled_or_named_in_a_warning() {
    let image = with_file("/etc/systemd/system/agent.service");
    let unit = "[Install]\nWantedBy=multi-user.target\n";
    check(
        &[("image.toml", &image), ("own", unit)],
        0,
        &["unit agent.service  # enabled"],
        &["warn"],
    );
    let said = [
        "warn",
        "agent.service is not enabled, because it has no section [Install]",
    ];
    check(&[("image.toml", &image), ("own", "[Service]\n")], 0, &said, &[]);
}

#[test]
fn image_that_gets_no_user_data_is_named() {
    let image = with_file("/etc/cloud/cloud.cfg.d/99-installer.cfg");
    let own = "datasource_list: [None]\nnetwork: {config: disabled}\n";
    let said = ["store/own leaves cloud-init no data source", "store/own disables"];
    check(&[("image.toml", &image), ("own", own)], 0, &said, &[]);
}

#[test]
fn legacy_time_zone_and_check_that_fails_under_qemu_are_named() {
    let image =
        like_cluster("[settings]\ndefrag.on_calendar = 'Sat 02:00 US/Eastern'\npreflight.require = ['disk.device']");
    let said = [
        "US/Eastern, so the timer gets its current name, America/New_York",
        "cannot pass under QEMU",
    ];
    check(&[("image.toml", &image)], 0, &said, &[]);
}

#[test]
fn setting_that_a_cluster_file_replaces_is_named() {
    let image = like_cluster("settings.listen.metrics = []");
    check(
        &[("image.toml", &image)],
        0,
        &["do not take listen.metrics from the image"],
        &[],
    );
}

#[test]
fn description_in_the_guide_gives_the_documented_listing() {
    let page = Page::read(&checkout(), Path::new("docs/guides/images.md"));
    let block = |start: &str| {
        let found = page.blocks.iter().find(|block| block.text.starts_with(start));
        found.expect(start).text.as_str()
    };

    // A checkout has its own copy of the parent.
    let listing = block("...      bake").replace(
        "built-in ",
        &format!("{}/images/", checkout().canonicalize().expect("a path").display()),
    );
    let files = [("image.toml", block("# store/image.toml"))];
    check(&files, 0, &Vec::from_iter(listing.lines()), &["warn"]);
}
