//! Finds a rule of systemd-tmpfiles that would give the data back to etcd's user at the next boot.

use std::path::Path;

use provision_base::subprocess::Subprocess;

use crate::config::Spec;
use crate::host::HostError;
use crate::paths::SERVICE_ACCOUNT;

/// Why the member would not start after a reboot.
pub(crate) fn tmpfiles_problem(spec: &Spec) -> Result<Option<String>, HostError> {
    let rules = Subprocess::new("systemd-tmpfiles")
        .arg("--cat-config")
        .run()?
        .stdout_text();
    let mut dirs = [Some(&spec.data_dir), spec.wal_dir.as_ref()].into_iter().flatten();
    Ok(dirs.find_map(|dir| find_rule(&rules, dir.as_path())).map(|rule| {
        format!(
            "a rule in tmpfiles.d would take the data away from holdfast at the next boot: {rule}. Remove that line; \
             systemd-tmpfiles --cat-config shows its file"
        )
    }))
}

/// The first rule that gives `dir` to another user than holdfast. A rule has a type, a path, a mode and a user.
fn find_rule<'a>(rules: &'a str, dir: &Path) -> Option<&'a str> {
    rules.lines().find(|line| {
        let fields: Vec<&str> = line.split_whitespace().map(|field| field.trim_matches('"')).collect();
        let [kind, path, _, user, ..] = fields[..] else {
            return false;
        };
        let covers = match kind.chars().next() {
            Some('d' | 'D' | 'e' | 'q' | 'Q' | 'v' | 'z') => dir == Path::new(path),
            Some('Z') => dir.starts_with(path),
            _ => false,
        };
        // With a colon, the owner applies only to a new directory.
        covers && !["-", SERVICE_ACCOUNT].contains(&user) && !user.starts_with(':')
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rules_that_change_the_owner_are_found() {
        let is_found = |rule: &str| find_rule(rule, Path::new("/var/lib/etcd/default")).is_some();
        assert!(is_found("d /var/lib/etcd/default/ 0700 etcd etcd -"));
        assert!(is_found("Z! \"/var/lib/etcd\" - etcd etcd"));
        for harmless in [
            "d /var/lib/etcd 0755 etcd etcd -",
            "d /var/lib/etcd/default 0700 - - -",
            "d /var/lib/etcd/default 0700 :etcd :etcd -",
            "d \"/var/lib/etcd/default\" 0700 holdfast holdfast -",
            "# /var/lib/etcd/default is for etcd",
        ] {
            assert!(!is_found(harmless), "{harmless}");
        }
    }
}
