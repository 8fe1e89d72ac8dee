//! Alternative names and name constraints (RFC 5280, 4.2.1.6 and 4.2.1.10), as Go evaluates them.
//!
//! Go supports DNS names, IP addresses, e-mail addresses and URIs. It ignores other kinds of constraints, such as
//! directory names, unless the extension is critical. The subject and its common name are never constrained.

use std::mem::discriminant;
use std::net::{IpAddr, Ipv6Addr};

use webpki::Error;

use crate::der::{self, Element};

/// The tags of the supported kinds of `GeneralName`.
const EMAIL: u8 = 0x81;
const DNS: u8 = 0x82;
const URI: u8 = 0x86;
const IP: u8 = 0x87;
/// The tags of the two lists of constraints.
const PERMITTED: u8 = 0xa0;
const EXCLUDED: u8 = 0xa1;

/// Maximum number of comparisons between the names of one certificate and the constraints of one CA. It bounds the time
/// that the owner of a constrained CA can make a handshake take.
const COMPARISONS_MAX: usize = 250_000;

/// An alternative name, or a constraint for names of the same kind. Domains are in lower case.
#[derive(Debug)]
pub(crate) enum Name {
    Dns(String),
    /// A constraint without a local part covers a whole domain.
    Email {
        local: Option<String>,
        domain: String,
    },
    /// The host of a URI.
    Uri(String),
    /// An address; in a constraint, it is followed by a mask.
    Ip(Vec<u8>),
}

impl Name {
    /// Parses the supported kinds in a list of alternative names.
    pub(crate) fn parse_all(list: Element<'_>) -> Result<Vec<Name>, Error> {
        let mut names = Vec::new();
        for element in list.items()? {
            names.extend(match Name::parse(element)? {
                Some(Name::Uri(uri)) => Some(Name::Uri(uri_host(&uri).ok_or(Error::BadDer)?.to_owned())),
                Some(Name::Ip(address)) if ![4, 16].contains(&address.len()) => return Err(Error::BadDer),
                name => name,
            });
        }
        Ok(names)
    }

    /// Returns `None` for an unsupported kind.
    fn parse(element: Element<'_>) -> Result<Option<Name>, Error> {
        let text = str::from_utf8(element.content).ok().filter(|text| text.is_ascii());
        let text = text.ok_or(Error::BadDer);
        Ok(Some(match element.tag {
            DNS => Name::Dns(text?.to_ascii_lowercase()),
            URI => Name::Uri(text?.to_ascii_lowercase()),
            IP => Name::Ip(element.content.to_vec()),
            EMAIL => {
                let text = text?;
                let parts = text.split_once('@');
                Name::Email {
                    local: parts.map(|(local, _)| local.to_owned()),
                    domain: parts.map_or(text, |(_, domain)| domain).to_ascii_lowercase(),
                }
            }
            _ => return Ok(None),
        }))
    }

    /// Whether this name can be compared with constraints. If not, every CA with constraints of any kind rejects it.
    fn is_comparable(&self) -> bool {
        match self {
            Name::Dns(domain) => is_domain(domain),
            Name::Email { local, domain } => {
                local.as_deref().is_some_and(is_dot_atom) && is_domain(domain) && !domain.contains('@')
            }
            Name::Uri(host) => is_domain(host) && !host.starts_with('[') && host.parse::<IpAddr>().is_err(),
            // An IPv4-mapped address would evade the constraints for IPv4.
            Name::Ip(address) => {
                !<[u8; 16]>::try_from(&address[..]).is_ok_and(|v6| Ipv6Addr::from(v6).to_ipv4_mapped().is_some())
            }
        }
    }

    fn is_valid_constraint(&self) -> bool {
        let is_suffix = |text: &str| text.is_empty() || is_domain(text.strip_prefix('.').unwrap_or(text));
        match self {
            Name::Dns(domain) | Name::Email { local: None, domain } => is_suffix(domain),
            Name::Email { .. } => self.is_comparable(),
            Name::Uri(domain) => is_suffix(domain) && domain.parse::<IpAddr>().is_err(),
            Name::Ip(range) => {
                let mask = &range[range.len() / 2..];
                let bits = mask
                    .iter()
                    .flat_map(|byte| (0..8).rev().map(move |at| (byte >> at) & 1));
                [8, 32].contains(&range.len()) && bits.is_sorted_by(|left, right| left >= right)
            }
        }
    }

    /// Whether this name lies within `constraint`. `domain_matches` compares a domain with that of a constraint.
    fn matches(&self, constraint: &Name, domain_matches: fn(&str, &str) -> bool) -> bool {
        match (self, constraint) {
            (Name::Dns(domain), Name::Dns(base)) | (Name::Uri(domain), Name::Uri(base)) => domain_matches(domain, base),
            (
                Name::Email { local, domain },
                Name::Email {
                    local: only,
                    domain: base,
                },
            ) => match only {
                Some(_) => local == only && domain == base,
                None => domain_matches(domain, base),
            },
            (Name::Ip(address), Name::Ip(range)) => {
                let (base, mask) = range.split_at(range.len() / 2);
                address.len() == base.len() && (0..base.len()).all(|at| (address[at] ^ base[at]) & mask[at] == 0)
            }
            _ => false,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct NameConstraints {
    permitted: Vec<Name>,
    excluded: Vec<Name>,
    pub(crate) has_unsupported_kind: bool,
}

impl NameConstraints {
    pub(crate) fn parse(extension: Element<'_>) -> Result<NameConstraints, Error> {
        let lists = extension.items()?;
        let tags: Vec<u8> = lists.iter().map(|list| list.tag).collect();
        let is_ordered = matches!(tags[..], [PERMITTED] | [EXCLUDED] | [PERMITTED, EXCLUDED]);
        if !is_ordered || lists.iter().all(|list| list.content.is_empty()) {
            return Err(Error::BadDer);
        }
        let mut constraints = NameConstraints::default();
        for list in lists {
            for subtree in der::elements(list.content)? {
                match Name::parse(subtree.first_item()?)? {
                    None => constraints.has_unsupported_kind = true,
                    Some(name) if !name.is_valid_constraint() => return Err(Error::BadDer),
                    Some(name) if list.tag == PERMITTED => constraints.permitted.push(name),
                    Some(name) => constraints.excluded.push(name),
                }
            }
        }
        Ok(constraints)
    }

    /// Checks the names of a certificate below the CA.
    pub(crate) fn check(&self, names: &[Name]) -> Result<(), Error> {
        if names.len().saturating_mul(self.permitted.len() + self.excluded.len()) > COMPARISONS_MAX {
            return Err(Error::MaximumNameConstraintComparisonsExceeded);
        }
        let is_allowed = |name: &Name| {
            let is_restricted = self.permitted.iter().any(|it| discriminant(it) == discriminant(name));
            name.is_comparable()
                && (!is_restricted || self.permitted.iter().any(|it| name.matches(it, is_within)))
                && !self.excluded.iter().any(|it| name.matches(it, may_overlap))
        };
        names
            .iter()
            .all(is_allowed)
            .then_some(())
            .ok_or(Error::NameConstraintViolation)
    }
}

/// `example.com` covers itself and its subdomains, `.example.com` only the subdomains, and an empty base everything.
fn is_within(domain: &str, base: &str) -> bool {
    let is_boundary = |rest: &str| rest.is_empty() || rest.ends_with('.') || base.starts_with('.');
    base.is_empty() || domain.strip_suffix(base).is_some_and(is_boundary)
}

/// Like [`is_within`], but `*.example.com` also overlaps `a.example.com`.
fn may_overlap(domain: &str, base: &str) -> bool {
    let parents = domain.split_once('.').zip(base.split_once('.'));
    is_within(domain, base) || (domain.starts_with('*') && parents.is_some_and(|((_, own), (_, other))| own == other))
}

fn is_domain(text: &str) -> bool {
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_graphic());
    text.split('.').all(is_label)
}

/// Whether `text` is the local part of an e-mail address without quoting (RFC 5322, 3.2.3).
fn is_dot_atom(text: &str) -> bool {
    is_domain(text) && consists_of(text, ".!#$%&'*+-/=?^_`{|}~")
}

/// Whether `text` has only letters, digits and these `symbols`.
fn consists_of(text: &str, symbols: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || symbols.contains(c))
}

/// The host of a URI, which is empty if the URI has no authority; `None` if the URI is malformed (RFC 3986, 3).
fn uri_host(uri: &str) -> Option<&str> {
    const HOST_SYMBOLS: &str = "-._~!$&'()*+,;=";
    let (before_fragment, fragment) = uri.split_once('#').unwrap_or((uri, ""));
    let reference = before_fragment.split('?').next()?;
    let is_escape = |after: &str| after.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let has_valid_escapes = |text: &str| text.split('%').skip(1).all(is_escape);
    if uri.contains(char::is_control) || !has_valid_escapes(reference) || !has_valid_escapes(fragment) {
        return None;
    }
    let rest = match reference.split_once(':').filter(|(scheme, _)| !scheme.contains('/')) {
        Some((scheme, rest)) if scheme.starts_with(char::is_alphabetic) && consists_of(scheme, "+-.") => rest,
        Some(_) => return None,
        None => reference,
    };
    let authority = rest.strip_prefix("//").unwrap_or_default().split('/').next()?;
    let (user, address) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (host, port) = match address.rsplit_once(':') {
        Some(parts) if !address.ends_with(']') => parts,
        _ => (address, ""),
    };
    let is_host = match host.strip_prefix('[') {
        Some(literal) => literal.strip_suffix(']')?.parse::<Ipv6Addr>().is_ok(),
        None => host.is_empty() || (is_domain(host) && consists_of(host, HOST_SYMBOLS)),
    };
    let is_user = user.split([':', '%', '@']).all(|part| consists_of(part, HOST_SYMBOLS));
    (is_user && is_host && port.bytes().all(|byte| byte.is_ascii_digit())).then_some(host)
}
