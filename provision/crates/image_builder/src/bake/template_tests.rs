//! Validates all Packer templates for all architectures with Packer itself, using dummy inputs and no cloud access.

use std::fs;
use std::path::{Path, PathBuf};

use provision_base::subprocess::{CommandOutput, Subprocess};

use crate::bake::packer::{self, PreparedInputs};
use crate::bake::template::write_summaries;
use crate::vm::guest::SshKey;

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

/// Packer 1.6, whose plugins are built in; later versions would have to download them.
#[derive(Clone, Copy)]
struct BundledPacker;

impl prerequisites::Prerequisite for BundledPacker {
    fn check(self) -> bool {
        let version = || packer::command().arg("--version").run().expect("packer runs");
        prerequisites::has("packer")
            && (version().text().starts_with("1.6.")
                || prerequisites::skip("Packer 1.6", "put Debian 12's packer first in PATH"))
    }
}

/// Dummy inputs for a build.
struct DummyInputs {
    dir: tempfile::TempDir,
}

impl DummyInputs {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("a directory can be made");
        SshKey::load_or_generate(dir.path()).expect("ssh-keygen runs");
        for name in ["base", "holdfast", "provision", "firmware"] {
            fs::write(dir.path().join(name), name).expect("it can be written");
        }
        Subprocess::new("openssl")
            .args(["genpkey", "-quiet", "-algorithm", "RSA", "-out"])
            .arg(dir.path().join("rsa"))
            .run()
            .expect("openssl runs");
        let rsa = fs::read_to_string(dir.path().join("rsa")).expect("it is there");
        let account = serde_json::json!({
            "type": "service_account",
            "project_id": "no-such-project",
            "private_key_id": "0",
            "private_key": rsa,
            "client_email": "nobody@no-such-project.iam.gserviceaccount.com",
            "client_id": "0",
            "token_uri": "http://127.0.0.1:9/token",
        });
        let path = dir.path().join("account.json");
        fs::write(path, account.to_string()).expect("it can be written");
        let base = dir.path().join("base");
        let prepared = PreparedInputs {
            files: vec![base.clone()],
            images: repository().join("images"),
            superseded_by: Some(dir.path().join("exported")),
            dir: dir.path().to_owned(),
            base_image: base,
            base_checksum: format!("sha256:{}", "0".repeat(64)),
            accelerator: "kvm".to_owned(),
            ..PreparedInputs::default()
        };
        prepared.write(dir.path()).expect("it can be written");
        let inputs = Self { dir };
        inputs.summarize(&repository().join("images/single"));
        inputs
    }

    fn summarize(&self, image: &Path) {
        write_summaries(self.dir.path(), image, &repository().join("images")).expect("the image is valid");
    }

    /// Writes a directory with this `image.toml`, and returns its path.
    fn write_image(&self, dir: &str, text: &str) -> String {
        let dir = self.path(dir);
        fs::create_dir_all(&dir).expect("it can be made");
        fs::write(format!("{dir}/image.toml"), text).expect("it can be written");
        dir
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    /// Packer 1.6 does not know Amazon's settings for IMDSv2, so it gets a copy of `packer/cloud` without them, and
    /// without the required version. The job `cloud-templates` validates the original with a current Packer.
    fn template_dir(&self, template: &str) -> PathBuf {
        let original = repository().join(template);
        if template != "packer/cloud" {
            return original.join("build.pkr.hcl");
        }
        let copy = self.dir.path().join("cloud");
        fs::create_dir_all(&copy).expect("it can be made");
        for entry in fs::read_dir(original).expect("it is there").flatten() {
            let mut text = fs::read_to_string(entry.path()).expect("it is text");
            if let Some(start) = text.find("  imds_support") {
                let length = text[start..].find("\n\n").expect("an empty line follows");
                text.replace_range(start..start + length, "");
            }
            fs::write(copy.join(entry.file_name()), text).expect("it can be written");
        }
        fs::remove_file(copy.join("version.pkr.hcl")).expect("it is there");
        copy
    }

    /// Runs `packer validate` on a template, with these inputs and further arguments.
    fn validate(&self, template: &str, image: &str, more: &[String]) -> CommandOutput {
        self.run(&["validate", "-machine-readable"], template, image, more)
    }

    fn run(&self, command: &[&str], template: &str, image: &str, more: &[String]) -> CommandOutput {
        let variables = if template == "packer/image" {
            vec![("inputs", self.path("")), ("image", image.to_owned())]
        } else {
            vec![
                ("holdfast_binary", self.path("holdfast")),
                ("provision_binary", self.path("provision")),
                ("image", image.to_owned()),
                ("inputs", self.path("")),
            ]
        };
        let given = variables
            .into_iter()
            .map(|(name, value)| format!("-var={name}={value}"));
        Subprocess::new("packer")
            .args(command)
            .args(given)
            .args(more)
            .arg(self.template_dir(template))
            .env("CHECKPOINT_DISABLE", "1")
            .env("PACKER_CACHE_DIR", self.path("cache"))
            .env("PACKER_CONFIG_DIR", self.path("config"))
            .env("AWS_ACCESS_KEY_ID", "AKIANOBODY")
            .env("AWS_SECRET_ACCESS_KEY", "nothing")
            .env("AWS_EC2_METADATA_DISABLED", "true")
            .env("GOOGLE_APPLICATION_CREDENTIALS", self.path("account.json"))
            .run_unchecked()
            .expect("packer runs")
    }
}

fn var_file(name: &str) -> String {
    let path = repository().join("packer/vars").join(name);
    format!("-var-file={}", path.display())
}

#[test]
#[ignore = "needs openssl and ssh-keygen"]
fn missing_input_gives_one_message_that_names_the_command() {
    prerequisites::require!(BundledPacker, "openssl", "ssh-keygen");
    for missing in ["inputs.json", "base"] {
        let inputs = DummyInputs::new();
        fs::remove_file(inputs.path(missing)).expect("it is there");
        let outcome = inputs.validate("packer/image", "single", &[]);
        let printed = outcome.text();
        assert!(!outcome.status.success());
        assert_eq!(printed.matches("Error: ").count(), 1, "{printed}");
        assert!(printed.contains("`make image-inputs`"), "{printed}");
    }
}

#[test]
#[ignore = "needs openssl and ssh-keygen"]
fn templates_refuse_inputs_from_before_an_export() {
    prerequisites::require!(BundledPacker, "openssl", "ssh-keygen");
    let inputs = DummyInputs::new();
    fs::write(inputs.path("exported"), "").expect("it can be written");

    for template in ["packer/image", "packer/cloud"] {
        let outcome = inputs.validate(template, "cluster", &[]);
        let printed = outcome.text();
        assert!(!outcome.status.success(), "{template}");
        assert!(printed.contains("`provision image inputs` again"), "{printed}");
    }
}

#[test]
#[ignore = "needs openssl and ssh-keygen"]
fn image_template_finds_its_inputs_from_any_directory() {
    prerequisites::require!(BundledPacker, "openssl", "ssh-keygen");
    let (inputs, top) = (
        DummyInputs::new(),
        tempfile::tempdir().expect("a directory can be made"),
    );
    crate::description::built_in::export(top.path(), "packer/image".as_ref()).expect("it can be written");
    fs::create_dir_all(top.path().join("target/images")).expect("it can be made");
    std::os::unix::fs::symlink(inputs.dir.path(), top.path().join("target/images/bake")).expect("it can be made");

    let validate = packer::command().arg("validate").arg(top.path().join("packer/image"));
    validate.run().expect("the template is valid");
}

#[test]
#[ignore = "needs openssl and ssh-keygen"]
fn image_template_takes_prepared_values_unless_variables_replace_them() {
    prerequisites::require!(BundledPacker, "openssl", "ssh-keygen");
    let inputs = DummyInputs::new();
    let check = |variables: &[&str], expected: &[(&str, &str)]| {
        let inspect = packer::command().arg("inspect");
        let printed = inspect
            .arg(format!("-var=inputs={}", inputs.path("")))
            .args(variables.iter().map(|variable| format!("-var={variable}")))
            .arg(repository().join("packer/image/build.pkr.hcl"))
            .run()
            .expect("packer runs")
            .text();
        for (name, value) in expected {
            let line = format!("local.{name}: \"{value}\"");
            assert!(printed.contains(&line), "{line}\n{printed}");
        }
    };
    check(
        &[],
        &[
            ("image_name", "holdfast-single"),
            ("cpu_model", "host"),
            ("base_image", &inputs.path("base")),
        ],
    );
    let other = inputs.path("firmware");
    check(
        &["image=cluster", "accelerator=tcg", &format!("base_image={other}")],
        &[
            ("image_name", "holdfast-cluster"),
            ("accelerator", "tcg"),
            ("base_image", &other),
            ("base_checksum", "none"),
        ],
    );
}

#[test]
#[ignore = "needs openssl and ssh-keygen"]
fn templates_have_the_name_and_system_that_the_builder_reads() {
    prerequisites::require!(BundledPacker, "openssl", "ssh-keygen");
    let inputs = DummyInputs::new();
    let clients = "[[settings.clients]]\nname = 'web'\nwrite = ['/web/']\n";
    let marked = format!("\u{feff}name = 'a'\r\nlike = 'single'\r\n\"system\" = 'debian-12'\r\n{clients}");
    let quoted = format!("\"name\" = '''b'''\nlike = 'single'\nsystem = 'debian-13' # not debian-12\n{clients}");
    let images = [
        (inputs.write_image("our image", &marked), "a", "12"),
        (inputs.write_image("parent", &quoted) + "/", "b", "13"),
        (
            inputs.write_image("child", "name = 'c'\nlike = '../our image'"),
            "c",
            "12",
        ),
    ];
    for (dir, ..) in &images {
        inputs.summarize(dir.as_ref());
    }

    for (dir, name, release) in &images {
        let [local, cloud] = ["packer/image", "packer/cloud"].map(|it| inputs.run(&["inspect"], it, dir, &[]).text());
        for (printed, line) in [
            (&local, format!("local.image_name: \"{name}\"")),
            (&cloud, format!("local.image_name: \"{name}\"")),
            (&cloud, format!("local.debian_release: \"{release}\"")),
        ] {
            assert!(printed.contains(&line), "{line}\n{printed}");
        }
    }
}

#[test]
#[ignore = "needs openssl and ssh-keygen"]
fn cloud_template_refuses_an_unprepared_image_and_an_old_packer() {
    prerequisites::require!(BundledPacker, "openssl", "ssh-keygen");
    let inputs = DummyInputs::new();
    let image = inputs.write_image("own", "name = 'own'\nlike = 'single'");
    let outcome = inputs.validate("packer/cloud", &image, &[]);
    assert!(!outcome.status.success());
    assert!(outcome.text().contains("The inputs lack"), "{}", outcome.text());

    let validate = packer::command().arg("validate").arg(repository().join("packer/cloud"));
    let printed = validate.run_unchecked().expect("packer runs").text();
    assert!(printed.contains("Unsupported Packer Core version"), "{printed}");
}

#[test]
#[ignore = "needs openssl and ssh-keygen"]
fn every_template_is_valid_for_every_architecture_and_image() {
    prerequisites::require!(BundledPacker, "openssl", "ssh-keygen");
    let inputs = DummyInputs::new();
    let firmware = format!("-var=firmware={}", inputs.path("firmware"));
    let project = "-var=google_project=no-such-project".to_owned();
    for (template, image, more) in [
        ("packer/image", "single", vec![]),
        (
            "packer/image",
            "cluster",
            vec![var_file("qemu-arm64.pkrvars.hcl"), firmware],
        ),
        ("packer/cloud", "cluster", vec![project.clone()]),
        (
            "packer/cloud",
            "single",
            vec![project, var_file("cloud-arm64.pkrvars.hcl")],
        ),
    ] {
        let outcome = inputs.validate(template, image, &more);
        assert!(
            outcome.status.success(),
            "{template} {image} {more:?}: {}",
            outcome.tail()
        );
    }
}

#[test]
#[ignore = "needs openssl and ssh-keygen"]
fn invalid_variables_fail_validation() {
    prerequisites::require!(BundledPacker, "openssl", "ssh-keygen");
    let inputs = DummyInputs::new();
    for (template, wrong, message) in [
        ("packer/cloud", "architecture=riscv", "must be amd64 or arm64"),
        ("packer/cloud", "disk_gib=1", "at least 8"),
        ("packer/cloud", "google_project=No", "must be a project id"),
        ("packer/image", "firmware=/nowhere.fd", "firmware is missing"),
        ("packer/image", "accelerator=magic", "must be kvm or tcg"),
        ("packer/image", "holdfast_binary=/nowhere", "holdfast_binary is missing"),
        ("packer/image", "image=double", "must be single"),
    ] {
        let outcome = inputs.validate(template, "single", &[format!("-var={wrong}")]);
        assert!(!outcome.status.success(), "{template} {wrong}");
        assert!(outcome.tail().contains(message), "{}", outcome.tail());
    }
}

#[test]
#[ignore = "needs openssl and ssh-keygen"]
fn templates_and_descriptions_accept_the_same_names() {
    prerequisites::require!(BundledPacker, "openssl", "ssh-keygen");
    let inputs = DummyInputs::new();
    for template in ["packer/image", "packer/cloud"] {
        for name in ["Acme+etcd-1.0", "-a", "a_b"] {
            let outcome = inputs.validate(template, "single", &[format!("-var=image_name={name}")]);
            let is_valid = crate::description::check_name("name", name).is_ok();
            assert_eq!(
                outcome.status.success(),
                is_valid,
                "{template} {name}: {}",
                outcome.tail()
            );
        }
    }
}

/// An undeclared variable in a var file is a mistake, but Packer only warns about it.
#[test]
fn var_files_set_only_declared_variables() {
    let dir = repository().join("packer");
    let declared = |template: &str| {
        let mut text = String::new();
        for entry in fs::read_dir(dir.join(template)).expect("it is there") {
            let path = entry.expect("it can be listed").path();
            text.push_str(&fs::read_to_string(path).expect("it is text"));
        }
        text
    };
    let mut seen = 0;
    for entry in fs::read_dir(dir.join("vars")).expect("it is there") {
        let path = entry.expect("it can be listed").path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let templates: &[&str] = match name.split('-').next() {
            Some("qemu") => &["image"],
            Some("cloud") => &["cloud"],
            _ => &["image", "cloud"],
        };
        let text = fs::read_to_string(&path).expect("it is text");
        let values = text.lines().filter_map(|line| line.split_once(" = "));
        for (variable, _) in values.filter(|(variable, _)| !variable.starts_with('#')) {
            for template in templates {
                let declaration = format!("variable \"{}\" {{", variable.trim());
                assert!(declared(template).contains(&declaration), "{name}: {variable}");
                seen += 1;
            }
        }
    }
    assert!(seen > 0);
}

#[test]
#[ignore = "needs packer"]
fn templates_are_formatted() {
    prerequisites::require!("packer");
    for dir in [
        "packer/image",
        "packer/cloud",
        "packer/vars",
        "packer/example",
        "packer/plugins",
    ] {
        let outcome = Subprocess::new("packer")
            .args(["fmt", "-check", "-diff"])
            .arg(repository().join(dir))
            .env("CHECKPOINT_DISABLE", "1")
            .run_unchecked()
            .expect("packer runs");
        assert!(outcome.status.success(), "{dir}:\n{}", outcome.tail());
    }
}
