//! The contents of the Debian packages, except the binaries. The image builder assembles the `.deb` files.
//!
//! Installing the packages does not start or enable any unit. The packaged units have the default settings; the units
//! that `provision apply` writes to /etc override them.

use provision_base::builder;
use provision_base::package::PackagedFile;

use crate::appliance::manual::{CompletionShell, completion_text, pages};
use crate::config::{Profile, Spec};
use crate::desired::{RenderError, render};
use crate::paths;

/// The directory of packaged units.
const VENDOR_UNIT_DIR: &str = "/usr/lib/systemd/system";
/// The package's preset file. Its name sorts after the preset that provision writes, so that units enabled by provision
/// stay enabled.
const PRESET: &str = "/usr/lib/systemd/system-preset/90-holdfast.preset";
/// needrestart runs at the end of an upgrade, before any `provision apply`. dpkg would ask about a file that provision has
/// written too, so this copy has its own name.
const NEEDRESTART_FILE: &str = "/etc/needrestart/conf.d/holdfast.conf";
const DOC_DIR: &str = "/usr/share/doc/holdfast";
const BUILDER_DOC_DIR: &str = "/usr/share/doc/holdfast-image";
const MANUAL_DIR: &str = "/usr/share/man/man8";
const SERVER_PAGE: &str = include_str!("../../../packaging/holdfast.8");
pub(crate) const RUNBOOK: &str = include_str!("../../../docs/runbook.md");
const COPYRIGHT: &str = include_str!("../../../packaging/debian/copyright");

/// The name and the content of a committed schema.
macro_rules! schema {
    ($name:literal) => {
        (
            $name,
            include_str!(concat!("../../../templates/usr/share/holdfast/schemas/", $name)),
        )
    };
}
const SCHEMAS: [(&str, &str); 3] = [
    schema!("provision.json"),
    schema!("cluster.json"),
    schema!("results.json"),
];
const BUILDER_SCHEMAS: [(&str, &str); 2] = [schema!("image.json"), schema!("image-results.json")];

/// All files of the package for hosts, in no particular order.
pub(crate) fn files(program: &clap::Command) -> Result<Vec<PackagedFile>, RenderError> {
    let mut files = Vec::new();
    let mut add = |path: String, content: String, is_compressed| {
        files.push(PackagedFile {
            path,
            content,
            is_compressed,
        });
    };
    let mut units = Vec::new();
    let desired = crate::desired::desired(&Spec::defaults(Profile::Prod), "")?;
    for file in desired.files {
        if let Some(name) = crate::host::facts::unit_name(&file.path) {
            units.push(name.to_owned());
            let content = if name == paths::SERVER_UNIT {
                render::packaged_server_unit()?
            } else {
                file.content
            };
            add(format!("{VENDOR_UNIT_DIR}/{name}"), content, false);
        } else if file.path == paths::NEEDRESTART_FILE {
            add(NEEDRESTART_FILE.to_owned(), file.content, false);
        } else if crate::desired::PACKAGED.contains(&file.path.as_str()) {
            add(file.path, file.content, false);
        }
    }
    add(PRESET.to_owned(), preset(&units), false);
    let completions = [
        (
            CompletionShell::Bash,
            "/usr/share/bash-completion/completions/provision",
        ),
        (CompletionShell::Zsh, "/usr/share/zsh/vendor-completions/_provision"),
        (
            CompletionShell::Fish,
            "/usr/share/fish/vendor_completions.d/provision.fish",
        ),
    ];
    for (shell, path) in completions {
        add(path.to_owned(), completion_text(program, shell), false);
    }
    let pages = pages(program).into_iter();
    for (name, text) in pages.filter(|(name, _)| !is_builder_page(name)) {
        add(format!("{MANUAL_DIR}/{name}"), text, true);
    }
    add(format!("{MANUAL_DIR}/holdfast.8"), SERVER_PAGE.to_owned(), true);
    add(format!("{DOC_DIR}/copyright"), COPYRIGHT.to_owned(), false);
    add(format!("{DOC_DIR}/runbook.md"), RUNBOOK.to_owned(), false);
    let example = render::commented_out_config(None)?.replace(paths::CONFIG_FILE, "provision.toml");
    add(format!("{DOC_DIR}/examples/provision.toml"), example, false);
    files.extend(SCHEMAS.map(schema_file));
    Ok(files)
}

/// All files of the package with the image builder.
pub(crate) fn builder_files(program: &clap::Command) -> Vec<PackagedFile> {
    let mut files: Vec<PackagedFile> = pages(program)
        .into_iter()
        .filter(|(name, _)| is_builder_page(name))
        .map(|(name, content)| PackagedFile {
            path: format!("{MANUAL_DIR}/{name}"),
            content,
            is_compressed: true,
        })
        .collect();
    files.push(PackagedFile {
        path: format!("{BUILDER_DOC_DIR}/copyright"),
        content: COPYRIGHT.to_owned(),
        is_compressed: false,
    });
    files.extend(BUILDER_SCHEMAS.map(schema_file));
    files
}

fn schema_file((name, content): (&str, &str)) -> PackagedFile {
    PackagedFile {
        path: format!("{}/{name}", provision_base::schema::INSTALLED_DIR),
        content: content.to_owned(),
        is_compressed: false,
    }
}

/// Whether a manual page is about `provision image`.
fn is_builder_page(page: &str) -> bool {
    page.starts_with(builder::PROGRAM)
}

fn preset(units: &[String]) -> String {
    let mut text = "\
# Installing the package enables nothing; provision apply enables the configured units.
"
    .to_owned();
    for unit in units {
        text.push_str(&format!("disable {unit}\n"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn package_has_expected_files_and_only_one_outside_usr() {
        let files = files(&crate::cli::definition()).expect("files");
        let paths: Vec<&str> = files.iter().map(|file| file.path.as_str()).collect();
        for path in [
            "/usr/lib/systemd/system/holdfast.service",
            "/usr/lib/systemd/system/holdfast-backup.timer",
            "/usr/lib/sysusers.d/holdfast.conf",
            "/usr/lib/tmpfiles.d/holdfast.conf",
            "/usr/lib/systemd/system-preset/90-holdfast.preset",
            "/usr/share/bash-completion/completions/provision",
            "/usr/share/zsh/vendor-completions/_provision",
            "/usr/share/fish/vendor_completions.d/provision.fish",
            "/usr/share/man/man8/provision-bootstrap.8",
            "/usr/share/man/man8/holdfast.8",
            "/usr/share/holdfast/schemas/provision.json",
        ] {
            assert!(paths.contains(&path), "{path} is not among {paths:?}");
        }
        let builder_files = builder_files(&crate::cli::definition());
        let builder_paths: Vec<&str> = builder_files.iter().map(|file| file.path.as_str()).collect();
        assert!(builder_paths.contains(&"/usr/share/man/man8/provision-image-build.8"));
        let shared = builder_paths.iter().find(|path| paths.contains(path));
        assert_eq!(shared, None, "a file is in both packages");
        let odd = paths.iter().filter(|path| !path.starts_with("/usr/"));
        assert_eq!(
            Vec::from_iter(odd),
            [&NEEDRESTART_FILE],
            "other paths belong to the host"
        );
    }

    #[test]
    fn preset_disables_every_unit() {
        let files = files(&crate::cli::definition()).expect("files");
        let preset = files.iter().find(|file| file.path == PRESET).expect("preset");
        let units = files
            .iter()
            .filter_map(|file| file.path.strip_prefix(VENDOR_UNIT_DIR)?.strip_prefix('/'));
        for unit in units {
            let line = format!("disable {unit}\n");
            assert!(preset.content.contains(&line), "{line} is missing");
        }
        assert!(!preset.content.lines().any(|line| line.starts_with("enable")));
    }
}
