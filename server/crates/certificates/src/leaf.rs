//! Converts leaf certificates to a form that webpki accepts.

use rustls::pki_types::{CertificateDer, ServerName};
use webpki::EndEntityCert;
use x509_parser::asn1_rs::{Any, FromDer};

/// DER tags of the elements of a certificate.
const SEQUENCE: u8 = 0x30;
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;
/// Version 3, encoded as 2.
const VERSION_3: [u8; 5] = [VERSION, 3, 2, 1, 2];
/// The object identifier of the basic constraints, which mark CA certificates.
const BASIC_CONSTRAINTS: [u8; 5] = [6, 3, 0x55, 0x1d, 0x13];
/// The number of mandatory fields, from the serial number to the public key.
const FIELDS: usize = 6;

/// A certificate of a client or server, rewritten as version 3 and not as a CA.
///
/// webpki rejects leaves of version 1, which `openssl x509 -req` creates by default, and leaves with `CA:TRUE`, which
/// `openssl req -x509` creates. Go accepts both, so users of etcd have them. Neither property matters here, as a leaf
/// signs no other certificates. Everything else is unchanged and is verified as usual.
#[derive(Debug)]
pub struct LeafCertificate {
    certificate: CertificateDer<'static>,
    /// The part that the issuer signed.
    signed: Vec<u8>,
    /// The rewritten version of `signed`, which webpki parses instead.
    rewritten: Vec<u8>,
}

/// The data is not a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a certificate")]
pub struct NotACertificate;

impl LeafCertificate {
    /// Parses a certificate.
    pub fn parse(certificate: &[u8]) -> Result<LeafCertificate, NotACertificate> {
        let (parts, rest) = split_content(certificate, SEQUENCE)?;
        if !rest.is_empty() {
            return Err(NotACertificate);
        }
        let (signed, signature) = split_element(parts)?;
        let rewritten = as_end_entity(signed)?;
        Ok(LeafCertificate {
            certificate: encode_element(SEQUENCE, &[&rewritten, signature]).into(),
            signed: signed.to_owned(),
            rewritten,
        })
    }

    /// The rewritten certificate, to pass to webpki. Its signature is only valid for the original bytes, which
    /// `as_signed` returns.
    #[must_use]
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// Whether the certificate is valid for this host name or IP address.
    #[must_use]
    pub fn is_valid_for(&self, host: &str) -> bool {
        let Ok(name) = ServerName::try_from(host) else {
            return false;
        };
        let certificate = EndEntityCert::try_from(&self.certificate);
        certificate.is_ok_and(|it| it.verify_is_valid_for_subject_name(&name).is_ok())
    }

    /// The originally signed bytes if `message` is the rewritten part, otherwise `message`.
    pub(crate) fn as_signed<'a>(&'a self, message: &'a [u8]) -> &'a [u8] {
        if message == self.rewritten {
            &self.signed
        } else {
            message
        }
    }
}

fn as_end_entity(signed: &[u8]) -> Result<Vec<u8>, NotACertificate> {
    let (mut fields, _) = split_content(signed, SEQUENCE)?;
    if fields.first() == Some(&VERSION) {
        (_, fields) = split_element(fields)?;
    }
    let mut rewritten = VERSION_3.to_vec();
    for _ in 0..FIELDS {
        let (field, rest) = split_element(fields)?;
        rewritten.extend(field);
        fields = rest;
    }
    // Drop the optional unique identifiers before the extensions; they are obsolete and unused.
    while !fields.is_empty() {
        if fields[0] == EXTENSIONS {
            rewritten.extend(without_basic_constraints(fields)?);
        }
        (_, fields) = split_element(fields)?;
    }
    Ok(encode_element(SEQUENCE, &[&rewritten]))
}

fn without_basic_constraints(extensions: &[u8]) -> Result<Vec<u8>, NotACertificate> {
    let (list, _) = split_content(extensions, EXTENSIONS)?;
    let (mut list, _) = split_content(list, SEQUENCE)?;
    let mut kept = Vec::new();
    while !list.is_empty() {
        let (extension, rest) = split_element(list)?;
        let (content, _) = split_content(extension, SEQUENCE)?;
        if !content.starts_with(&BASIC_CONSTRAINTS) {
            kept.extend(extension);
        }
        list = rest;
    }
    Ok(encode_element(EXTENSIONS, &[&encode_element(SEQUENCE, &[&kept])]))
}

/// Splits off the first element.
fn split_element(der: &[u8]) -> Result<(&[u8], &[u8]), NotACertificate> {
    let (rest, _) = Any::from_der(der).map_err(|_| NotACertificate)?;
    Ok(der.split_at(der.len() - rest.len()))
}

/// The content of the first element, which must have this `tag`, and the remaining bytes.
fn split_content(der: &[u8], tag: u8) -> Result<(&[u8], &[u8]), NotACertificate> {
    let (rest, element) = Any::from_der(der).map_err(|_| NotACertificate)?;
    if der.first() == Some(&tag) {
        Ok((element.data, rest))
    } else {
        Err(NotACertificate)
    }
}

/// Encodes a DER element whose content is the concatenation of `parts`.
fn encode_element(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let mut der = vec![tag];
    match u8::try_from(content.len()) {
        Ok(length @ ..=127) => der.push(length),
        _ => {
            let length = content.len().to_be_bytes();
            let zeros = length.iter().take_while(|byte| **byte == 0).count();
            let length = &length[zeros..];
            der.push(0x80 | u8::try_from(length.len()).expect("a length has at most 8 bytes"));
            der.extend(length);
        }
    }
    der.extend(content);
    der
}
