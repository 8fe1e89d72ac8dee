//! The rules of Go's `crypto/x509` for the parts of a certificate that webpki does not get to see.

use std::collections::BTreeSet;

use webpki::Error;

use crate::der::{BIT_STRING, Element, INTEGER, OCTET_STRING, OID, SEQUENCE};
use crate::fields::{Extension, Fields, oid};
use crate::names::{Name, NameConstraints};

/// The error for a chain without a required policy. webpki has no error for policies, and does not return this one for a
/// rewritten certificate.
pub(crate) const INVALID_POLICIES: Error = Error::ExtensionValueInvalid;

/// The object identifier of `anyPolicy`.
const ANY_POLICY: &[u8] = &[0x55, 0x1d, 32, 0];
/// The tag of `requireExplicitPolicy` in the policy constraints.
const REQUIRE_EXPLICIT_POLICY: u8 = 0x80;
/// `keyCertSign` in the first byte of the key usage.
const KEY_CERT_SIGN: u8 = 0x04;

#[derive(Debug, Default)]
pub(crate) struct Properties {
    /// The subject, its key and its alternative names, by which Go detects loops in a chain.
    identity: Vec<u8>,
    has_unhandled_critical_extension: bool,
    key_usage_forbids_signing: bool,
    names: Vec<Name>,
    name_constraints: Option<NameConstraints>,
    policies: BTreeSet<Vec<u8>>,
    /// An explicit policy is required if at least this many certificates follow below this one.
    explicit_policy_from: Option<usize>,
    /// The policies on either side of a policy mapping.
    mapped_policies: BTreeSet<Vec<u8>>,
}

impl Properties {
    /// Fails for a certificate that Go cannot parse.
    pub(crate) fn parse(fields: &Fields<'_>) -> Result<Properties, Error> {
        // A negative serial number is harmless, and Go accepted it until 1.23, so clients of older etcd may have one.
        if matches!(fields.serial, [] | [0, 0..=0x7f, ..]) {
            return Err(Error::BadDer);
        }
        let mut properties = Properties {
            identity: fields.subject.concat(),
            ..Properties::default()
        };
        for (id, extension) in &fields.extensions {
            let is_handled = properties.add(id, extension)?;
            properties.has_unhandled_critical_extension |= extension.is_critical && !is_handled;
        }
        Ok(properties)
    }

    /// Reads an extension, and returns whether Go handles all of it.
    fn add(&mut self, id: &[u8], extension: &Extension<'_>) -> Result<bool, Error> {
        let value = Element::parse(extension.value);
        match id {
            oid::SUBJECT_KEY_ID | oid::AUTHORITY_KEY_ID | oid::AUTHORITY_INFO_ACCESS if extension.is_critical => {
                return Err(Error::BadDer);
            }
            oid::SUBJECT_ALT_NAME => {
                self.identity.extend(extension.value);
                self.names = Name::parse_all(value?)?;
                return Ok(!self.names.is_empty());
            }
            oid::NAME_CONSTRAINTS => {
                let constraints = self.name_constraints.insert(NameConstraints::parse(value?)?);
                return Ok(!constraints.has_unsupported_kind);
            }
            oid::KEY_USAGE => {
                // The first byte of a bit string counts the unused bits. Go treats a key usage without bits as absent.
                let (_, bits) = value?.content_of(BIT_STRING)?.split_first().ok_or(Error::BadDer)?;
                self.key_usage_forbids_signing = bits.iter().any(|byte| *byte != 0) && bits[0] & KEY_CERT_SIGN == 0;
            }
            oid::POLICIES => {
                for policy in value?.items()? {
                    if !self.policies.insert(policy.first_item()?.content_of(OID)?.to_vec()) {
                        return Err(Error::BadDer);
                    }
                }
            }
            oid::POLICY_MAPPINGS => {
                for mapping in value?.items()? {
                    let [from, to] = mapping.items()?[..] else {
                        return Err(Error::BadDer);
                    };
                    let pair = [from.content_of(OID)?, to.content_of(OID)?];
                    self.mapped_policies.extend(pair.map(<[u8]>::to_vec));
                }
            }
            oid::POLICY_CONSTRAINTS => {
                let field = value?.items()?.into_iter().find(|it| it.tag == REQUIRE_EXPLICIT_POLICY);
                // No real count is negative or needs several bytes, so those get the strictest meaning.
                self.explicit_policy_from = field.map(|field| match field.content {
                    [count @ 0..=0x7f] => usize::from(*count),
                    _ => 0,
                });
            }
            // webpki or the trust store evaluates the first two, and the others have no effect on the result.
            oid::BASIC_CONSTRAINTS
            | oid::EXTENDED_KEY_USAGE
            | oid::AUTHORITY_KEY_ID
            | oid::AUTHORITY_INFO_ACCESS
            | oid::CRL_DISTRIBUTION_POINTS => _ = value?.content_of(SEQUENCE)?,
            oid::SUBJECT_KEY_ID => _ = value?.content_of(OCTET_STRING)?,
            oid::INHIBIT_ANY_POLICY => _ = value?.content_of(INTEGER)?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Checks the rule that applies to every certificate of a chain, also to a leaf that is trusted directly.
    pub(crate) fn check_critical_extensions(&self) -> Result<(), Error> {
        if self.has_unhandled_critical_extension {
            return Err(Error::UnsupportedCriticalExtension);
        }
        Ok(())
    }
}

/// Checks a chain whose signatures are valid. It begins with the leaf and ends with the trusted CA.
pub(crate) fn check_chain(chain: &[&Properties]) -> Result<(), Error> {
    for (position, issuer) in chain.iter().enumerate().skip(1) {
        let issued = &chain[..position];
        issuer.check_critical_extensions()?;
        if issuer.key_usage_forbids_signing {
            return Err(Error::EndEntityUsedAsCa);
        }
        if issued.iter().any(|it| it.identity == issuer.identity) {
            return Err(Error::UnknownIssuer);
        }
        if let Some(constraints) = &issuer.name_constraints {
            issued.iter().try_for_each(|it| constraints.check(&it.names))?;
        }
    }
    // The policies of the trusted CA do not count (RFC 5280, 6.1).
    check_policies(&chain[..chain.len() - 1])
}

/// Policies only matter if a certificate requires an explicit one. Instead of building the policy tree of RFC 5280, this
/// function then demands one unmapped policy that all certificates list. Every such chain has a valid tree.
fn check_policies(chain: &[&Properties]) -> Result<(), Error> {
    let is_mapped = |policy: &[u8]| chain.iter().any(|it| it.mapped_policies.contains(policy));
    let is_common = |policy: &Vec<u8>| {
        policy != ANY_POLICY && !is_mapped(policy) && chain.iter().all(|it| it.policies.contains(policy))
    };
    let is_required = (0..chain.len()).any(|below| chain[below].explicit_policy_from.is_some_and(|from| below >= from));
    if is_mapped(ANY_POLICY) || (is_required && !chain[0].policies.iter().any(is_common)) {
        return Err(INVALID_POLICIES);
    }
    Ok(())
}
