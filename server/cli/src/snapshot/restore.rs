//! `holdfast snapshot restore`: restores a backup to the data directory of a member of a new cluster.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::Arc;

use holdfast_server::config::identity::{ClusterId, NodeIdentity};
use holdfast_server::config::{InitialMember, PeerUrl};
use holdfast_server::for_tools::{QueryError, first_members, own_member};
use serde_json::json;
use state_machine::{MemberId, NewCluster};
use storage::disk::Disk;

use super::rebuild::{HashCheck, RestorePlan, RevisionBump, rebuild};
use crate::CommandError;
use crate::output_format::{Report, TextOrJson};
use crate::owner::OwnerPreservingDisk;

/// Restore a backup to the data directory of a member of a new cluster. Run it once for each member, with the same
/// backup, --initial-cluster and --initial-cluster-token. If it fails, no partial directory remains.
#[derive(clap::Args)]
pub(super) struct Arguments {
    /// Backup file.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Data directory to create; the default is NAME.etcd.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Directory of the write-ahead log, if it is separate.
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Name of this member.
    #[arg(long, default_value = "default", value_name = "NAME")]
    name: String,
    /// All members of the new cluster.
    #[arg(long, default_value = "default=http://localhost:2380", value_name = "NAME=URL,...")]
    initial_cluster: String,
    /// Peer URLs of this member.
    #[arg(long, default_value = "http://localhost:2380", value_name = "URL,...")]
    initial_advertise_peer_urls: String,
    /// Distinguishes clusters with the same URLs.
    #[arg(long, default_value = "etcd-cluster", value_name = "TOKEN")]
    initial_cluster_token: String,
    /// Accept a backup without a hash, such as a database copied from a data directory.
    #[arg(long)]
    skip_hash_check: bool,
    /// Raise the revision by this number, so that it is above every revision that clients have seen.
    #[arg(long, default_value_t = 0, value_name = "N")]
    bump_revision: u64,
    /// Mark older revisions as compacted, so that watches from them are canceled. Requires --bump-revision.
    #[arg(long)]
    mark_compacted: bool,
    /// Take the users and roles from standard input, as `snapshot status --users` prints them; used by provision.
    #[arg(long, hide = true)]
    users: bool,
    /// Compare only the hash, because the caller has verified the backup and will check the result; used by provision.
    #[arg(long, hide = true, conflicts_with = "skip_hash_check")]
    verified: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = TextOrJson::Simple, value_name = "FORM")]
    write_out: TextOrJson,
    /// Accepted for compatibility with etcdutl; no effect.
    #[arg(long, hide = true)]
    initial_memory_map_size: Option<u64>,
}

pub(super) fn run(arguments: &Arguments) -> Result<String, CommandError> {
    let plan = plan(arguments)?;
    let roots = plan.wal_dir.iter().chain([&plan.data_dir]).cloned().collect();
    let disk: Arc<dyn Disk> = Arc::new(OwnerPreservingDisk { roots });
    let revision = rebuild(&disk, &plan)?;
    let (member, cluster) = (plan.identity.member, plan.identity.cluster);
    let [file, data_dir] = [&plan.snapshot, &plan.data_dir].map(|path| path.display().to_string());
    let report = Report {
        text: format!(
            "restored {file} into {data_dir}\nmember {member} of the new cluster {cluster}; revision {revision}\n"
        ),
        json: json!({
            "file": file,
            "data_dir": data_dir,
            "member": member.to_string(),
            "cluster": cluster.to_string(),
            "revision": revision.0,
        }),
    };
    Ok(report.format(arguments.write_out == TextOrJson::Json))
}

fn resolve_host(host: &str, port: u16) -> Result<Vec<SocketAddr>, QueryError> {
    let found = (host, port).to_socket_addrs();
    found.map(Iterator::collect).map_err(|error| QueryError {
        target: host.to_owned(),
        reason: error.to_string(),
    })
}

/// Validates the arguments.
fn plan(arguments: &Arguments) -> Result<RestorePlan, CommandError> {
    let flag = |name: &str, text: &str, reason: &dyn std::fmt::Display| {
        CommandError::usage(format!("--{name}={text}: {reason}"))
    };
    let text = &arguments.initial_cluster;
    let listed = InitialMember::parse_list(text).map_err(|reason| flag("initial-cluster", text, &reason))?;
    let text = &arguments.initial_advertise_peer_urls;
    let advertised: Result<Vec<PeerUrl>, _> = text.split(',').map(PeerUrl::to_advertise).collect();
    let advertised = advertised.map_err(|reason| flag("initial-advertise-peer-urls", text, &reason))?;
    let own = own_member(&arguments.name, &advertised, &listed, &resolve_host).map_err(CommandError::usage)?;

    let members = first_members(&listed, &arguments.initial_cluster_token);
    let ids: Vec<MemberId> = members.iter().map(|member| member.id).collect();
    let identity = NodeIdentity {
        cluster: ClusterId::from_members(&ids),
        member: ids[own],
    };
    let bump = match (arguments.bump_revision, arguments.mark_compacted) {
        (0, false) => None,
        (amount, true) if amount > 0 => Some(RevisionBump { amount }),
        _ => {
            let text = "--bump-revision and --mark-compacted must be used together: the history \
                        below a raised revision has a gap that clients must not read across; set \
                        both or neither";
            return Err(CommandError::usage(text));
        }
    };
    let users = arguments
        .users
        .then(|| serde_json::from_reader(std::io::stdin().lock()));
    let users = users
        .transpose()
        .map_err(|error| CommandError::usage(format!("--users: {error}")))?;
    let default_dir = || PathBuf::from(format!("{}.etcd", arguments.name));
    Ok(RestorePlan {
        snapshot: arguments.file.clone(),
        hash_check: if arguments.skip_hash_check {
            HashCheck::Skipped
        } else {
            HashCheck::Required
        },
        is_verified: arguments.verified,
        data_dir: arguments.data_dir.clone().unwrap_or_else(default_dir),
        wal_dir: arguments.wal_dir.clone(),
        identity,
        cluster: NewCluster::new(members),
        bump,
        users,
    })
}
