//! Checks that a member's certificate matches the address it connects from, as etcd does: a stolen certificate is then
//! useless on other hosts.

use std::net::IpAddr;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hickory_resolver::TokioResolver;
use hickory_resolver::proto::rr::RData;
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// The hosts and addresses in a certificate.
#[derive(Debug, Default)]
struct SubjectAltNames {
    addresses: Vec<IpAddr>,
    hosts: Vec<String>,
}

/// Checks that the certificate contains `address` or a host name that resolves to it. A certificate without hosts and
/// addresses is valid from everywhere.
pub(super) async fn check(leaf: &CertificateDer<'_>, address: IpAddr) -> Result<(), String> {
    let sans = SubjectAltNames::from_certificate(leaf)?;
    // An IPv6 listener reports IPv4 addresses in IPv6 form, so convert them back.
    let address = address.to_canonical();
    let has_no_names = sans.addresses.is_empty() && sans.hosts.is_empty();
    if has_no_names || sans.addresses.contains(&address) || matches_any_host(&sans.hosts, address).await {
        return Ok(());
    }
    // The error uses Go's wording, because operators' runbooks search for that text.
    Err(if sans.hosts.is_empty() {
        let valid: Vec<String> = sans.addresses.iter().map(ToString::to_string).collect();
        let valid = valid.join(", ");
        format!("x509: certificate is valid for {valid}, not {address}")
    } else {
        format!("tls: \"{address}\" does not match any of DNSNames {:?}", sans.hosts)
    })
}

impl SubjectAltNames {
    fn from_certificate(leaf: &CertificateDer<'_>) -> Result<SubjectAltNames, String> {
        let (_, parsed) =
            X509Certificate::from_der(leaf).map_err(|error| format!("cannot parse the certificate: {error}"))?;
        let names = parsed
            .subject_alternative_name()
            .map_err(|error| format!("cannot parse the names in the certificate: {error}"))?;
        let mut sans = SubjectAltNames::default();
        for name in names.iter().flat_map(|names| &names.value.general_names) {
            match name {
                GeneralName::DNSName(host) => sans.hosts.push((*host).to_owned()),
                GeneralName::IPAddress(bytes) => sans.addresses.extend(address(bytes)),
                _ => {}
            }
        }
        Ok(sans)
    }
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    let v6 = <[u8; 16]>::try_from(bytes).map(IpAddr::from);
    v4.or(v6).ok()
}

/// Whether one of `hosts` resolves to `address`. Wildcards such as `*.x` cannot be resolved, so they are matched
/// against the names from a reverse lookup of the address.
async fn matches_any_host(hosts: &[String], address: IpAddr) -> bool {
    // The lookups run at the same time, so that a slow one for another name does not exceed the peer's timeout.
    let mut lookups: FuturesUnordered<_> = hosts
        .iter()
        .filter(|host| !host.starts_with("*."))
        .map(|host| dialer::lookup(host, 0))
        .collect();
    while let Some(resolved) = lookups.next().await {
        if resolved.is_ok_and(|all| all.iter().any(|found| found.ip().to_canonical() == address)) {
            return true;
        }
    }
    let names = if hosts.is_empty() {
        Vec::new()
    } else {
        reverse_lookup(address).await.unwrap_or_default()
    };
    names.iter().any(|name| {
        hosts.iter().any(|host| match host.strip_prefix('*') {
            Some(end) => name.ends_with(end),
            None => name == host,
        })
    })
}

/// The host names of an address, from a reverse lookup.
async fn reverse_lookup(address: IpAddr) -> Option<Vec<String>> {
    let resolver = TokioResolver::builder_tokio().ok()?.build().ok()?;
    let lookup = resolver.reverse_lookup(address).await.ok()?;
    let name = |data: &RData| match data {
        RData::PTR(name) => Some(name.to_utf8().trim_end_matches('.').to_owned()),
        _ => None,
    };
    let records = lookup.answers().iter();
    Some(records.filter_map(|record| name(&record.data)).collect())
}
