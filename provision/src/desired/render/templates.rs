//! One struct per template. The values are typed; the template's file extension selects the escaper.

use askama::Template;
use provision_base::schema;

use super::quote::HostNamedText;
use crate::config::{
    AbsolutePath, AdvertisedUrl, Cluster, Compaction, DataDisk, HttpUrl, LeafRole, LogFormat, NodeName, Profile, Spec,
    StartMode, TlsMode,
};
use crate::desired::state::{DesiredDir, DesiredUnit, RenderError};

/// Kernel settings, the same for every configuration. Swappiness is low, so that the kernel drops page cache rather
/// than swap out processes.
const SWAPPINESS: u32 = 10;
/// The amount of dirty pages at which the kernel starts writeback. It is about what a slow SSD writes in a second.
const DIRTY_BACKGROUND_BYTES: u64 = 64 << 20;
/// Connections that can wait to be accepted: enough for all clients of a large cluster to reconnect at once.
const LISTEN_BACKLOG: u32 = 8192;

/// The common name of members' peer certificates, so that a client's certificate from the same CA is not accepted as
/// that of a member.
pub(crate) const PEER_COMMON_NAME: &str = "holdfast-peer";

pub(in crate::desired) const NEEDRESTART: &str =
    include_str!("../../../../templates/etc/needrestart/conf.d/60-holdfast.conf");

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast.service")]
struct ServerUnit<'a> {
    data_dir: &'a str,
    wal_dir: Option<&'a str>,
    host_named: Vec<HostNamedVariable>,
    nofile: u64,
    nice: i64,
    oom_score_adjust: i64,
    memory_low: Option<u64>,
    /// Whether the data has a dedicated disk.
    data_disk: bool,
    /// Whether the host renews the certificates automatically.
    renews_certificates: bool,
    advertises_address: bool,
    start: ServerStart,
}

/// What `systemctl start` does. A unit that cannot start a member names the next command, and exits with a code that
/// prevents restarts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ServerStart {
    Direct,
    /// The package's unit, which is in effect until `provision` has written its own.
    IfConfigured,
    /// The unit of a host whose cluster is unset.
    Never,
}

#[derive(Template)]
#[template(path = "etc/systemd/system/var-lib-holdfast.mount")]
struct DataMount<'a> {
    label: &'a str,
    data_dir: &'a str,
}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-data-grow.service")]
struct DataGrowService<'a> {
    data_dir: &'a str,
}

/// A variable into whose value systemd inserts the host name.
struct HostNamedVariable {
    name: &'static str,
    value: HostNamedText,
}

#[derive(Template)]
#[template(path = "etc/holdfast/holdfast.env")]
struct Environment<'a> {
    spec: &'a Spec,
    name: Option<&'a str>,
    wal_dir: Option<&'a str>,
    listen_client: String,
    advertise_client: Option<String>,
    listen_peer: String,
    advertise_peer: Option<String>,
    listen_metrics: Option<String>,
    compaction_mode: &'static str,
    compaction_retention: String,
    log_format: &'static str,
    tls: Option<TlsVariables<'a>>,
    /// The environment variables for server flags that have no dedicated configuration key.
    flags: Vec<(String, &'a str)>,
}

#[derive(Template)]
#[template(path = "etc/holdfast-client.env")]
struct ClientEnvironment<'a> {
    endpoint: HttpUrl,
    ca_file: Option<AbsolutePath>,
    /// The client certificate and its key.
    pair: Option<(AbsolutePath, AbsolutePath)>,
    data_dir: &'a str,
    wal_dir: Option<&'a str>,
}

/// Variables for TLS.
struct TlsVariables<'a> {
    dir: &'a str,
    client_auth: bool,
    names_users: bool,
    peer_authorities: String,
    /// The common name of members' certificates, if provision issues them.
    peer_common_name: Option<&'static str>,
}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-cert-renew.service")]
struct CertRenewService<'a> {
    dir: &'a str,
    kubeadm_dir: Option<&'a str>,
    data_dir: &'a str,
}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-pki.service")]
struct PkiService<'a> {
    dir: &'a str,
}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-cert-renew.timer")]
struct CertRenewTimer {
    minutes: u64,
}

#[derive(Template)]
#[template(path = "etc/holdfast/cluster.env")]
struct ClusterEnvironment<'a> {
    token: &'a str,
    began: bool,
    not_yet: bool,
    is_alone: bool,
    is_unset: bool,
    initial_cluster: Option<String>,
    state: &'static str,
    named_host: Option<NamedHost>,
}

/// The client URLs that depend on the host name, for one name.
struct NamedHost {
    client_urls: String,
    address_for: Option<String>,
}

impl NamedHost {
    fn new(spec: &Spec, name: &str) -> Option<NamedHost> {
        let urls = &spec.listen.advertise_client;
        let with_name = |url: &AdvertisedUrl| match url {
            AdvertisedUrl::HostName { port, secure: true } => format!("https://{name}:{port}"),
            AdvertisedUrl::HostName { port, secure: false } => format!("http://{name}:{port}"),
            AdvertisedUrl::Fixed(url) => url.to_string(),
        };
        fixed(urls).is_none().then(|| NamedHost {
            client_urls: Vec::from_iter(urls.iter().map(with_name)).join(","),
            address_for: address_scheme(spec).map(|scheme| format!("{scheme}{name}")),
        })
    }
}

/// What precedes the host name in `--advertise-address-for`; `None` without that flag.
fn address_scheme(spec: &Spec) -> Option<&'static str> {
    let scheme = if spec.tls.mode == TlsMode::ClusterCa {
        "https://"
    } else {
        ""
    };
    spec.advertises_address().then_some(scheme)
}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-defrag.service")]
struct DefragService {
    timeout: String,
}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-defrag.timer")]
struct DefragTimer<'a> {
    on_calendar: &'a str,
    jitter: String,
}

#[derive(Template)]
#[template(path = "usr/lib/sysusers.d/holdfast.conf", escape = "sysusers")]
struct Sysusers<'a> {
    home: &'a str,
}

#[derive(Template)]
#[template(path = "usr/lib/tmpfiles.d/holdfast.conf", escape = "tmpfiles")]
struct Tmpfiles<'a> {
    folders: Vec<TmpfilesLine<'a>>,
}

struct TmpfilesLine<'a> {
    path: &'a str,
    mode: String,
    owner: &'static str,
    group: &'static str,
}

#[derive(Template)]
#[template(path = "etc/sysctl.d/60-holdfast.conf", escape = "sysctl")]
struct Sysctl {
    swappiness: u32,
    dirty_background_bytes: u64,
    connections_waiting: u32,
}

#[derive(Template)]
#[template(path = "usr/lib/systemd/system-preset/60-holdfast.preset")]
struct Preset<'a> {
    units: &'a [DesiredUnit],
}

#[derive(Template)]
#[template(path = "etc/holdfast/provision.toml")]
struct InitConfig<'a> {
    spec: &'a Spec,
    profile: Profile,
    client: String,
    peer: String,
    metrics: String,
    retention: String,
}

pub(in crate::desired) fn server_unit(spec: &Spec) -> Result<String, RenderError> {
    if spec.cluster == crate::config::Cluster::Unset {
        render_server_unit(spec, ServerStart::Never)
    } else {
        render_server_unit(spec, ServerStart::Direct)
    }
}

/// The server's unit in the package.
pub(crate) fn packaged_server_unit() -> Result<String, RenderError> {
    render_server_unit(&Spec::defaults(Profile::Prod), ServerStart::IfConfigured)
}

fn render_server_unit(spec: &Spec, start: ServerStart) -> Result<String, RenderError> {
    let template = ServerUnit {
        start,
        data_dir: spec.data_dir.as_str(),
        wal_dir: spec.wal_dir.as_ref().map(|dir| dir.as_str()),
        host_named: host_named(spec),
        nofile: spec.resources.nofile,
        nice: spec.resources.nice,
        oom_score_adjust: spec.resources.oom_score_adjust,
        memory_low: spec.resources.memory_low.map(|size| size.bytes()),
        data_disk: spec.data_disk.is_some(),
        renews_certificates: spec.tls.is_renewed(),
        advertises_address: spec.advertises_address(),
    };
    render_template("holdfast.service", &template)
}

/// Returns the name and the text of the unit that mounts the data disk. systemd requires the name to match the mount
/// point.
///
/// # Errors
/// When the unit cannot represent the directory's path.
pub(crate) fn data_mount(spec: &Spec, disk: &DataDisk) -> Result<(String, String), RenderError> {
    let data_dir = spec.data_dir.as_str();
    let mut name = String::new();
    for byte in data_dir.trim_start_matches('/').bytes() {
        match byte {
            b'/' => name.push('-'),
            byte if byte.is_ascii_alphanumeric() || b":_.".contains(&byte) => {
                name.push(char::from(byte));
            }
            byte => name.push_str(&format!("\\x{byte:02x}")),
        }
    }
    let label = disk.label.as_str();
    let text = render_template("data.mount", &DataMount { label, data_dir })?;
    Ok((format!("{name}.mount"), text))
}

/// The unit that grows the data partition and file system to the size of the disk.
pub(in crate::desired) fn data_grow_service(spec: &Spec) -> Result<String, RenderError> {
    let data_dir = spec.data_dir.as_str();
    render_template("holdfast-data-grow.service", &DataGrowService { data_dir })
}

/// Variables that depend on the host name are set in the unit, because environment files have no specifiers.
fn host_named(spec: &Spec) -> Vec<HostNamedVariable> {
    let listen = &spec.listen;
    let mut variables = Vec::new();
    let mut add = |name, value| variables.push(HostNamedVariable { name, value });
    if spec.name == NodeName::HostName {
        add("ETCD_NAME", HostNamedText::default().host_name());
    }
    if spec.cluster == Cluster::Single && initial_cluster(spec).is_none() {
        let members = join_advertised_urls(&listen.advertise_peer, |text| match &spec.name {
            NodeName::HostName => text.host_name().text('='),
            NodeName::Fixed(name) => text.text(name).text('='),
        });
        add("ETCD_INITIAL_CLUSTER", members);
    }
    if fixed(&listen.advertise_client).is_none() {
        add(
            "ETCD_ADVERTISE_CLIENT_URLS",
            join_advertised_urls(&listen.advertise_client, |text| text),
        );
    }
    if let Some(scheme) = address_scheme(spec) {
        add(
            "ETCD_ADVERTISE_ADDRESS_FOR",
            HostNamedText::default().text(scheme).host_name(),
        );
    }
    if fixed(&listen.advertise_peer).is_none() {
        add(
            "ETCD_INITIAL_ADVERTISE_PEER_URLS",
            join_advertised_urls(&listen.advertise_peer, |text| text),
        );
    }
    variables
}

fn join_advertised_urls(urls: &[AdvertisedUrl], prefix: impl Fn(HostNamedText) -> HostNamedText) -> HostNamedText {
    urls.iter()
        .enumerate()
        .fold(HostNamedText::default(), |text, (index, url)| {
            let text = prefix(if index == 0 { text } else { text.text(',') });
            match url {
                AdvertisedUrl::HostName { port, secure } => text
                    .text(if *secure { "https://" } else { "http://" })
                    .host_name()
                    .text(format_args!(":{port}")),
                AdvertisedUrl::Fixed(url) => text.text(url),
            }
        })
}

pub(in crate::desired) fn environment(spec: &Spec) -> Result<String, RenderError> {
    let listen = &spec.listen;
    let (compaction_mode, compaction_retention) = compaction(&spec.compaction);
    let template = Environment {
        spec,
        name: spec.fixed_name(),
        wal_dir: spec.wal_dir.as_ref().map(|dir| dir.as_str()),
        listen_client: comma_joined(&listen.client),
        advertise_client: fixed(&listen.advertise_client),
        listen_peer: comma_joined(&listen.peer),
        advertise_peer: fixed(&listen.advertise_peer),
        listen_metrics: (!listen.metrics.is_empty()).then(|| comma_joined(&listen.metrics)),
        compaction_mode,
        compaction_retention,
        log_format: match spec.log_format {
            LogFormat::Json => "json",
            LogFormat::Text => "console",
        },
        tls: spec.tls.is_on().then(|| TlsVariables {
            dir: spec.tls.dir.as_str(),
            client_auth: spec.tls.client_auth,
            names_users: spec.tls.names_users,
            peer_authorities: spec.tls.authorities(LeafRole::Peer).to_string(),
            peer_common_name: (spec.tls.mode == TlsMode::ClusterCa).then_some(PEER_COMMON_NAME),
        }),
        flags: spec
            .flags
            .iter()
            .map(|(name, value)| (name.to_uppercase().replace('-', "_"), value.as_str()))
            .collect(),
    };
    render_template("holdfast.env", &template)
}

pub(in crate::desired) fn client_environment(spec: &Spec) -> Result<String, RenderError> {
    let endpoint = spec.local_client();
    let tls = endpoint.is_https().then_some(&spec.tls);
    // Without client authentication, the host may have no client certificate.
    let client_auth = tls.filter(|tls| tls.client_auth);
    let template = ClientEnvironment {
        endpoint,
        ca_file: tls.map(|tls| tls.authorities(LeafRole::Server)),
        pair: client_auth.map(|tls| (tls.certificate(LeafRole::Client), tls.key(LeafRole::Client))),
        data_dir: spec.data_dir.as_str(),
        wal_dir: spec.wal_dir.as_ref().map(|dir| dir.as_str()),
    };
    render_template("holdfast-client.env", &template)
}

/// `host_name` is known only on the host itself.
pub(in crate::desired) fn cluster_environment(spec: &Spec, host_name: Option<&str>) -> Result<String, RenderError> {
    let some = |list: &str| (!list.is_empty()).then(|| list.to_owned());
    let (state, list) = match &spec.start {
        StartMode::New => ("new", initial_cluster(spec)),
        StartMode::Bootstrapping { initial_cluster } => ("new", some(initial_cluster)),
        StartMode::Joining { initial_cluster } => ("existing", some(initial_cluster)),
        StartMode::AwaitingBootstrap { others } | StartMode::AlreadyMember { others } => ("existing", some(others)),
    };
    let template = ClusterEnvironment {
        token: spec.token.as_str(),
        began: matches!(spec.start, StartMode::AlreadyMember { .. }),
        not_yet: matches!(spec.start, StartMode::AwaitingBootstrap { .. }),
        is_alone: spec.cluster == Cluster::Single,
        is_unset: spec.cluster == Cluster::Unset,
        initial_cluster: list,
        named_host: host_name.and_then(|name| NamedHost::new(spec, name)),
        // A joining member must not bootstrap its own cluster before `provision join` has added it to the existing
        // cluster.
        state: match spec.cluster {
            Cluster::Join { .. } | Cluster::Unset => "existing",
            _ => state,
        },
    };
    render_template("cluster.env", &template)
}

/// The initial members as `NAME=URL,…`; `None` if the configuration does not determine them, or if the list depends on
/// the host name.
fn initial_cluster(spec: &Spec) -> Option<String> {
    match &spec.cluster {
        Cluster::Single => {}
        Cluster::Static { members, .. } => {
            let entries: Vec<String> = members.iter().map(ToString::to_string).collect();
            return Some(entries.join(","));
        }
        Cluster::Srv { .. } | Cluster::Join { .. } | Cluster::Unset => return None,
    }
    let NodeName::Fixed(name) = &spec.name else {
        return None;
    };
    let member = |url: &AdvertisedUrl| match url {
        AdvertisedUrl::Fixed(url) => Some(format!("{name}={url}")),
        AdvertisedUrl::HostName { .. } => None,
    };
    let members: Option<Vec<String>> = spec.listen.advertise_peer.iter().map(member).collect();
    members.map(|members| members.join(","))
}

/// The URLs joined into one string; `None` if any URL depends on the host name.
fn fixed(urls: &[AdvertisedUrl]) -> Option<String> {
    let fixed = |url: &AdvertisedUrl| match url {
        AdvertisedUrl::Fixed(url) => Some(url.to_string()),
        AdvertisedUrl::HostName { .. } => None,
    };
    let urls: Option<Vec<String>> = urls.iter().map(fixed).collect();
    urls.map(|urls| urls.join(","))
}

fn comma_joined(urls: &[HttpUrl]) -> String {
    urls.iter().map(HttpUrl::to_string).collect::<Vec<_>>().join(",")
}

fn compaction(compaction: &Compaction) -> (&'static str, String) {
    match compaction {
        Compaction::Off => ("periodic", "0".to_owned()),
        Compaction::Periodic(retention) => ("periodic", retention.go_duration()),
        Compaction::Revisions(revisions) => ("revision", revisions.to_string()),
    }
}

pub(in crate::desired) fn defrag_service(spec: &Spec) -> Result<String, RenderError> {
    let template = DefragService {
        timeout: spec.defrag.run_limit.systemd(),
    };
    render_template("holdfast-defrag.service", &template)
}

pub(in crate::desired) fn defrag_timer(spec: &Spec) -> Result<String, RenderError> {
    let template = DefragTimer {
        on_calendar: spec.defrag.on_calendar.as_str(),
        jitter: spec.defrag.on_calendar.jitter(spec.defrag.jitter).systemd(),
    };
    render_template("holdfast-defrag.timer", &template)
}

pub(in crate::desired) fn cert_renew_service(spec: &Spec) -> Result<String, RenderError> {
    let dir = spec.tls.dir.as_str();
    let kubeadm_dir = spec.tls.kubeadm_dir.as_ref().map(|dir| dir.as_str());
    let service = CertRenewService {
        dir,
        kubeadm_dir,
        data_dir: spec.data_dir.as_str(),
    };
    render_template("holdfast-cert-renew.service", &service)
}

pub(in crate::desired) fn pki_service(spec: &Spec) -> Result<String, RenderError> {
    let dir = spec.tls.dir.as_str();
    render_template("holdfast-pki.service", &PkiService { dir })
}

pub(in crate::desired) fn cert_renew_timer(spec: &Spec) -> Result<String, RenderError> {
    let minutes = crate::config::renewal_interval(spec.tls.validity)
        .as_duration()
        .as_secs()
        / 60;
    render_template("holdfast-cert-renew.timer", &CertRenewTimer { minutes })
}

pub(in crate::desired) fn sysusers(spec: &Spec) -> Result<String, RenderError> {
    let template = Sysusers {
        home: spec.data_dir.as_str(),
    };
    render_template("sysusers.d/holdfast.conf", &template)
}

pub(in crate::desired) fn tmpfiles(dirs: &[DesiredDir]) -> Result<String, RenderError> {
    let dirs = dirs.iter().map(tmpfiles_line).collect();
    render_template("tmpfiles.d/holdfast.conf", &Tmpfiles { folders: dirs })
}

fn tmpfiles_line(dir: &DesiredDir) -> TmpfilesLine<'_> {
    let DesiredDir { path, access } = dir;
    TmpfilesLine {
        path,
        mode: format!("{:04o}", access.mode),
        owner: access.owner.name(),
        group: access.group.name(),
    }
}

pub(in crate::desired) fn sysctl() -> Result<String, RenderError> {
    let template = Sysctl {
        swappiness: SWAPPINESS,
        dirty_background_bytes: DIRTY_BACKGROUND_BYTES,
        connections_waiting: LISTEN_BACKLOG,
    };
    render_template("60-holdfast.conf", &template)
}

pub(in crate::desired) fn preset(units: &[DesiredUnit]) -> Result<String, RenderError> {
    render_template("60-holdfast.preset", &Preset { units })
}

/// The commented configuration with a profile's defaults written out, as releases up to 0.4.0 gave it to users.
///
/// # Errors
/// When a value cannot be represented in TOML, which does not happen with the defaults.
pub(crate) fn init_config(profile: Profile) -> Result<String, RenderError> {
    let spec = Spec::defaults(profile);
    let template = InitConfig {
        spec: &spec,
        profile,
        client: toml_list(&spec.listen.client),
        peer: toml_list(&spec.listen.peer),
        metrics: toml_list(&spec.listen.metrics),
        retention: match spec.compaction {
            Compaction::Periodic(retention) => retention.to_string(),
            Compaction::Off | Compaction::Revisions(_) => {
                unreachable!("the default compaction is periodic")
            }
        },
    };
    render_template("provision.toml", &template)
}

/// The file that users get: like [`init_config`], but with every value commented out except `schema` and a given profile.
/// A default that is written out would override the value of the host's image.
pub(crate) fn commented_out_config(profile: Option<Profile>) -> Result<String, RenderError> {
    let text = init_config(profile.unwrap_or(Profile::Prod))?;
    let stays = |line: &str| {
        line.is_empty()
            || line.starts_with(['#', '['])
            || line.starts_with("schema ")
            || (profile.is_some() && line.starts_with("profile "))
    };
    let outlined = text.lines().map(|line| {
        if stays(line) {
            format!("{line}\n")
        } else {
            format!("# {line}\n")
        }
    });
    Ok(schema::directive("provision.json") + &outlined.collect::<String>())
}

/// Formats URLs as a TOML list. The quotes are added here, because escapers handle single strings only. URLs contain no
/// character that needs escaping.
fn toml_list(urls: &[HttpUrl]) -> String {
    urls.iter()
        .map(|url| format!("\"{url}\""))
        .collect::<Vec<_>>()
        .join(", ")
}

/// Renders a template, with a single line break at the end. `name` identifies the template in errors.
pub(crate) fn render_template(name: &'static str, template: &impl Template) -> Result<String, RenderError> {
    let mut text = template.render().map_err(|_| RenderError { template: name })?;
    text.truncate(text.trim_end().len());
    text.push('\n');
    Ok(text)
}
