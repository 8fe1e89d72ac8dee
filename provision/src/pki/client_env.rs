//! `client.env`: the variables for `holdfast` and `etcdctl`, as both a shell script and systemd's `EnvironmentFile=`.
//!
//! systemd expands nothing, so it gets paths that are relative to the directory. It skips lines that begin with a
//! semicolon, and lines without an assignment. A shell reads those lines as one command, which makes the paths absolute.

use std::path::Path;

use provision_base::text::shell_quote;

use crate::client::TlsFiles;
use crate::host::parent_dir;

const HEADER: &str =
    "# Written by provision, for holdfast and etcdctl. Source it in a shell, or name it in EnvironmentFile=.\n";
const TLS_NOTES: &str = "\
# If a client needs a DNS name as the TLS server name, give it localhost.
# In a unit, set WorkingDirectory= to this directory.
";

/// Sets `holdfast_dir` to the absolute directory of the sourced `client.env`. If the text was evaluated or piped, it sets
/// a path that has no files. POSIX has no variable for a sourced file, but dash and BusyBox keep the file open.
const FIND_OWN_DIR: &str = r#"
# A shell uses the certificates beside this file, or else those in the directory for which it was written.
: \
; if [ -n "${BASH_VERSION-}" ]; then holdfast_dir=${BASH_SOURCE-} \
; elif [ -n "${ZSH_VERSION-}" ]; then eval 'holdfast_dir=${(%):-%x}' \
; else read -r holdfast_dir 2>/dev/null </proc/self/stat || holdfast_dir= \
;     holdfast_dir=$(readlink "/proc/${holdfast_dir%% *}"/fd/* 2>/dev/null | sed -n '/\/client\.env$/h; $ { g; p; }') || : \
; fi \
; case $holdfast_dir in /client.env | /*/client.env) holdfast_dir=${holdfast_dir%/*} \
;; */client.env) holdfast_dir=$PWD/${holdfast_dir%/*} \
;; client.env) holdfast_dir=$PWD \
;; *) holdfast_dir=/dev/null \
;; esac \
"#;

/// The text for the directory of the certificate in `tls`, which has the other two files too.
pub(crate) fn client_env(endpoints: &[String], tls: Option<&TlsFiles>) -> String {
    let endpoints = shell_quote(&endpoints.join(","));
    let mut text = format!("{HEADER}ETCDCTL_ENDPOINTS={endpoints}\nexport ETCDCTL_ENDPOINTS\n");
    let Some(TlsFiles {
        ca_file,
        pair: Some((certificate, key)),
    }) = tls
    else {
        return text;
    };

    let dir = parent_dir(certificate);
    let quote = |path: &Path| shell_quote(&path.to_string_lossy());
    let files = [("CACERT", ca_file), ("CERT", certificate), ("KEY", key)];
    text += TLS_NOTES;
    for (name, path) in files {
        text += &format!("ETCDCTL_{name}={}\n", quote(path.strip_prefix(dir).unwrap_or(path)));
    }

    text += FIND_OWN_DIR;
    text += &format!(
        "; [ -e \"$holdfast_dir/$ETCDCTL_CERT\" ] || holdfast_dir={} \\\n",
        quote(dir)
    );
    for (name, _) in files {
        text += &format!("; export ETCDCTL_{name}=\"$holdfast_dir/$ETCDCTL_{name}\" \\\n");
    }
    text + "; unset holdfast_dir\n"
}

#[cfg(test)]
mod tests {
    use provision_base::subprocess::Subprocess;

    use super::*;
    use crate::pki::{ApplicationDir, ApplicationSettings};

    /// Writes the directory `first`, and copies it to `it's a/copy`. Each way to read `client.env` must give the files of
    /// one of them, also after a change of the working directory.
    fn check_shell(shell: &str) {
        let root = tempfile::tempdir().expect("temporary directory");
        let root = root.path().canonicalize().expect("it exists");
        let (first, copy) = (root.join("first"), root.join("it's a/copy"));
        let settings = ApplicationSettings {
            name: "k8s".to_owned(),
            kubernetes: true,
            endpoints: vec!["https://[fd00::1]:2379".to_owned()],
            signer_port: 1,
            last_signer: None,
            renew_at: 0.5,
        };
        let dir = ApplicationDir::new(&first, settings).expect("a path");
        dir.write_settings("bundle").expect("written");
        dir.write_pair("certificate", "key").expect("written");
        assert_eq!(
            std::fs::read_to_string(first.join(".gitignore")).expect("a file"),
            "/apiserver-etcd-client.key\n"
        );
        let prepare = r#"mkdir "it's a" alone && cp -r first "it's a/copy" && cp first/client.env alone"#;
        Subprocess::new("sh")
            .args(["-c", prepare])
            .dir(&root)
            .run()
            .expect("copied");

        for (read, expected) in [
            (". first/client.env", &first),
            (r#". "it's a/copy/client.env""#, &copy),
            (r#". "$PWD/it's a/copy/client.env""#, &copy),
            ("cd it*/copy; . ./client.env", &copy),
            ("cd first; load() { . ../it*/copy/client.env; }; load", &copy),
            (". alone/client.env", &first),
            (r#"cd it*/copy; eval "$(cat client.env)""#, &first),
        ] {
            // The subshell has another process ID than `$$`.
            let script = format!("set -eu; ({read}; cd /; printenv ETCDCTL_ENDPOINTS ETCDCTL_CACERT ETCDCTL_KEY; :)");
            let output = Subprocess::new(shell).args(["-c", &script]).dir(&root).run();
            let printed = output.expect(read).text();
            let (endpoints, paths) = printed.split_once('\n').expect(read);
            assert_eq!(endpoints, "https://[fd00::1]:2379");

            let paths = Vec::from_iter(
                paths
                    .lines()
                    .map(|path| Path::new("/").join(path).canonicalize().expect(read)),
            );
            let files = ["etcd/ca.crt", "apiserver-etcd-client.key"].map(|name| expected.join(name));
            assert_eq!(paths, files, "{shell}: {read}");
        }
    }

    #[test]
    fn systemd_sees_only_plain_assignments() {
        let files = TlsFiles {
            ca_file: "/a b/etcd/ca.crt".into(),
            pair: Some(("/a b/client.crt".into(), "/a b/client.key".into())),
        };
        let text = client_env(&["https://a:1".to_owned(), "https://b:1".to_owned()], Some(&files));
        let assignments = text
            .lines()
            .filter(|line| !line.starts_with(['#', ';']) && line.contains('='));
        let expected = [
            "ETCDCTL_ENDPOINTS='https://a:1,https://b:1'",
            "ETCDCTL_CACERT='etcd/ca.crt'",
            "ETCDCTL_CERT='client.crt'",
            "ETCDCTL_KEY='client.key'",
        ];
        assert_eq!(Vec::from_iter(assignments), expected);
    }

    #[test]
    fn copy_of_the_directory_uses_its_own_files() {
        check_shell("sh");
    }

    #[test]
    #[ignore = "needs bash, dash and zsh"]
    fn client_env_works_in_each_shell() {
        prerequisites::require!("bash", "dash", "zsh");
        for shell in ["bash", "dash", "zsh"] {
            check_shell(shell);
        }
    }
}
