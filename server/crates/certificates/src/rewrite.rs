//! Rewrites certificates to a form that webpki accepts.
//!
//! webpki rejects much that Go accepts: version 1, which `openssl x509 -req` creates by default; leaves with `CA:TRUE`,
//! which `openssl req -x509` creates; critical policies; and several kinds of name constraints. So webpki gets a version
//! 3 certificate with only the extensions that it treats as Go does, and `properties.rs` checks the others.

use aws_lc_rs::digest::{SHA256, digest};
use rustls::pki_types::CertificateDer;

use crate::der::{INTEGER, OCTET_STRING, OID, SEQUENCE, encode};
use crate::fields::{EXTENSIONS, Fields, VERSION, oid};

/// Version 3, encoded as 2.
const VERSION_3: [u8; 5] = [VERSION, 3, INTEGER, 1, 2];

#[derive(Debug)]
pub(crate) struct Rewritten {
    /// The certificate for webpki. Its signature is only valid for the original bytes.
    pub(crate) certificate: CertificateDer<'static>,
    /// The part that the issuer signed.
    signed: Vec<u8>,
    /// The rewritten version of `signed`.
    rewritten: Vec<u8>,
}

impl Rewritten {
    /// Rewrites a certificate that signs no others, so that its basic constraints do not matter.
    pub(crate) fn leaf(fields: &Fields<'_>) -> Rewritten {
        Rewritten::keeping(fields, &[oid::SUBJECT_ALT_NAME, oid::EXTENDED_KEY_USAGE])
    }

    /// Rewrites the certificate of a CA.
    pub(crate) fn issuer(fields: &Fields<'_>) -> Rewritten {
        Rewritten::keeping(fields, &[oid::BASIC_CONSTRAINTS, oid::EXTENDED_KEY_USAGE])
    }

    fn keeping(fields: &Fields<'_>, kept: &[&[u8]]) -> Rewritten {
        let extensions = kept.iter().filter_map(|id| {
            let value = encode(OCTET_STRING, &[fields.extensions.get(*id)?.value]);
            Some(encode(SEQUENCE, &[&encode(OID, &[*id]), &value]))
        });
        let extensions: Vec<u8> = extensions.flatten().collect();
        // A hash of the original replaces the serial number, which webpki does not use. Otherwise a forged copy of a CA
        // certificate without its constraints would have the same rewritten form as the real one, and could pass for it.
        let hash = digest(&SHA256, fields.signed);
        let rewritten = encode(
            SEQUENCE,
            &[
                &VERSION_3,
                &encode(INTEGER, &[&[1], hash.as_ref()]),
                &fields.issuance.concat(),
                &fields.subject.concat(),
                &encode(EXTENSIONS, &[&encode(SEQUENCE, &[&extensions])]),
            ],
        );
        Rewritten {
            certificate: encode(SEQUENCE, &[&rewritten, &fields.signature.concat()]).into(),
            signed: fields.signed.to_owned(),
            rewritten,
        }
    }

    /// The originally signed bytes, if `message` is their rewritten version.
    pub(crate) fn original_of(&self, message: &[u8]) -> Option<&[u8]> {
        (message == self.rewritten).then_some(self.signed.as_slice())
    }
}
