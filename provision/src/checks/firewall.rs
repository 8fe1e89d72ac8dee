//! Whether the host's firewall admits clients and members. The kernel's rules decide if they certainly close a port. They
//! seldom show that for firewalld and ufw, so those are asked too, which also gives the command that opens the port.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::path::Path;

use provision_base::subprocess::Subprocess;

use crate::config::{CA_VALIDITY, Cluster, HttpUrl, Spec, TlsMode};
use crate::host::network::admission::{Filter, Filters};
use crate::pki::{CertDir, SIGNER_PORT};

const UFW_SETTINGS: &str = "/etc/ufw/ufw.conf";

/// The firewall's state for the server's ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Firewall {
    /// Neither firewalld nor ufw is active, and no rule is known to close a port.
    Absent,
    /// The kernel admits no other host to these ports.
    Closed(Filter, Vec<u16>),
    /// The firewall is active, and blocks these ports for all sources.
    Active(FirewallManager, Vec<u16>),
    /// The firewall is active, but its rules cannot be read.
    Unreadable(FirewallManager),
}

/// The service that manages the firewall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FirewallManager {
    Firewalld,
    Ufw,
}

impl FirewallManager {
    pub(crate) fn name(self) -> &'static str {
        match self {
            FirewallManager::Firewalld => "firewalld",
            FirewallManager::Ufw => "ufw",
        }
    }

    /// The command that opens a port.
    pub(crate) fn open_port_command(self, port: u16) -> String {
        match self {
            FirewallManager::Firewalld => format!("firewall-cmd --permanent --add-port={port}/tcp"),
            FirewallManager::Ufw => format!("ufw allow {port}/tcp"),
        }
    }
}

/// Queries the firewall about the ports that other hosts must reach.
pub(crate) fn firewall(spec: &Spec) -> Firewall {
    let ports = ports(spec);
    let managed = ask_manager(&ports);
    if matches!(&managed, Firewall::Active(_, closed) if !closed.is_empty()) {
        return managed;
    }

    let of_host = LazyCell::new(Filters::read);
    let closure = |port: u16| match of_host.blocking_all(&[port], None)? {
        // The signer has its own unit.
        Filter::Unit if port == SIGNER_PORT => None,
        filter => Some((filter, port)),
    };
    let (filters, closed): (Vec<_>, Vec<_>) = ports.into_iter().filter_map(closure).unzip();
    filters
        .first()
        .map_or(managed, |filter| Firewall::Closed(*filter, closed))
}

fn ask_manager(ports: &BTreeSet<u16>) -> Firewall {
    let query = |words: &[&str]| {
        let result = Subprocess::new(words[0]).args(&words[1..]).run();
        result.ok().map(|finished| finished.stdout_text())
    };
    if query(&["firewall-cmd", "--state"]).is_some() {
        let service = |name: &str| {
            let wanted = format!("--info-service={name}");
            query(&["firewall-cmd", &wanted]).unwrap_or_default()
        };
        let zone = query(&["firewall-cmd", "--list-all"]);
        let opens = |zone: String| move |port| firewalld_opens(&zone, service, port);
        return evaluate_rules(FirewallManager::Firewalld, ports, zone.map(opens));
    }
    let settings = std::fs::read_to_string(Path::new(UFW_SETTINGS)).unwrap_or_default();
    if settings.lines().any(|line| line.trim() == "ENABLED=yes") {
        let status = query(&["ufw", "status", "verbose"]);
        let opens = |status: String| move |port| ufw_opens(&status, port);
        return evaluate_rules(FirewallManager::Ufw, ports, status.map(opens));
    }
    Firewall::Absent
}

fn evaluate_rules(manager: FirewallManager, ports: &BTreeSet<u16>, opens: Option<impl Fn(u16) -> bool>) -> Firewall {
    match opens {
        None => Firewall::Unreadable(manager),
        Some(opens) => {
            let closed = ports.iter().copied().filter(|port| !opens(*port));
            Firewall::Active(manager, closed.collect())
        }
    }
}

/// The ports on which the server and the signing service listen for other hosts.
fn ports(spec: &Spec) -> BTreeSet<u16> {
    let listen = &spec.listen;
    let mut urls = Vec::from_iter(&listen.client);
    // `deploy` listens for scrapes on all addresses by default, and a closed port must not keep a host from joining.
    urls.extend(
        listen
            .metrics
            .iter()
            .filter(|url| spec.cluster == Cluster::Single || !url.is_wildcard()),
    );
    if spec.cluster != Cluster::Single {
        urls.extend(&listen.peer);
    }
    let mut ports: BTreeSet<u16> = urls
        .into_iter()
        .filter(|url| !url.is_loopback())
        .map(HttpUrl::port)
        .collect();

    let has_renewing_client = spec
        .clients
        .iter()
        .any(|client| client.validity(&spec.tls) < CA_VALIDITY);
    // Any host without certificates may become the one with the CA.
    let may_sign = CertDir::for_host(&spec.tls).has_authority() || !spec.tls.ca_file().as_path().exists();
    if spec.tls.mode == TlsMode::ClusterCa && (spec.cluster != Cluster::Single || has_renewing_client) && may_sign {
        ports.insert(SIGNER_PORT);
    }
    ports
}

/// Whether firewalld opens `port`. `zone` is the output of `firewall-cmd --list-all`, and `service` returns the
/// definition of a service.
fn firewalld_opens(zone: &str, service: impl Fn(&str) -> String, port: u16) -> bool {
    let value = |text: &str, name: &str| {
        let value = text
            .lines()
            .map(str::trim)
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        value.unwrap_or_default().trim().to_owned()
    };
    let has_port = |text: &str| {
        let ports = value(text, "ports");
        ports.split_whitespace().any(|ports| covers(ports, port))
    };
    value(zone, "target") == "ACCEPT"
        || has_port(zone)
        || zone.contains(&format!("port port=\"{port}\" protocol=\"tcp\" accept"))
        || value(zone, "services")
            .split_whitespace()
            .any(|name| has_port(&service(name)))
}

/// Whether ufw opens `port`. `status` is the output of `ufw status verbose`.
fn ufw_opens(status: &str, port: u16) -> bool {
    let mut rules = status
        .lines()
        .filter_map(|line| {
            let (to, _) = line.split_once(" ALLOW").or(line.split_once(" LIMIT"))?;
            to.split_whitespace().next()
        })
        .filter(|to| *to == "Anywhere" || covers(to, port));
    status.contains("Default: allow (incoming)") || rules.next().is_some()
}

/// Whether a port specification such as `2379/tcp`, `80,443/tcp`, `3000:3010/tcp` or `3000-3010/tcp` includes `port`.
fn covers(ports: &str, port: u16) -> bool {
    let (ports, protocol) = ports.split_once('/').unwrap_or((ports, "tcp"));
    let number = |text: &str| text.parse::<u16>().ok();
    protocol == "tcp"
        && ports.split(',').any(|one| match one.split_once([':', '-']) {
            Some((from, to)) => {
                number(from).is_some_and(|from| from <= port) && number(to).is_some_and(|to| port <= to)
            }
            None => number(one) == Some(port),
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn firewalld_opens_ports_by_number_service_or_target() {
        let zone = |services: &str, ports: &str, rules: &str| {
            format!(
                "public (active)\n  target: default\n  services: {services}\n  ports: {ports}\n  source-ports: \n  rich rules: {rules}\n"
            )
        };
        let service = |name: &str| match name {
            "etcd-server" => "etcd-server\n  ports: 2380/tcp\n  source-ports: \n".to_owned(),
            _ => "ssh\n  ports: 22/tcp\n".to_owned(),
        };
        let opens = |zone: &str| firewalld_opens(zone, service, 2380);
        assert!(!opens(&zone("dhcpv6-client ssh", "2379/tcp 2380/udp", "")));
        assert!(opens(&zone("ssh etcd-server", "", "")));
        assert!(opens(&zone("ssh", "2379-2380/tcp", "")));
        let rule = "\n\trule family=\"ipv4\" source address=\"10.0.0.0/8\" port port=\"2380\" protocol=\"tcp\" accept";
        assert!(opens(&zone("ssh", "", rule)));
        assert!(opens(&zone("", "", "").replace("default", "ACCEPT")));
    }

    #[test]
    fn ufw_allow_rule_for_any_source_opens_port() {
        let status = "Status: active\nLogging: on (low)\nDefault: deny (incoming), allow (outgoing), disabled (routed)\n\n\
            To                         Action      From\n--                         ------      ----\n\
            2379/tcp                   ALLOW IN    Anywhere                  \n\
            2380/tcp                   ALLOW IN    10.0.0.0/8                \n\
            3000:3010/tcp              ALLOW IN    Anywhere                  \n\
            4001                       DENY IN     Anywhere                  \n";
        let open = [2379, 2380, 3000, 3010].map(|port| ufw_opens(status, port));
        assert_eq!(open, [true; 4]);
        assert!(![2999, 4001, 5000].iter().any(|port| ufw_opens(status, *port)));
        assert!(ufw_opens(&status.replace("deny (in", "allow (in"), 5000));
    }
}
