//! Keys of signed tokens, in every PEM format that openssl writes.

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaKeyPair,
};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey};
use rustls::pki_types::PrivateKeyDer;

/// DER-encoded object identifiers for the elliptic curve key type and for the two supported curves.
const EC_KEY: &[u8] = &[0x06, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01];
const P256: &[u8] = &[0x06, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07];
const P384: &[u8] = &[0x06, 5, 0x2b, 0x81, 0x04, 0x00, 0x22];
/// DER tags.
const SEQUENCE: u8 = 0x30;
const OCTETS: u8 = 0x04;

/// A private key and its public half.
pub(super) struct JwtKeyPair {
    pub(super) signing_key: EncodingKey,
    pub(super) verifying_key: DecodingKey,
}

/// Reads a private key.
pub(super) fn parse_private_key(algorithm: Algorithm, pem: &[u8]) -> Result<JwtKeyPair, String> {
    let key = certificates::parse_private_key(pem).ok_or("no unencrypted private key in PEM")?;
    match algorithm {
        Algorithm::ES256 | Algorithm::ES384 => ecdsa_pair(algorithm, &key),
        Algorithm::EdDSA => ed25519_pair(&key),
        _ => rsa_pair(&key),
    }
}

/// Reads a public key.
pub(super) fn parse_public_key(algorithm: Algorithm, pem: &[u8]) -> Result<DecodingKey, String> {
    let key = match algorithm {
        Algorithm::ES256 | Algorithm::ES384 => DecodingKey::from_ec_pem(pem),
        Algorithm::EdDSA => DecodingKey::from_ed_pem(pem),
        _ => DecodingKey::from_rsa_pem(pem),
    };
    key.map_err(|error| error.to_string())
}

fn rsa_pair(key: &PrivateKeyDer<'_>) -> Result<JwtKeyPair, String> {
    let (label, pair) = match key {
        PrivateKeyDer::Pkcs1(key) => ("RSA PRIVATE KEY", RsaKeyPair::from_der(key.secret_pkcs1_der())),
        PrivateKeyDer::Pkcs8(key) => ("PRIVATE KEY", RsaKeyPair::from_pkcs8(key.secret_pkcs8_der())),
        _ => return Err("not an RSA key".to_owned()),
    };
    let pair = pair.map_err(|error| error.to_string())?;
    // The token library reads PKCS #8 only from PEM, and needs the label that matches the encoding.
    let body = STANDARD.encode(key.secret_der());
    let pem = format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n");
    Ok(JwtKeyPair {
        signing_key: EncodingKey::from_rsa_pem(pem.as_bytes()).map_err(|error| error.to_string())?,
        verifying_key: DecodingKey::from_rsa_der(pair.public_key().as_ref()),
    })
}

fn ecdsa_pair(algorithm: Algorithm, key: &PrivateKeyDer<'_>) -> Result<JwtKeyPair, String> {
    let (curve, signing) = match algorithm {
        Algorithm::ES384 => (P384, &ECDSA_P384_SHA384_FIXED_SIGNING),
        _ => (P256, &ECDSA_P256_SHA256_FIXED_SIGNING),
    };
    let pkcs8 = match key {
        PrivateKeyDer::Pkcs8(key) => key.secret_pkcs8_der().to_vec(),
        PrivateKeyDer::Sec1(key) => sec1_to_pkcs8(curve, key.secret_sec1_der()),
        _ => return Err("not an elliptic curve key".to_owned()),
    };
    let pair = EcdsaKeyPair::from_pkcs8(signing, &pkcs8).map_err(|error| error.to_string())?;
    Ok(JwtKeyPair {
        signing_key: EncodingKey::from_ec_der(&pkcs8),
        verifying_key: DecodingKey::from_ec_der(pair.public_key().as_ref()),
    })
}

fn ed25519_pair(key: &PrivateKeyDer<'_>) -> Result<JwtKeyPair, String> {
    let PrivateKeyDer::Pkcs8(key) = key else {
        return Err("not an Ed25519 key".to_owned());
    };
    let pkcs8 = key.secret_pkcs8_der();
    let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(pkcs8).map_err(|error| error.to_string())?;
    Ok(JwtKeyPair {
        signing_key: EncodingKey::from_ed_der(pkcs8),
        verifying_key: DecodingKey::from_ed_der(pair.public_key().as_ref()),
    })
}

/// Wraps an `EC PRIVATE KEY` (RFC 5915) in the format of RFC 5958:
///
/// ```text
/// SEQUENCE { INTEGER 0, SEQUENCE { EC_KEY, curve }, OCTET STRING key }
/// ```
fn sec1_to_pkcs8(curve: &[u8], key: &[u8]) -> Vec<u8> {
    let kind = der(SEQUENCE, &[EC_KEY, curve].concat());
    let version = [0x02, 1, 0];
    der(SEQUENCE, &[&version, &kind[..], &der(OCTETS, key)].concat())
}

fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = content.len().to_be_bytes();
    let first = length.iter().position(|byte| *byte != 0);
    let length = &length[first.unwrap_or(length.len() - 1)..];
    let mut all = vec![tag];
    if content.len() >= 0x80 {
        all.push(0x80 | u8::try_from(length.len()).expect("eight at most"));
    }
    all.extend_from_slice(length);
    all.extend_from_slice(content);
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_key_is_read_under_the_label_of_another_encoding() {
        for (algorithm, kind, label) in [
            (Algorithm::ES256, &rcgen::PKCS_ECDSA_P256_SHA256, "EC PRIVATE KEY"),
            (Algorithm::EdDSA, &rcgen::PKCS_ED25519, "ED25519 PRIVATE KEY"),
            (Algorithm::RS256, &rcgen::PKCS_RSA_SHA256, "RSA PRIVATE KEY"),
        ] {
            let pkcs8 = rcgen::KeyPair::generate_for(kind).expect("a key").serialize_pem();
            let pair = parse_private_key(algorithm, pkcs8.replace("PRIVATE KEY", label).as_bytes()).expect(label);
            let signature = jsonwebtoken::crypto::sign(b"token", &pair.signing_key, algorithm).expect(label);
            let is_valid = jsonwebtoken::crypto::verify(&signature, b"token", &pair.verifying_key, algorithm);
            assert!(is_valid.expect(label));
        }
    }
}
