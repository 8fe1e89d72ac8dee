//! Checks that a member's certificate matches the address it connects from, as etcd does: a stolen certificate is then
//! useless on other hosts.

use std::net::IpAddr;

use hickory_resolver::TokioResolver;
use hickory_resolver::proto::rr::RData;
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// The hosts and addresses in a certificate.
#[derive(Debug, Default)]
struct Named {
    addresses: Vec<IpAddr>,
    hosts: Vec<String>,
}

/// Checks that the certificate contains `address` or a host name that resolves to it. A certificate without hosts and
/// addresses is valid from everywhere.
pub(super) async fn check(leaf: &CertificateDer<'_>, address: IpAddr) -> Result<(), String> {
    let named = Named::by(leaf)?;
    // An IPv6 listener reports IPv4 addresses in IPv6 form.
    let address = address.to_canonical();
    let names_nothing = named.addresses.is_empty() && named.hosts.is_empty();
    if names_nothing || named.addresses.contains(&address) {
        return Ok(());
    }
    if is_one_of(&named.hosts, address).await {
        return Ok(());
    }
    // Go's wording, which runbooks search for.
    Err(match named.hosts.is_empty() {
        true => {
            let valid: Vec<String> = named.addresses.iter().map(ToString::to_string).collect();
            let valid = valid.join(", ");
            format!("x509: certificate is valid for {valid}, not {address}")
        }
        false => format!(
            "tls: \"{address}\" does not match any of DNSNames {:?}",
            named.hosts
        ),
    })
}

impl Named {
    fn by(leaf: &CertificateDer<'_>) -> Result<Named, String> {
        let (_, parsed) = X509Certificate::from_der(leaf).map_err(|error| {
            format!(
                "cannot parse the certificate: \
                                                                     {error}"
            )
        })?;
        let names = parsed
            .subject_alternative_name()
            .map_err(|error| format!("cannot parse the names in the certificate: {error}"))?;
        let mut named = Named::default();
        for name in names.iter().flat_map(|names| &names.value.general_names) {
            match name {
                GeneralName::DNSName(host) => named.hosts.push((*host).to_owned()),
                GeneralName::IPAddress(bytes) => named.addresses.extend(address(bytes)),
                _ => {}
            }
        }
        Ok(named)
    }
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let of_4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    let of_6 = <[u8; 16]>::try_from(bytes).map(IpAddr::from);
    of_4.or(of_6).ok()
}

/// Whether one of these hosts has the address. Wildcards such as `*.x` cannot be resolved, so they are matched with the
/// names from a reverse lookup.
async fn is_one_of(hosts: &[String], address: IpAddr) -> bool {
    for host in hosts.iter().filter(|host| !host.starts_with("*.")) {
        let resolved = tokio::net::lookup_host((host.as_str(), 0)).await;
        if resolved.is_ok_and(|mut all| all.any(|found| found.ip().to_canonical() == address)) {
            return true;
        }
    }
    let names = match hosts.is_empty() {
        true => Vec::new(),
        false => names_of(address).await.unwrap_or_default(),
    };
    names.iter().any(|name| {
        hosts.iter().any(|host| match host.strip_prefix('*') {
            Some(end) => name.ends_with(end),
            None => name == host,
        })
    })
}

/// The host names of an address, from a reverse lookup.
async fn names_of(address: IpAddr) -> Option<Vec<String>> {
    let resolver = TokioResolver::builder_tokio().ok()?.build().ok()?;
    let lookup = resolver.reverse_lookup(address).await.ok()?;
    let name = |data: &RData| match data {
        RData::PTR(name) => Some(name.to_utf8().trim_end_matches('.').to_owned()),
        _ => None,
    };
    let records = lookup.answers().iter();
    Some(records.filter_map(|record| name(&record.data)).collect())
}
