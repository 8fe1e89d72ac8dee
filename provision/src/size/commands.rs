//! `provision size`: finds the load that the arguments name, and prints the advice for it.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use clap::{ArgGroup, Args};

use super::measure::{self, MeasureLoad};
use super::render::render;
use super::result::{Host, Sizing, Source};
use crate::client::{MemberAddress, MemberClient, TlsFiles, parallel_map};
use crate::cluster_file::ClusterFile;
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{Cluster, HttpUrl, Profile, Spec, TimeSpan};
use crate::deploy::context::{Context, Options};
use crate::desired::sizing::KubernetesNodes;
use crate::exit_code::Exit;
use crate::invocation::arguments::{ClusterArgument, GlobalArguments};
use crate::invocation::prepare::{WhenMissing, configuration, is_default};
use crate::output::Output;

/// etcdctl reads the same variable.
const PASSWORD_VARIABLE: &str = "ETCDCTL_PASSWORD";
/// A shorter observation gives no rates. A longer one would outlast the request to a host.
const OBSERVATIONS: std::ops::RangeInclusive<TimeSpan> = TimeSpan::from_secs(3)..=TimeSpan::from_hours(1);

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("source").args(["cluster", "endpoint", "kubernetes_nodes"]))]
pub(crate) struct SizeArguments {
    /// Size for this many times the data, the writes and the clients
    #[arg(long, value_name = "FACTOR", default_value = "1x")]
    growth: Growth,
    #[command(flatten)]
    all_hosts: ClusterArgument,
    /// Measure the etcd or holdfast member at this client URL
    #[arg(long, value_name = "URL")]
    endpoint: Option<HttpUrl>,
    /// Measure nothing, and size for a Kubernetes cluster with this many nodes
    #[arg(long, value_name = "N")]
    kubernetes_nodes: Option<KubernetesNodes>,
    /// Observe the load from now on, for up to 1h. By default, holdfast's own record counts, and etcd is observed for 1m
    #[arg(long, value_name = "TIME", conflicts_with = "kubernetes_nodes", value_parser = parse_observation)]
    observe: Option<TimeSpan>,
    /// With --endpoint: the CA of the member's certificate
    #[arg(long, value_name = "FILE", requires = "endpoint")]
    cacert: Option<PathBuf>,
    /// With --endpoint: the client certificate
    #[arg(long, value_name = "FILE", requires_all = ["cacert", "key"])]
    cert: Option<PathBuf>,
    /// With --endpoint: the key of that certificate
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// With --endpoint: log in as this user, who needs the role root, with the password in ETCDCTL_PASSWORD
    #[arg(long, value_name = "NAME", requires = "endpoint")]
    user: Option<String>,
}

#[derive(Clone, Copy, Debug)]
struct Growth(f64);

impl FromStr for Growth {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Growth, &'static str> {
        match text.strip_suffix(['x', 'X', '×']).unwrap_or(text).parse() {
            Ok(factor @ 0.1..=1000.0) => Ok(Growth(factor)),
            _ => Err("expected a factor from 0.1x to 1000x, such as 2x, or 1.5x for 50 % more"),
        }
    }
}

fn parse_observation(text: &str) -> Result<TimeSpan, &'static str> {
    let time = text.parse().ok().filter(|time| OBSERVATIONS.contains(time));
    time.ok_or("expected a time from 3s to 1h, such as 10m")
}

pub(crate) fn run(global: &GlobalArguments, arguments: &SizeArguments, output: &Output) -> Result<Exit, CommandError> {
    let source = if let Some(file) = &arguments.all_hosts.cluster {
        of_cluster(file, arguments.observe, output)?
    } else if let Some(url) = &arguments.endpoint {
        of_endpoint(global, url, arguments, output)?
    } else if let Some(nodes) = arguments.kubernetes_nodes {
        Source::of_kubernetes(planned_spec(global)?, nodes)
    } else {
        of_this_host(global, arguments.observe, output)?
    };

    let sizing = Sizing::new(&source, arguments.growth.0);
    output.line(&render(&sizing));
    let exit = if sizing.database.fits { Exit::Done } else { Exit::Failed };
    output.result(sizing);
    Ok(exit)
}

fn of_this_host(
    global: &GlobalArguments,
    observation: Option<TimeSpan>,
    output: &Output,
) -> Result<Source, CommandError> {
    let other_stores = |error: CommandError| {
        error.hint(Hint::run(
            "for a cluster, an etcd or a number of Kubernetes nodes, see",
            shell_command!["provision", "size", "--help"],
        ))
    };
    let spec = configuration(global, WhenMissing::Refuse).map_err(other_stores)?.spec;
    let load = measure::local_load(&spec, observation, output).map_err(|error| other_stores(error.into()))?;
    let host = Host {
        name: "this host".to_owned(),
        machine: Ok(measure::machine(&spec)),
        spec: spec.clone(),
    };
    Ok(Source::of_members(spec, vec![(host.name.clone(), Ok(load))], vec![host]).expect("a member has responded"))
}

fn of_cluster(file: &Path, observation: Option<TimeSpan>, output: &Output) -> Result<Source, CommandError> {
    let context = Context::new(ClusterFile::read(file)?, Options::reading(), output)?;
    let table = output.progress_table("size");
    let responses = parallel_map(&context.remotes, |host| {
        let row = table.row(host.name());
        row.show("measuring");
        host.probe(&[])?;
        host.send_once(&MeasureLoad { observation }, &|text| row.show(text))
            .result
    });
    drop(table);

    let (mut members, mut hosts, mut errors) = (Vec::new(), Vec::new(), Vec::new());
    for (remote, response) in context.remotes.iter().zip(responses) {
        let name = remote.name().to_owned();
        let machine = match response {
            Ok((machine, load)) => {
                errors.extend(load.as_ref().err().map(|cause| remote.error(Exit::Unhealthy, cause)));
                members.push((name.clone(), load));
                Ok(machine)
            }
            Err(error) => {
                errors.push(error.clone());
                Err(error.cause().to_string())
            }
        };
        let spec = remote.entry.spec.clone();
        hosts.push(Host { name, spec, machine });
    }

    let spec = context.file.hosts[0].spec.clone();
    Source::of_members(spec, members, hosts).ok_or_else(|| {
        let failures = CommandError::collect(errors.into_iter().map(Err::<(), _>));
        failures.expect_err("each host has an error").hint(Hint::text(
            "for a cluster that is not deployed yet, use --endpoint with its etcd, or --kubernetes-nodes",
        ))
    })
}

fn of_endpoint(
    global: &GlobalArguments,
    url: &HttpUrl,
    arguments: &SizeArguments,
    output: &Output,
) -> Result<Source, CommandError> {
    let spec = planned_spec(global)?;
    let tls = match (&arguments.cacert, url.is_https()) {
        (Some(ca_file), true) => Some(TlsFiles {
            ca_file: ca_file.clone(),
            pair: arguments.cert.clone().zip(arguments.key.clone()),
        }),
        (None, false) => None,
        (None, true) => {
            return Err(CommandError::usage(format!(
                "{url} needs --cacert, and perhaps --cert and --key"
            )));
        }
        (Some(_), false) => {
            return Err(CommandError::usage(format!(
                "--cacert needs an https:// URL, not {url}"
            )));
        }
    };
    let address = MemberAddress::at(url.clone(), tls);
    let mut client = MemberClient::connect(&address)?;
    if let Some(user) = &arguments.user {
        let password = std::env::var(PASSWORD_VARIABLE);
        let missing = |_| {
            CommandError::usage(format!(
                "--user takes only a name; put the password into {PASSWORD_VARIABLE}"
            ))
        };
        client.log_in(user, &password.map_err(missing)?)?;
    }

    let load = measure::load(&mut client, &address, arguments.observe, output).map_err(|error| {
        let is_unauthorized = error.is_unauthorized();
        let hint = Hint::text("the measurement needs the role root: use --user, or --cert and --key");
        CommandError::from(error).with_hints(is_unauthorized.then_some(hint))
    })?;
    Ok(Source::of_members(spec, vec![(url.to_string(), Ok(load))], Vec::new()).expect("a member has responded"))
}

/// The settings of hosts that do not exist yet: those of `--config`, or the defaults for a member of a cluster.
fn planned_spec(global: &GlobalArguments) -> Result<Spec, CommandError> {
    if !is_default(global) {
        return Ok(configuration(global, WhenMissing::Refuse)?.spec);
    }
    Ok(Spec {
        cluster: Cluster::Unset,
        ..Spec::defaults(Profile::Prod)
    })
}
