//! Certificate revocation lists (RFC 5280, 5.1).

use std::collections::BTreeSet;
use std::path::Path;

use webpki::Error;
use x509_parser::num_bigint::{BigInt, BigUint};

use crate::der::{BIT_STRING, Element, INTEGER, SEQUENCE};
use crate::files::{FileError, read};
use crate::pem::Pem;

/// The tags of `UTCTime` and `GeneralizedTime`.
const TIMES: [u8; 2] = [0x17, 0x18];
/// The tag of a list's extensions.
const EXTENSIONS: u8 = 0xa0;

/// The serial numbers in revocation lists. As in etcd, the issuers, signatures and dates of the lists do not matter.
#[derive(Debug, Default)]
pub struct RevokedSerials(BTreeSet<BigUint>);

impl RevokedSerials {
    /// Reads a file with one list in DER, or several in PEM. The lists may have version 1 or 2.
    ///
    /// # Errors
    /// If any part of the file is damaged, because skipping that part could admit a revoked certificate.
    pub fn from_file(path: &Path) -> Result<RevokedSerials, FileError> {
        let bytes = read(path)?;
        let pem = Pem::parse(&bytes);
        let invalid = |why: &str| FileError::content(path, format!("not a revocation list: {why}"));
        if pem.damaged > 0 {
            return Err(invalid("a PEM block is damaged or truncated"));
        }
        let mut lists: Vec<Vec<u8>> = pem.labelled("X509 CRL").collect();
        if lists.is_empty() {
            lists.push(bytes);
        }
        let mut serials = RevokedSerials::default();
        for list in &lists {
            let added = serials.add(list);
            added.map_err(|_| invalid("expected DER, or PEM with the label X509 CRL"))?;
        }
        Ok(serials)
    }

    fn add(&mut self, list: &[u8]) -> Result<(), Error> {
        let [signed, _, signature] = Element::parse(list)?.items()?[..] else {
            return Err(Error::BadDer);
        };
        signature.content_of(BIT_STRING)?;
        let mut fields = signed.items()?.into_iter().peekable();
        let mut take = |tags: &[u8]| fields.next_if(|field| tags.contains(&field.tag));
        let _version = take(&[INTEGER]);
        let algorithm_issuer_and_date = [take(&[SEQUENCE]), take(&[SEQUENCE]), take(&TIMES)];
        let _next_update = take(&TIMES);
        let entries = take(&[SEQUENCE]);
        let _extensions = take(&[EXTENSIONS]);
        if algorithm_issuer_and_date.iter().any(Option::is_none) || fields.next().is_some() {
            return Err(Error::BadDer);
        }
        for entry in entries.map_or(Ok(Vec::new()), Element::items)? {
            self.0.insert(magnitude(entry.first_item()?.content_of(INTEGER)?));
        }
        Ok(())
    }

    /// Whether a list has `serial`, the content of a DER integer.
    pub(crate) fn contains(&self, serial: &[u8]) -> bool {
        self.0.contains(&magnitude(serial))
    }
}

/// etcd compares serial numbers without their sign.
fn magnitude(integer: &[u8]) -> BigUint {
    BigInt::from_signed_bytes_be(integer).into_parts().1
}
