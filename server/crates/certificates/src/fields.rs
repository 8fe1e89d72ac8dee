//! Splits a certificate into its fields (RFC 5280, 4.1).

use std::collections::BTreeMap;

use webpki::Error;

use crate::der::{BOOLEAN, Element, INTEGER, OCTET_STRING, OID};

/// The tags of the optional fields.
pub(crate) const VERSION: u8 = 0xa0;
const UNIQUE_IDS: [u8; 2] = [0x81, 0x82];
pub(crate) const EXTENSIONS: u8 = 0xa3;

/// The object identifiers of extensions.
pub(crate) mod oid {
    pub(crate) const SUBJECT_KEY_ID: &[u8] = &[0x55, 0x1d, 14];
    pub(crate) const KEY_USAGE: &[u8] = &[0x55, 0x1d, 15];
    pub(crate) const SUBJECT_ALT_NAME: &[u8] = &[0x55, 0x1d, 17];
    pub(crate) const BASIC_CONSTRAINTS: &[u8] = &[0x55, 0x1d, 19];
    pub(crate) const NAME_CONSTRAINTS: &[u8] = &[0x55, 0x1d, 30];
    pub(crate) const CRL_DISTRIBUTION_POINTS: &[u8] = &[0x55, 0x1d, 31];
    pub(crate) const POLICIES: &[u8] = &[0x55, 0x1d, 32];
    pub(crate) const POLICY_MAPPINGS: &[u8] = &[0x55, 0x1d, 33];
    pub(crate) const AUTHORITY_KEY_ID: &[u8] = &[0x55, 0x1d, 35];
    pub(crate) const POLICY_CONSTRAINTS: &[u8] = &[0x55, 0x1d, 36];
    pub(crate) const EXTENDED_KEY_USAGE: &[u8] = &[0x55, 0x1d, 37];
    pub(crate) const INHIBIT_ANY_POLICY: &[u8] = &[0x55, 0x1d, 54];
    pub(crate) const AUTHORITY_INFO_ACCESS: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 1, 1];
}

/// The fields of a certificate. All but `serial` and `extensions` include their tag and length.
pub(crate) struct Fields<'a> {
    /// The part that the issuer signed.
    pub(crate) signed: &'a [u8],
    pub(crate) serial: &'a [u8],
    /// The signature algorithm, the issuer and the validity.
    pub(crate) issuance: [&'a [u8]; 3],
    /// The subject and its public key.
    pub(crate) subject: [&'a [u8]; 2],
    /// The extensions by object identifier.
    pub(crate) extensions: BTreeMap<&'a [u8], Extension<'a>>,
    /// The signature algorithm and the signature, which follow the signed part.
    pub(crate) signature: [&'a [u8]; 2],
}

pub(crate) struct Extension<'a> {
    pub(crate) is_critical: bool,
    pub(crate) value: &'a [u8],
}

impl<'a> Fields<'a> {
    pub(crate) fn parse(certificate: &'a [u8]) -> Result<Fields<'a>, Error> {
        let [signed, outer_algorithm, signature] = Element::parse(certificate)?.items()?[..] else {
            return Err(Error::BadDer);
        };
        let fields = signed.items()?;
        // Versions 1 to 3 are encoded as 0 to 2.
        let (version, fields) = match &fields[..] {
            [first, rest @ ..] if first.tag == VERSION => (Element::parse(first.content)?.content_of(INTEGER)?, rest),
            all => (&[0][..], all),
        };
        let [serial, algorithm, issuer, validity, subject, key, optional @ ..] = fields else {
            return Err(Error::BadDer);
        };
        let mut optional = optional.iter().skip_while(|field| UNIQUE_IDS.contains(&field.tag));
        let extensions = match (version, optional.next(), optional.next()) {
            ([0 | 1], _, _) | ([2], None, _) => BTreeMap::new(),
            ([2], Some(field), None) => extensions(field.content_of(EXTENSIONS)?)?,
            _ => return Err(Error::BadDer),
        };
        Ok(Fields {
            signed: signed.encoded,
            serial: serial.content_of(INTEGER)?,
            issuance: [algorithm.encoded, issuer.encoded, validity.encoded],
            subject: [subject.encoded, key.encoded],
            extensions,
            signature: [outer_algorithm.encoded, signature.encoded],
        })
    }
}

fn extensions(list: &[u8]) -> Result<BTreeMap<&[u8], Extension<'_>>, Error> {
    let mut extensions = BTreeMap::new();
    for extension in Element::parse(list)?.items()? {
        let (id, is_critical, value) = match extension.items()?[..] {
            [id, value] => (id, false, value),
            [id, flag, value] if flag.encoded == [BOOLEAN, 1, 0] => (id, false, value),
            [id, flag, value] if flag.encoded == [BOOLEAN, 1, 0xff] => (id, true, value),
            _ => return Err(Error::BadDer),
        };
        let value = value.content_of(OCTET_STRING)?;
        let duplicate = extensions.insert(id.content_of(OID)?, Extension { is_critical, value });
        if duplicate.is_some() {
            return Err(Error::BadDer);
        }
    }
    Ok(extensions)
}
