//! `provision deploy --downgrade` with the package of an earlier release.
//!
//! Only the `provision` of that release can deploy it, so this one names the steps, and changes nothing.

use std::path::Path;

use crate::cluster_file::ClusterFile;
use crate::command::{CommandError, Hint, ShellCommand, rerun, shell_command};
use crate::exit_code::Exit;
use crate::remote::{Format, Package};
use crate::version;

/// A package of the file that is of an earlier release. The deployment reports one that cannot be read.
pub(super) fn earlier_package(file: &ClusterFile) -> Option<Package> {
    let own = version::release(version::current());
    let mut packages = file.packages.iter().flat_map(|path| Package::read(path));
    packages.find(|package| version::is_older(version::release(&package.version), own))
}

pub(super) fn refusal(package: &Package) -> CommandError {
    let release = version::release(&package.version);
    if version::is_too_old(release) {
        let cause = format!("the hosts cannot go back to release {release} directly");
        return CommandError::of_hosts(Exit::RefusedForSafety, cause).hint(Hint::text(format!(
            "first go back to release {}, and continue with its provision",
            version::OLDEST_COMPATIBLE
        )));
    }

    let cause = format!("only the provision of release {release} can install that release on the hosts");
    CommandError::of_hosts(Exit::RefusedForSafety, cause).with_hints(steps_with(package))
}

/// How to run the same command with the `provision` of `package`.
fn steps_with(package: &Package) -> [Hint; 2] {
    let (path, dir) = (
        package.path.display(),
        format!("holdfast-{}", version::release(&package.version)),
    );
    let (unpack, program) = match package.format {
        Format::Deb => (shell_command!["dpkg-deb", "--extract", path, dir], "usr/bin/provision"),
        Format::Tarball => (
            shell_command![
                "tar",
                "-xzf",
                path,
                "--strip-components=1",
                format!("--one-top-level={dir}")
            ],
            "bin/provision",
        ),
    };
    let program = Path::new(&dir).join(program).display().to_string();
    let repeated = ShellCommand::from_words(vec![program]).args(&rerun::same_command().words()[1..]);
    [Hint::run("unpack the package", unpack), Hint::run("then run", repeated)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::records::state::Sha256Hex;

    #[test]
    fn refusal_names_the_provision_that_can_go_back() {
        for (version, expected) in [
            ("0.6.0+1.gabc", "holdfast-0.6.0/usr/bin/provision"),
            ("0.5.0+1.gabc", "first go back to release 0.6.0"),
        ] {
            let error = refusal(&Package {
                path: "previous.deb".into(),
                format: Format::Deb,
                version: version.to_owned(),
                architecture: "amd64".to_owned(),
                sha256: Sha256Hex::of(b""),
                binaries: Vec::new(),
            });
            assert_eq!(error.exit(), Exit::RefusedForSafety);
            let hint = error.hints().last().expect("a hint").to_string();
            assert!(hint.contains(expected), "{hint}");
        }
    }
}
