//! Waits over SSH until a single host serves, and copies the files with which its clients connect.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use provision_base::paths;
use provision_base::subprocess::SubprocessError;
use serde::Deserialize;

use crate::support::error::{ImageError, file_error};
use crate::support::sudo::{chown_to_caller, create_private_dir};
use crate::vm::guest::{Guest, KvClient, client_variables};

const SCRIPT: &str = include_str!("client_files.sh");
/// The exit codes of the script, and that of `ssh` itself.
const FIRST_BOOT_FAILED: i32 = 10;
const SERVER_FAILED: i32 = 11;
const SSH_FAILED: i32 = 255;
/// The pause after a login that has found no SSH server.
const LOGIN_PAUSE: Duration = Duration::from_millis(500);
const CLIENT_ENV: &str = "client.env";
/// The directory for the host's own files. No application can have this name.
const ROOT: &str = "root";

/// What `client_files.sh` has printed, by name.
pub(crate) struct ClientFiles(BTreeMap<String, String>);

/// The part of a host's applied settings that says who may connect.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Settings {
    clients: Vec<Application>,
    listen: Listen,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Application {
    name: String,
    write: Vec<String>,
    kubernetes: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Listen {
    accept_unauthenticated: bool,
}

/// A way to write to a guest's store from this machine.
pub(crate) struct Access {
    pub(crate) client: KvClient,
    /// The script that the client sources.
    pub(crate) client_env: PathBuf,
    /// The client may write the keys that begin with this.
    pub(crate) prefix: String,
    /// Whether the guest's settings accept clients without a certificate.
    pub(crate) is_open_by_choice: bool,
}

impl ClientFiles {
    /// One login, which waits up to `limit` for the server. `None` if the guest is not ready for a login.
    pub(crate) fn fetch(guest: &Guest, limit: Duration) -> Option<Result<ClientFiles, ImageError>> {
        let command = [
            "bash",
            "-c",
            SCRIPT,
            "bash",
            paths::FIRST_BOOT_DONE,
            paths::MOTD_FILE,
            paths::CLIENTS_DIR,
            paths::APPLIED_CONFIG,
            paths::CLIENT_FILE,
        ];
        let outcome = match guest.run_unlogged(&command, limit) {
            Ok(outcome) => outcome,
            Err(SubprocessError::TimedOut { .. }) => return None,
            Err(error) => return Some(Err(error.into())),
        };
        let failed = |reason: String| Some(Err(ImageError::NotServing { reason }));
        match outcome.status.code() {
            Some(0) => Some(Ok(ClientFiles::parse(&outcome.stdout_text()))),
            Some(FIRST_BOOT_FAILED) => Some(Err(ImageError::FirstBoot { reason: outcome.text() })),
            Some(SERVER_FAILED) => failed(format!("its server does not start:\n{}", outcome.text())),
            Some(SSH_FAILED) if !outcome.tail().contains("Permission denied") => {
                std::thread::sleep(LOGIN_PAUSE);
                None
            }
            _ => failed(format!("the login as root has failed: {}", outcome.tail())),
        }
    }

    fn parse(printed: &str) -> ClientFiles {
        let fields = Vec::from_iter(printed.split('\0').map(str::to_owned));
        let pairs = fields.as_chunks::<2>().0.iter().cloned();
        ClientFiles(pairs.map(|[name, text]| (name, text)).collect())
    }

    /// Writes a directory for each application into `dir`, for the guest's client port as it is forwarded to `port`. The
    /// result uses the first application that may write, or else what root uses on the host.
    pub(crate) fn install(&self, dir: &Path, program: &Path, port: u16) -> Result<Access, ImageError> {
        let field = |name: &str| self.0.get(name).map_or("", String::as_str);
        let settings: Settings = toml::from_str(field("settings"))
            .map_err(|error| ImageError::description(paths::APPLIED_CONFIG, error.message()))?;
        let scheme = if field("endpoint").starts_with("https:") {
            "https"
        } else {
            "http"
        };
        let endpoint = format!("{scheme}://127.0.0.1:{port}");

        for (name, text) in self.files_in("clients/") {
            if name.ends_with(CLIENT_ENV) {
                write_private(dir, name, &with_endpoint(text, &endpoint))?;
            } else {
                write_private(dir, name, text)?;
            }
        }

        let has_files = |name: &str| self.0.contains_key(&format!("clients/{name}/{CLIENT_ENV}"));
        let writer = settings.clients.iter().find_map(|application| {
            let prefix = if application.kubernetes {
                ""
            } else {
                application.write.first()?
            };
            has_files(&application.name).then_some((application.name.as_str(), prefix))
        });
        let (name, prefix) = writer.unwrap_or((ROOT, ""));
        if writer.is_none() {
            for (name, text) in self.files_in("root/") {
                write_private(dir, &format!("{ROOT}/{name}"), text)?;
            }
            let has_file = |name: &str| self.0.contains_key(&format!("{ROOT}/{name}"));
            let script = client_variables(&endpoint, &dir.join(ROOT), has_file);
            write_private(dir, &format!("{ROOT}/{CLIENT_ENV}"), &script)?;
        }

        let client_env = dir.join(name).join(CLIENT_ENV);
        Ok(Access {
            client: KvClient::sourcing(program, endpoint, &client_env),
            client_env,
            prefix: prefix.to_owned(),
            is_open_by_choice: settings.listen.accept_unauthenticated,
        })
    }

    /// The files whose names have this prefix, without it.
    fn files_in<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
        let files = self.0.iter();
        files.filter_map(move |(name, text)| Some((name.strip_prefix(prefix)?, text.as_str())))
    }
}

fn with_endpoint(client_env: &str, endpoint: &str) -> String {
    const ASSIGNMENT: &str = "export ETCDCTL_ENDPOINTS=";
    let replace = |line: &str| {
        if line.starts_with(ASSIGNMENT) {
            format!("{ASSIGNMENT}{endpoint}\n")
        } else {
            format!("{line}\n")
        }
    };
    client_env.lines().map(replace).collect()
}

/// `name` comes from the guest.
fn write_private(dir: &Path, name: &str, text: &str) -> Result<(), ImageError> {
    if !Path::new(name)
        .components()
        .all(|part| matches!(part, Component::Normal(_)))
    {
        return Err(ImageError::description(name, "the guest has sent an invalid file name"));
    }
    let path = dir.join(name);
    create_private_dir(path.parent().unwrap_or(dir))?;

    let mut options = fs::File::options();
    let file = options.write(true).create(true).truncate(true).mode(0o600).open(&path);
    file.and_then(|mut file| file.write_all(text.as_bytes()))
        .map_err(file_error("write", &path))?;
    chown_to_caller(&path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use provision_base::subprocess::Subprocess;

    use super::*;

    const APPLICATIONS: &str =
        "clients = [{ name = 'reader', read = [''] }, { name = 'web', write = ['/web/'] }]\nprofile = 'dev'";

    /// The variables of the client for a guest with these files, its prefix, and whether the guest is open by choice.
    fn access(files: &[(&str, &str)]) -> (String, String, bool) {
        let dir = tempfile::tempdir().expect("temporary directory");
        let printed: String = files.iter().flat_map(|(name, text)| [name, "\0", text, "\0"]).collect();
        let access = ClientFiles::parse(&printed).install(dir.path(), "holdfast".as_ref(), 1234);
        let access = access.expect("written");
        assert_eq!(access.client_env.metadata().expect("it exists").mode() & 0o777, 0o600);

        let script = r#". "$0"; echo "$ETCDCTL_ENDPOINTS" "${ETCDCTL_KEY-no key}""#;
        let shell = Subprocess::new("sh").args(["-c", script]).arg(&access.client_env);
        let variables = shell.env("ETCDCTL_KEY", "stale").run().expect("it runs").text();
        let variables = variables.replace(&dir.path().display().to_string(), "DIR");
        (variables, access.prefix, access.is_open_by_choice)
    }

    #[test]
    fn client_is_an_application_that_may_write_or_else_root() {
        let expected = |variables: &str, prefix: &str, is_open| (variables.to_owned(), prefix.to_owned(), is_open);
        let own_script = "export ETCDCTL_ENDPOINTS=https://10.0.2.15:2379\nexport ETCDCTL_KEY=web\n";
        let files = [
            ("endpoint", "https://127.0.0.1:2379"),
            ("settings", APPLICATIONS),
            ("root/client.key", "key"),
            ("clients/web/client.env", own_script),
        ];
        assert_eq!(access(&files), expected("https://127.0.0.1:1234 web", "/web/", false));

        // With certificates of the operator's own CA, the host has no files for its applications.
        let with_own_ca = expected("https://127.0.0.1:1234 DIR/root/client.key", "", false);
        assert_eq!(access(&files[..3]), with_own_ca);

        let open = [
            ("endpoint", "http://127.0.0.1:2379"),
            ("settings", "listen.accept_unauthenticated = true"),
        ];
        assert_eq!(access(&open), expected("http://127.0.0.1:1234 no key", "", true));
    }

    #[test]
    fn file_names_stay_in_the_directory() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let inner = dir.path().join("inner");
        assert!(write_private(&inner, "../outside", "text").is_err());
        assert!(!dir.path().join("outside").exists());
    }
}
