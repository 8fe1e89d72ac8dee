//! `provision pki issue --cluster`: has the CA's host issue certificates, and stores them on the operator's machine.
//!
//! The copy of the CA on the operator's machine is not used, because it may be missing or of an earlier CA.

use std::path::Path;

use serde_json::json;

use super::{DeployArguments, RunState, survey};
use crate::client::parallel_map;
use crate::command::CommandError;
use crate::config::{LeafRole, TlsMode};
use crate::deploy::fleet::{Fleet, Remote, SHORT_LIMIT, read_file};
use crate::deploy::split::describe_foreign;
use crate::deploy::{ClusterFile, DeployError, Input, SecretsDir, signing_host};
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::output::{Output, StepStatus};
use crate::pki::FileOwner;
use crate::pki::commands::issue::{self, IssueArguments, Signed};

/// Prints the trusted CAs, and the certificate and key of each role, each followed by an empty line.
const ISSUE: &str = r#"
    mkdir -p /run/provision; dir=$(mktemp -d /run/provision/client.XXXXXX); trap 'rm -rf "$dir"' EXIT;
    program=$1; roles=$2; shift 2; "$program" pki issue --out "$dir" "$@" >/dev/null;
    grep . "$dir/ca.crt"; echo;
    for role in $roles; do for end in crt key; do grep . "$dir/$role.$end"; echo; done; done"#;

pub(crate) fn run(
    global: &GlobalArguments,
    path: &Path,
    request: &IssueArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let mut file = read_file(global, path)?;
    // The hosts keep their version.
    file.packages.clear();
    let spec = &file.hosts[0].spec;
    if spec.tls.mode != TlsMode::ClusterCa {
        let text = format!(
            "{}: the cluster has no CA of its own, because tls.mode is not \"cluster-ca\"",
            path.display()
        );
        return Err(CommandError::Usage(text));
    }
    issue::issue(spec, request, FileOwner::private(), output, |requests| {
        let signer = connect_to_signer(&file, output)?;
        let roles: Vec<LeafRole> = requests.iter().map(|it| it.role).collect();
        let flags = request.for_signer();
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        Ok(sign(&signer.hosts[0], &roles, &flags)?)
    })
}

/// Returns a fleet with only the CA's host. The other hosts may be down.
fn connect_to_signer<'a>(file: &'a ClusterFile, output: &Output) -> Result<Fleet<'a>, CommandError> {
    let mut fleet = Fleet::new(file, None)?.with_time_limit(SHORT_LIMIT);
    let mut probes = parallel_map(&mut fleet.hosts, |host| host.probe(&[])).into_iter();
    fleet.hosts.retain(|_| match probes.next() {
        Some(Err(error)) => {
            output.log(StepStatus::Warning, "connect", &error.to_string(), json!({}));
            false
        }
        _ => true,
    });
    let hosts = survey::observe(&mut fleet, false, output)?;
    let arguments = DeployArguments::defaults(&file.path);
    let intent = RunState::new(&arguments).intent(&arguments, &SecretsDir::beside(&file.path))?;
    if let Some(problem) = hosts.iter().find_map(|host| describe_foreign(host, &intent)) {
        return Err(DeployError::new(Exit::RefusedForSafety, problem).into());
    }
    let Some(signer) = signing_host(&hosts) else {
        let text =
            "no reachable host has the cluster's CA. If its host is lost, provision deploy installs the CA on another";
        return Err(DeployError::new(Exit::Failed, text).into());
    };
    fleet.hosts.retain(|host| host.entry.name == hosts[signer].entry.name);
    Ok(fleet)
}

/// Runs `provision pki issue` with `flags` on the CA's host, and fetches the files of `roles`. The host keeps no key.
pub(super) fn sign(signer: &Remote<'_>, roles: &[LeafRole], flags: &[&str]) -> Result<Signed, DeployError> {
    let names: Vec<&str> = roles.iter().map(|role| role.name()).collect();
    let (program, names) = (signer.program(), names.join(" "));
    let arguments = [&[program.as_str(), names.as_str()], flags].concat();
    let text = signer.script(ISSUE, &arguments, Input::None, &|_| {})?;
    let files: Vec<String> = text.split_terminator("\n\n").map(|it| format!("{it}\n")).collect();
    match files.split_first() {
        Some((bundle, rest)) if rest.len() == 2 * roles.len() => Ok(Signed {
            bundle: bundle.clone(),
            pairs: rest.chunks(2).map(|pair| (pair[0].clone(), pair[1].clone())).collect(),
        }),
        _ => Err(signer.error(Exit::Failed, "the certificates are incomplete")),
    }
}
