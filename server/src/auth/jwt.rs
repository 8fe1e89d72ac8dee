//! Signed tokens (RFC 7519). The public key is enough to verify a token, so no member has to store tokens.
//!
//! A token holds the user name, the auth revision at which it was issued, and its expiry time.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use serde::{Deserialize, Serialize};
use state_machine::Identity;

use super::{InvalidToken, keys};
use crate::sys::clock;

/// How tokens are signed, as configured.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JwtOptions {
    /// The algorithm's name: `RS256` and so on.
    pub method: String,
    /// File with the key that verifies signatures, in PEM.
    pub public_key: Option<PathBuf>,
    /// File with the signing key, in PEM. For HS256, HS384 and HS512, the file may contain any bytes.
    pub private_key: Option<PathBuf>,
    /// How long a token is valid.
    pub lifetime: Duration,
}

/// Signs and verifies tokens.
pub(crate) struct JwtTokens {
    algorithm: Algorithm,
    signing_key: Option<EncodingKey>,
    verifying_key: DecodingKey,
    lifetime: Duration,
    verified: Mutex<VerifiedTokens>,
}

/// The tokens that were verified in one second. Verifying a signature costs several times as much as a call, and the
/// time claims are whole seconds, so the result holds for the rest of that second.
#[derive(Default)]
struct VerifiedTokens {
    /// The second, in Unix time.
    second: u64,
    identities: HashMap<String, Identity>,
}

/// Further tokens are verified for every call. This many take a few megabytes.
const VERIFIED_TOKENS_MAX: usize = 4096;

#[derive(Debug, Serialize)]
struct Claims<'a> {
    username: &'a str,
    revision: u64,
    /// The expiry time, in Unix seconds.
    exp: u64,
}

/// The claims that a received token must have. The token's time claims are checked separately.
#[derive(Debug, Deserialize)]
struct ReceivedClaims {
    username: String,
    /// The auth revision. It is a float because other issuers may write it with a fraction; JSON has only one number
    /// type.
    revision: f64,
}

impl JwtTokens {
    /// Reads the keys. A private key includes its public half, which takes precedence over `pub-key`, as in etcd.
    ///
    /// # Errors
    /// If the algorithm or a key is invalid.
    pub(crate) fn new(options: &JwtOptions) -> Result<JwtTokens, String> {
        let algorithm = algorithm(&options.method)?;
        let private = read(options.private_key.as_ref())?;
        let public = read(options.public_key.as_ref())?;
        let invalid_key = |key: &'static str| {
            let method = options.method.clone();
            move |error: String| format!("{key} holds no key for {method}: {error}")
        };
        if let Some(public) = &public
            && !is_symmetric(algorithm)
        {
            keys::parse_public_key(algorithm, public).map_err(invalid_key("pub-key"))?;
        }
        let (signing_key, verifying_key) = match (private, public) {
            (Some(secret), _) if is_symmetric(algorithm) => {
                // The library accepts every secret but the empty one.
                let empty = |_| invalid_key("priv-key")("the file is empty".to_owned());
                let signing_key = EncodingKey::from_secret(&secret).map_err(empty)?;
                (Some(signing_key), DecodingKey::from_secret(&secret).map_err(empty)?)
            }
            (Some(pem), _) => {
                let pair = keys::parse_private_key(algorithm, &pem).map_err(invalid_key("priv-key"))?;
                (Some(pair.signing_key), pair.verifying_key)
            }
            (None, Some(pem)) if !is_symmetric(algorithm) => {
                let verifying_key = keys::parse_public_key(algorithm, &pem).map_err(invalid_key("pub-key"))?;
                (None, verifying_key)
            }
            (None, _) => {
                return Err(format!(
                    "sign-method {} needs priv-key=FILE{}",
                    options.method,
                    if is_symmetric(algorithm) {
                        ", the shared secret"
                    } else {
                        ", or pub-key=FILE to check tokens only"
                    }
                ));
            }
        };
        Ok(JwtTokens {
            algorithm,
            signing_key,
            verifying_key,
            lifetime: options.lifetime,
            verified: Mutex::default(),
        })
    }

    /// Whether there is a key to sign with.
    pub(crate) fn can_issue(&self) -> bool {
        self.signing_key.is_some()
    }

    /// Issues a token for a user; `None` without a key to sign with.
    pub(crate) fn issue(&self, user: &str, auth_revision: u64) -> Option<Result<String, String>> {
        let key = self.signing_key.as_ref()?;
        let claims = Claims {
            username: user,
            revision: auth_revision,
            exp: (clock::since_unix_epoch() + self.lifetime).as_secs(),
        };
        let token = jsonwebtoken::encode(&Header::new(self.algorithm), &claims, key);
        Some(token.map_err(|error| error.to_string()))
    }

    pub(super) fn identity(&self, token: &str) -> Result<Identity, InvalidToken> {
        let second = clock::since_unix_epoch().as_secs();
        if let Some(identity) = self.verified_in(second).identities.get(token) {
            return Ok(identity.clone());
        }
        let identity = self.verify(token)?;
        let identities = &mut self.verified_in(second).identities;
        if identities.len() < VERIFIED_TOKENS_MAX {
            identities.insert(token.to_owned(), identity.clone());
        }
        Ok(identity)
    }

    /// Returns the auth revision that a token claims, without verifying the token.
    pub(super) fn claimed_revision(&self, token: &str) -> Option<u64> {
        let second = clock::since_unix_epoch().as_secs();
        if let Some(identity) = self.verified_in(second).identities.get(token) {
            return Some(identity.auth_revision);
        }
        let token = jsonwebtoken::dangerous::insecure_decode::<ReceivedClaims>(token).ok()?;
        Some(token.claims.revision as u64)
    }

    fn verified_in(&self, second: u64) -> MutexGuard<'_, VerifiedTokens> {
        // The table is consistent between any two calls, so a poisoned lock is safe to use.
        let mut verified = self.verified.lock().unwrap_or_else(PoisonError::into_inner);
        if std::mem::replace(&mut verified.second, second) != second {
            verified.identities.clear();
        }
        verified
    }

    fn verify(&self, token: &str) -> Result<Identity, InvalidToken> {
        let mut validation = Validation::new(self.algorithm);
        validation.leeway = 0;
        // A token expires at `exp`. The library would accept it until the end of that second.
        validation.reject_tokens_expiring_in_less_than = 1;
        validation.validate_aud = false;
        validation.validate_nbf = true;
        let read = jsonwebtoken::decode::<ReceivedClaims>(token, &self.verifying_key, &validation);
        let claims = read.map_err(|_| InvalidToken)?.claims;
        Ok(Identity {
            user: claims.username,
            // The cast rounds towards zero and saturates at the limits of a `u64`.
            auth_revision: claims.revision as u64,
        })
    }
}

fn algorithm(method: &str) -> Result<Algorithm, String> {
    match method {
        "HS256" => Ok(Algorithm::HS256),
        "HS384" => Ok(Algorithm::HS384),
        "HS512" => Ok(Algorithm::HS512),
        "RS256" => Ok(Algorithm::RS256),
        "RS384" => Ok(Algorithm::RS384),
        "RS512" => Ok(Algorithm::RS512),
        "PS256" => Ok(Algorithm::PS256),
        "PS384" => Ok(Algorithm::PS384),
        "PS512" => Ok(Algorithm::PS512),
        "ES256" => Ok(Algorithm::ES256),
        "ES384" => Ok(Algorithm::ES384),
        "EdDSA" => Ok(Algorithm::EdDSA),
        "ES512" => Err("sign-method ES512 is not supported; use ES256, ES384 or EdDSA".to_owned()),
        "" => Err("sign-method is missing; RS256 is the usual choice".to_owned()),
        other => Err(format!(
            "unknown sign-method {other}; expected HS256, HS384, HS512, RS256, RS384, RS512, PS256, PS384, PS512, ES256, \
             ES384 and EdDSA"
        )),
    }
}

fn is_symmetric(algorithm: Algorithm) -> bool {
    matches!(algorithm, Algorithm::HS256 | Algorithm::HS384 | Algorithm::HS512)
}

fn read(path: Option<&PathBuf>) -> Result<Option<Vec<u8>>, String> {
    let Some(path) = path else {
        return Ok(None);
    };
    let content = std::fs::read(path);
    content
        .map(Some)
        .map_err(|error| format!("cannot read {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const SECRET: &[u8] = b"a secret of the tests";

    fn tokens() -> JwtTokens {
        JwtTokens {
            verified: Mutex::default(),
            algorithm: Algorithm::HS256,
            signing_key: Some(EncodingKey::from_secret(SECRET).expect("a secret")),
            verifying_key: DecodingKey::from_secret(SECRET).expect("a secret"),
            lifetime: Duration::from_secs(60),
        }
    }

    #[test]
    fn empty_secret_is_refused() {
        let options = JwtOptions {
            method: "HS256".to_owned(),
            public_key: None,
            private_key: Some("/dev/null".into()),
            lifetime: Duration::from_secs(60),
        };
        assert!(JwtTokens::new(&options).is_err_and(|error| error.contains("the file is empty")));
    }

    fn signed(algorithm: Algorithm, claims: &Value) -> String {
        let key = EncodingKey::from_secret(SECRET).expect("a secret");
        jsonwebtoken::encode(&Header::new(algorithm), claims, &key).expect("signed")
    }

    /// [AU-11]
    #[test]
    fn issued_token_is_accepted() {
        let token = tokens().issue("u", 7).expect("a key").expect("signed");
        let expected = Identity {
            user: "u".to_owned(),
            auth_revision: 7,
        };
        assert_eq!(tokens().identity(&token), Ok(expected.clone()));
        let in_a_minute = clock::since_unix_epoch().as_secs_f64() + 60.5;
        let third_party_claims = json!({"username": "u", "revision": 7.0, "exp": in_a_minute, "aud": "x"});
        let token = signed(Algorithm::HS256, &third_party_claims);
        assert_eq!(tokens().identity(&token), Ok(expected));
    }

    #[test]
    fn verified_token_is_remembered_only_within_its_second() {
        let tokens = tokens();
        let now = clock::since_unix_epoch().as_secs();
        let claims = json!({"username": "u", "revision": 7, "exp": now - 5});
        let expired = signed(Algorithm::HS256, &claims);
        let identity = Identity {
            user: "u".to_owned(),
            auth_revision: 7,
        };
        tokens.verified_in(now - 5).identities.insert(expired.clone(), identity);
        assert_eq!(tokens.identity(&expired), Err(InvalidToken));
        assert!(tokens.verified.lock().unwrap().identities.is_empty());

        let valid = tokens.issue("u", 7).expect("a key").expect("signed");
        assert!(tokens.identity(&valid).is_ok());
        assert!(tokens.verified.lock().unwrap().identities.contains_key(&valid));
    }

    /// [AU-11], [A8]
    #[test]
    fn token_with_bad_claims_or_algorithm_is_rejected() {
        let now = clock::since_unix_epoch().as_secs();
        let (past, later) = (now - 5, now + 60);
        let good = json!({"username": "u", "revision": 7, "exp": later});
        let other_method = signed(Algorithm::HS384, &good);
        let unsigned = {
            let token = signed(Algorithm::HS256, &good);
            let (payload, _) = token.rsplit_once('.').expect("three parts");
            format!("{payload}.")
        };
        // Build an unsigned token whose header declares that it is unsigned.
        let (_, claims) = unsigned.split_once('.').expect("three parts");
        let alg_none = ["eyJhbGciOiJub25lIn0", "eyJhbGciOiJOT05FIn0", "e30"];
        let alg_none = alg_none.map(|header| format!("{header}.{claims}"));
        let bad = [
            json!({}),
            json!(null),
            json!([1]),
            json!({"username": "u", "revision": 7}),
            json!({"username": "u", "revision": 7, "exp": past}),
            json!({"username": "u", "revision": 7, "exp": now}),
            json!({"username": "u", "revision": 7, "exp": later, "nbf": later}),
            json!({"username": 1, "revision": 7, "exp": later}),
            json!({"username": "u", "revision": "7", "exp": later}),
            json!({"revision": 7, "exp": later}),
            json!({"username": "u", "exp": later}),
        ];
        let bad = bad.iter().map(|claims| signed(Algorithm::HS256, claims));
        for token in bad.chain(alg_none).chain([other_method, unsigned, String::new()]) {
            assert_eq!(tokens().identity(&token), Err(InvalidToken), "{token}");
        }
        let good = signed(Algorithm::HS256, &good);
        tokens().identity(&good).expect("the others differ from it");
    }

    /// [A8]
    #[test]
    fn modified_or_truncated_token_is_rejected() {
        let token = tokens().issue("u", 7).expect("a key").expect("signed");
        let tokens = tokens();
        for at in 0..token.len() {
            for letter in ["A", "_", ".", "=", "\0", "é", ""] {
                let mut changed = token.clone();
                changed.replace_range(at..=at, letter);
                // Skip the last Base64 character, which has unused bits.
                if changed != token && at + 1 < token.len() {
                    let result = tokens.identity(&changed);
                    assert_eq!(result, Err(InvalidToken), "{changed}");
                }
            }
            assert_eq!(tokens.identity(&token[..at]), Err(InvalidToken));
        }
    }
}
