//! `provision pki issue --cluster`: has a host issue certificates, and stores them on the operator's machine.
//!
//! The copy of the CA on the operator's machine is not used, because it may be missing or of an earlier CA.

use std::path::Path;

use crate::client::parallel_map;
use crate::cluster_file::ClusterFile;
use crate::command::{CommandError, Hint, shell_command};
use crate::config::TlsMode;
use crate::deploy::context::{Context, Options};
use crate::deploy::converge::Run;
use crate::deploy::execute::Credentials;
use crate::deploy::observe::{Host, observe};
use crate::deploy::plan::{refuse_foreign, signing_host};
use crate::deploy::requests::Sign;
use crate::exit_code::Exit;
use crate::output::Output;
use crate::pki::commands::issue::{self, IssueArguments};
use crate::pki::{FileOwner, Rotation};
use crate::remote::SHORT_LIMIT;

pub(crate) fn run(path: &Path, request: &IssueArguments, output: &Output) -> Result<Exit, CommandError> {
    let file = ClusterFile::read(path)?;
    let spec = &file.hosts[0].spec;
    if spec.tls.mode != TlsMode::ClusterCa {
        let text = format!(
            "{}: the cluster has no CA of its own, because tls.mode is not \"cluster-ca\"",
            path.display()
        );
        return Err(CommandError::usage(text));
    }
    issue::issue(spec, request, FileOwner::private(), output, |requests| {
        let options = Options {
            time_limit: SHORT_LIMIT,
            ..Options::reading()
        };
        let (signer, uses_next_ca) = find_signer(Context::new(file.clone(), options, output)?)?;
        signer.remote.send(&Sign {
            certificates: requests.to_vec(),
            uses_next_ca,
        })
    })
}

/// Returns a host with the CA, and whether it signs with the new CA of a rotation. The other hosts may be down.
fn find_signer(mut context: Context<'_>) -> Result<(Host, bool), CommandError> {
    let probes = parallel_map(std::mem::take(&mut context.remotes), |remote| {
        remote.probe(&[]).map(|()| remote)
    });
    for probe in probes {
        match probe {
            Ok(remote) => context.remotes.push(remote),
            Err(error) => context.warn("connect", &error.to_string()),
        }
    }
    let hosts = observe(&context)?;
    refuse_foreign(&hosts, &Run::default().intent(&context)?)?;
    let lacks_old_key = |host: &&Host| host.state.pki.rotation.as_ref().is_some_and(Rotation::lacks_old_key);
    let Some(signer) = hosts.iter().find(lacks_old_key).or(signing_host(&hosts)) else {
        let text = "no reachable host has the cluster's CA";
        return Err(CommandError::of_hosts(Exit::Failed, text).hint(Hint::run(
            "if its hosts are lost, this names the next step",
            shell_command!["provision", "deploy", context.file_argument()],
        )));
    };
    let uses_next_ca = Credentials::new(&context, &hosts, Some(signer)).is_some_and(|it| it.uses_next_ca());
    Ok((signer.clone(), uses_next_ca))
}
