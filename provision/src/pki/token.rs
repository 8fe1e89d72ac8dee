//! Tokens with which a host gets certificates: `NT1.<sha256 of the CA>.<id>.<secret>`. The signing host stores only a
//! hash of the secret. The token of a seed has no fingerprint; see [`super::seed`].

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use aws_lc_rs::hmac;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::authority::random_bytes;
use super::{CertDir, PkiError, cert_dir};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::is_certificate_name;
use crate::host::clock::boot_time::BootTime;
use crate::host::clock::doubt::{ClockReading, TIME_ZONE_ERROR};
use crate::host::records::state_file;

const TOKEN_PREFIX: &str = "NT1";
/// The maximum number of valid tokens. A larger number is probably a mistake.
const TOKENS_MAX: usize = 64;
/// After this many wrong proofs a token becomes invalid, to prevent guessing.
const FAILURES_MAX: u32 = 10;

/// Why a host cannot redeem a token.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum TokenRejection {
    #[error("the token is unknown or expired, or its proof is wrong")]
    Unknown,
    #[error("the token does not allow the name {name}; it allows {allowed}")]
    NameNotAllowed { name: String, allowed: String },
    #[error("the token was already used by another host")]
    BoundToOtherHost,
    #[error("the token was already used by as many hosts as it allows")]
    UsedUp,
}

/// A token as given to a host.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Token {
    /// The SHA-256 of the CA certificate.
    pub(crate) pin: String,
    pub(crate) id: String,
    pub(super) secret: String,
}

/// A token without the fingerprint of a CA.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TokenSecret {
    pub(super) id: String,
    pub(super) secret: String,
}

/// The stored part of a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredToken {
    pub(crate) id: String,
    /// A hash of the secret.
    key: String,
    /// Names and addresses that the certificates may contain.
    pub(crate) allowed: Vec<String>,
    /// How many hosts may join.
    pub(crate) hosts_max: u32,
    /// Hosts that have joined.
    pub(crate) hosts: BTreeSet<String>,
    /// A digest of the public keys of each of them. Earlier releases did not record it.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    keys: BTreeSet<String>,
    /// The expiry time, in Unix seconds.
    pub(crate) ends: u64,
    /// The same time by the uptime, if this host has created the token. A clock that is set back does not move it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ends_by_uptime: Option<BootTime>,
    failures: u32,
    /// Present if the token comes from a seed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    seed: Option<SeedUse>,
}

/// How far the host of a seed has come with its token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum SeedUse {
    Unused,
    /// The token was redeemed for the public keys with this digest, and works for no others.
    BoundTo(String),
}

/// The result of a redeemed token.
#[derive(Debug)]
pub(super) struct Redeemed {
    /// Names and addresses that the certificates may contain.
    pub(super) allowed: Vec<String>,
    /// Proves to the host that the signing host has the token's record.
    pub(super) signer_proof: String,
}

/// The stored tokens.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct TokenStore {
    pub(crate) tokens: Vec<StoredToken>,
}

/// The permissions of a new token.
#[derive(Clone, Debug)]
pub(crate) struct TokenPolicy {
    pub(crate) allowed: Vec<String>,
    pub(crate) hosts_max: u32,
    pub(crate) expires_at: u64,
}

impl fmt::Display for Token {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Token { pin, id, secret } = self;
        write!(formatter, "{TOKEN_PREFIX}.{pin}.{id}.{secret}")
    }
}

/// Omits the secret, which must not appear in logs or error messages.
impl fmt::Debug for Token {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Token({})", self.id)
    }
}

impl fmt::Debug for TokenSecret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "TokenSecret({})", self.id)
    }
}

impl FromStr for Token {
    type Err = String;

    fn from_str(text: &str) -> Result<Token, String> {
        let refuse = || {
            "this is not a token; it looks like NT1.<64 hex digits>.<id>.<secret>, as provision token create prints it"
                .to_owned()
        };
        let parts: Vec<&str> = text.split('.').collect();
        let [prefix, pin, id, secret] = parts.as_slice() else {
            return Err(refuse());
        };
        let is_hex =
            |text: &str, length| text.len() == length && text.bytes().all(|byte| b"0123456789abcdef".contains(&byte));
        if *prefix != TOKEN_PREFIX || !is_hex(pin, 64) || !is_hex(id, 12) || !is_hex(secret, 64) {
            return Err(refuse());
        }
        Ok(Token {
            pin: (*pin).to_owned(),
            id: (*id).to_owned(),
            secret: (*secret).to_owned(),
        })
    }
}

impl Token {
    pub(super) fn without_pin(&self) -> TokenSecret {
        TokenSecret {
            id: self.id.clone(),
            secret: self.secret.clone(),
        }
    }
}

impl TokenSecret {
    /// # Errors
    /// When the system provides no random numbers.
    pub(crate) fn generate() -> Result<TokenSecret, PkiError> {
        Ok(TokenSecret {
            id: hex::encode(random_bytes::<6>()?),
            secret: hex::encode(random_bytes::<32>()?),
        })
    }

    /// The signing host's record of this token as the token of one host's seed.
    pub(crate) fn seed_record(&self, allowed: Vec<String>, expires_at: u64) -> StoredToken {
        let policy = TokenPolicy {
            allowed,
            hosts_max: 1,
            expires_at,
        };
        self.record(policy, Some(SeedUse::Unused))
    }

    fn record(&self, policy: TokenPolicy, seed: Option<SeedUse>) -> StoredToken {
        StoredToken {
            id: self.id.clone(),
            key: key(&self.secret),
            allowed: policy.allowed,
            hosts_max: policy.hosts_max,
            hosts: BTreeSet::new(),
            keys: BTreeSet::new(),
            ends: policy.expires_at,
            ends_by_uptime: None,
            failures: 0,
            seed,
        }
    }

    /// Whether `proof` shows that the other side of the connection `binding` has this token's record.
    pub(super) fn verify_signer(&self, binding: &[u8], proof: &str) -> bool {
        let key = signer_proof_key(&key(&self.secret));
        hex::decode(proof).is_ok_and(|proof| hmac::verify(&key, binding, &proof).is_ok())
    }

    /// Proves that the sender of `message` on the connection `binding` has the token.
    pub(super) fn proof(&self, binding: &[u8], message: &str) -> String {
        let tag = hmac::sign(&proof_key(&key(&self.secret)), &proof_input(binding, message));
        hex::encode(tag.as_ref())
    }
}

impl StoredToken {
    /// Whether `proof` was made with this token for `message` on the connection `binding`.
    fn verify_proof(&self, binding: &[u8], message: &str, proof: &str) -> bool {
        let Ok(proof) = hex::decode(proof) else {
            return false;
        };
        hmac::verify(&proof_key(&self.key), &proof_input(binding, message), &proof).is_ok()
    }

    pub(crate) fn is_valid(&self, now: u64) -> bool {
        now < self.ends && self.failures < FAILURES_MAX
    }

    /// Whether the token has expired even if the clock is wrong.
    fn has_surely_expired(&self, clock: ClockReading, is_synchronised: bool) -> bool {
        if is_synchronised && clock.jump().is_none() {
            return self.ends <= clock.now;
        }

        // The clock of another machine has set a seed's expiry, and this one may have been ahead since its first boot.
        let is_dated_elsewhere = self.seed == Some(SeedUse::Unused);
        !is_dated_elsewhere && self.ends.saturating_add(TIME_ZONE_ERROR) <= clock.earliest()
    }
}

impl TokenStore {
    /// Reads, changes and writes the tokens under a lock.
    ///
    /// # Errors
    /// When the file cannot be read, locked or written.
    pub(crate) fn update<T>(dir: &CertDir, change: impl FnOnce(&mut TokenStore) -> T) -> Result<T, PkiError> {
        dir.create(true)?;
        let _lock = cert_dir::lock_file(&dir.authority_path("lock"))?;
        let mut tokens = TokenStore::read(dir)?;
        let changed = change(&mut tokens);
        let bytes = serde_json::to_vec_pretty(&tokens).expect("tokens can be serialized");
        dir.write_secret("tokens.json", &bytes)?;
        Ok(changed)
    }

    /// Reads the stored tokens, without those that have expired by the uptime.
    pub(crate) fn read(dir: &CertDir) -> Result<TokenStore, PkiError> {
        let mut store = TokenStore::read_all(dir)?;
        let has_ended = |token: &StoredToken| token.ends_by_uptime.as_ref().is_some_and(BootTime::has_passed);
        store.tokens.retain(|token| !has_ended(token));
        Ok(store)
    }

    fn read_all(dir: &CertDir) -> Result<TokenStore, PkiError> {
        Ok(state_file::read(&dir.authority_path("tokens.json"))?.unwrap_or_default())
    }

    /// Deletes the expired tokens, so that a clock that is set back cannot revive them.
    ///
    /// # Errors
    /// When the file cannot be read, locked or written.
    pub(crate) fn delete_expired(
        dir: &CertDir,
        clock: ClockReading,
        is_synchronised: impl FnOnce() -> bool,
    ) -> Result<(), PkiError> {
        // Most hosts have no expired token, and many have no directory for tokens.
        if TokenStore::read_all(dir)?
            .tokens
            .iter()
            .all(|token| clock.now < token.ends)
        {
            return Ok(());
        }

        let is_synchronised = is_synchronised();
        TokenStore::update(dir, |store| {
            store
                .tokens
                .retain(|token| !token.has_surely_expired(clock, is_synchronised));
        })
    }

    /// Creates a token. It removes expired ones only to make room, because a wrong clock may have ended them.
    ///
    /// # Errors
    /// When there are too many tokens, or an allowed name is invalid.
    pub(crate) fn create(&mut self, pin: String, policy: TokenPolicy, now: u64) -> Result<Token, PkiError> {
        if self.tokens.len() >= TOKENS_MAX {
            self.tokens.retain(|token| token.is_valid(now));
        }
        if self.tokens.len() >= TOKENS_MAX {
            return Err(PkiError::Refused(
                CommandError::failed(format!("there are already {TOKENS_MAX} valid tokens"))
                    .hint(Hint::run("see", shell_command!["provision", "token", "list"]))
                    .hint(Hint::run(
                        "to revoke one",
                        shell_command!["provision", "token", "revoke", "ID"],
                    )),
            ));
        }
        if let Some(bad) = policy.allowed.iter().find(|name| !is_allow_pattern(name)) {
            return Err(PkiError::Refused(
                CommandError::failed(format!("{bad:?} is not a valid value for --allow")).hint(Hint::text(
                    "use a host name, \"*.example.org\", an IP address, a network such as 10.0.0.0/24, or * for \
                     everything",
                )),
            ));
        }
        let token = TokenSecret::generate()?;
        self.tokens.push(StoredToken {
            ends_by_uptime: BootTime::in_seconds(policy.expires_at.saturating_sub(now)),
            ..token.record(policy, None)
        });
        let TokenSecret { id, secret } = token;
        Ok(Token { pin, id, secret })
    }

    /// The position of the seed's token with which this host joined, if it is still stored.
    pub(super) fn seed_token_of(&self, host: &str, allowed: &[String]) -> Option<usize> {
        self.tokens
            .iter()
            .position(|token| token.seed.is_some() && token.hosts.contains(host) && token.allowed == allowed)
    }

    /// Whether any token is still valid.
    pub(crate) fn any_valid(&self, now: u64) -> bool {
        self.tokens.iter().any(|token| token.is_valid(now))
    }

    /// Checks the proof, and counts `host` as one of the hosts that used the token. The same host may use the token
    /// again, for the same keys.
    ///
    /// # Errors
    /// When the claim is rejected. The error is sent to the requesting host, so it has no details that would help an
    /// attacker.
    pub(super) fn redeem(
        &mut self,
        claim: &TokenClaim<'_>,
        names: &[String],
        now: u64,
    ) -> Result<Redeemed, TokenRejection> {
        let token = self.tokens.iter_mut().find(|token| token.id == claim.id);
        let token = token
            .filter(|token| token.is_valid(now))
            .ok_or(TokenRejection::Unknown)?;
        if !token.verify_proof(claim.binding, claim.message, claim.proof) {
            token.failures += 1;
            return Err(TokenRejection::Unknown);
        }
        if let Some(name) = names.iter().find(|name| !allows(&token.allowed, name)) {
            return Err(TokenRejection::NameNotAllowed {
                name: name.clone(),
                allowed: token.allowed.join(", "),
            });
        }
        match &mut token.seed {
            Some(SeedUse::BoundTo(keys)) if keys != claim.keys => {
                return Err(TokenRejection::BoundToOtherHost);
            }
            Some(state) => {
                *state = SeedUse::BoundTo(claim.keys.to_owned());
                // The keys identify the host, whose name may change while it boots.
                token.hosts.clear();
            }
            None => {}
        }
        let hosts_max = usize::try_from(token.hosts_max).unwrap_or(usize::MAX);
        if !token.keys.contains(claim.keys) && token.keys.len().max(token.hosts.len()) >= hosts_max {
            return Err(TokenRejection::UsedUp);
        }
        token.keys.insert(claim.keys.to_owned());
        token.hosts.insert(claim.host.to_owned());
        Ok(Redeemed {
            allowed: token.allowed.clone(),
            signer_proof: hex::encode(hmac::sign(&signer_proof_key(&token.key), claim.binding).as_ref()),
        })
    }
}

/// A host's claim to have a token.
pub(super) struct TokenClaim<'a> {
    pub(super) id: &'a str,
    pub(super) host: &'a str,
    /// A digest of the public keys in the request.
    pub(super) keys: &'a str,
    pub(super) binding: &'a [u8],
    pub(super) message: &'a str,
    pub(super) proof: &'a str,
}

fn key(secret: &str) -> String {
    hex::encode(Sha256::digest(format!("holdfast token {secret}")))
}

fn proof_key(key: &str) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes())
}

/// The label keeps a server from passing off the host's own proof as its proof.
fn signer_proof_key(key: &str) -> hmac::Key {
    proof_key(&format!("holdfast signer {key}"))
}

fn proof_input(binding: &[u8], message: &str) -> Vec<u8> {
    [binding, message.as_bytes()].concat()
}

fn is_allow_pattern(text: &str) -> bool {
    text == "*" || is_certificate_name(text) || network(text).is_some()
}

/// Whether a certificate may contain `name`. Loopback names are always allowed.
pub(super) fn allows(allowed: &[String], name: &str) -> bool {
    if ["localhost", "127.0.0.1", "::1"].contains(&name) {
        return true;
    }
    let ip: Option<IpAddr> = name.parse().ok();
    allowed.iter().any(|pattern| {
        if pattern == "*" || pattern.eq_ignore_ascii_case(name) {
            return true;
        }
        match (ip, pattern.strip_prefix("*.")) {
            (Some(ip), _) => network(pattern).is_some_and(|(network, length)| contains(network, length, ip)),
            (None, Some(domain)) => name
                .split_once('.')
                .is_some_and(|(first, rest)| first != "*" && rest.eq_ignore_ascii_case(domain)),
            (None, None) => false,
        }
    })
}

fn network(text: &str) -> Option<(IpAddr, u32)> {
    let (ip, length) = text.split_once('/')?;
    let ip: IpAddr = ip.parse().ok()?;
    let length: u32 = length.parse().ok()?;
    let bits = if ip.is_ipv4() { 32 } else { 128 };
    (length <= bits).then_some((ip, length))
}

fn contains(network: IpAddr, length: u32, ip: IpAddr) -> bool {
    let bits = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => (u128::from(u32::from(ip)), 32),
        IpAddr::V6(ip) => (u128::from(ip), 128),
    };
    let ((left, width), (right, other)) = (bits(network), bits(ip));
    // For prefix length 0, the shift overflows: there are no bits to compare, so every address matches.
    width == other && (left ^ right).checked_shr(width - length).unwrap_or(0) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIN: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

    fn created(allowed: &[&str], hosts_max: u32) -> (TokenStore, Token) {
        let mut tokens = TokenStore::default();
        let policy = TokenPolicy {
            allowed: allowed.iter().map(|name| (*name).to_owned()).collect(),
            hosts_max,
            expires_at: 100,
        };
        let token = tokens.create(PIN.to_owned(), policy, 0).expect("created");
        (tokens, token)
    }

    fn claim<'a>(token: &'a Token, host: &'a str, proof: &'a str) -> TokenClaim<'a> {
        TokenClaim {
            id: &token.id,
            host,
            keys: host,
            binding: b"binding",
            message: "message",
            proof,
        }
    }

    fn redeem(tokens: &mut TokenStore, token: &Token, host: &str, name: &str, now: u64) -> Result<(), TokenRejection> {
        let proof = token.without_pin().proof(b"binding", "message");
        let claim = claim(token, host, &proof);
        tokens.redeem(&claim, &[name.to_owned()], now).map(|_| ())
    }

    #[test]
    fn token_round_trips_and_secret_is_not_stored() {
        let (tokens, token) = created(&["n2"], 1);
        let text = token.to_string();
        assert_eq!(text.parse(), Ok(token.clone()));
        let stored = serde_json::to_string(&tokens).expect("json");
        assert!(!stored.contains(&token.secret), "{stored}");
        assert!(!format!("{token:?}").contains(&token.secret));
        for bad in [
            "",
            "NT1",
            &text[1..],
            &text[..text.len() - 1],
            &text.replace("NT1", "NT2"),
            &text.to_uppercase(),
        ] {
            assert!(bad.parse::<Token>().is_err(), "{bad}");
        }
    }

    #[test]
    fn token_survives_a_creation_while_the_clock_is_ahead() {
        let (mut tokens, token) = created(&["*"], 1);
        let policy = TokenPolicy {
            allowed: vec!["*".to_owned()],
            hosts_max: 1,
            expires_at: 2000,
        };
        tokens.create(PIN.to_owned(), policy, 1000).expect("created");
        assert_eq!(
            redeem(&mut tokens, &token, "n2", "x", 1000),
            Err(TokenRejection::Unknown)
        );
        assert_eq!(redeem(&mut tokens, &token, "n2", "x", 99), Ok(()));
    }

    #[test]
    fn token_ends_after_its_lifetime_whatever_the_clock_shows() {
        let temporary = tempfile::tempdir().expect("temporary directory");
        let dir = CertDir::new(&temporary.path().join("pki"), crate::pki::FileOwner::current_user());
        dir.create(false).expect("directory");
        let create = |store: &mut TokenStore, expires_at| {
            let policy = TokenPolicy {
                allowed: vec!["*".to_owned()],
                hosts_max: 1,
                expires_at,
            };
            store.create(PIN.to_owned(), policy, 99).expect("created")
        };
        let (short, long) =
            TokenStore::update(&dir, |store| (create(store, 100), create(store, 9999))).expect("written");

        let redeem_at_99 = |token| redeem(&mut TokenStore::read(&dir).expect("read"), token, "n2", "x", 99);
        let rejection = crate::clock::wait_for(std::time::Duration::from_secs(60), || redeem_at_99(&short).err());
        assert_eq!(
            (rejection, redeem_at_99(&long)),
            (Some(TokenRejection::Unknown), Ok(()))
        );
    }

    #[test]
    fn expired_token_stays_expired_when_the_clock_is_set_back() {
        let works_again = |seed: Option<SeedUse>, clock: ClockReading, is_synchronised: bool| {
            let temporary = tempfile::tempdir().expect("temporary directory");
            let dir = CertDir::new(&temporary.path().join("pki"), crate::pki::FileOwner::current_user());
            let (mut tokens, token) = created(&["*"], 1);
            tokens.tokens[0].seed = seed;
            dir.create(false).expect("directory");
            TokenStore::update(&dir, |store| *store = tokens).expect("written");

            TokenStore::delete_expired(&dir, clock, || is_synchronised).expect("written");
            redeem(&mut TokenStore::read(&dir).expect("read"), &token, "n2", "x", 99).is_ok()
        };
        let late = 100 + TIME_ZONE_ERROR;
        assert!(!works_again(None, 100.into(), true));
        assert!(!works_again(Some(SeedUse::Unused), 100.into(), true));
        assert!(!works_again(None, late.into(), false));
        assert!(works_again(None, 99.into(), true));

        // These clocks may be ahead, so the token may not have expired.
        assert!(works_again(None, (late - 1).into(), false));
        assert!(works_again(Some(SeedUse::Unused), late.into(), false));
        assert!(works_again(
            None,
            ClockReading {
                now: late,
                expected: 50
            },
            true
        ));
    }

    #[test]
    fn token_enforces_host_limit_and_allows_rejoin() {
        let (mut tokens, token) = created(&["*"], 2);
        for host in ["n2", "n3", "n2"] {
            assert_eq!(redeem(&mut tokens, &token, host, "x", 99), Ok(()));
        }
        let error = redeem(&mut tokens, &token, "n4", "x", 99).expect_err("a third");
        assert!(error.to_string().contains("as many hosts"), "{error}");
        let error = redeem(&mut tokens, &token, "n2", "x", 100).expect_err("too late");
        assert!(error.to_string().contains("expired"), "{error}");
        assert!(tokens.any_valid(99) && !tokens.any_valid(100));
    }

    #[test]
    fn join_proof_is_rejected_for_another_token_or_connection_or_message() {
        let (mut tokens, token) = created(&["*"], 1);
        let (_, other) = created(&["*"], 1);
        let right = token.without_pin().proof(b"binding", "message");
        let wrong = [
            other.without_pin().proof(b"binding", "message"),
            token.without_pin().proof(b"another", "message"),
            token.without_pin().proof(b"binding", "another"),
            right[..62].to_owned(),
            "zz".repeat(32),
            "é".repeat(16),
            String::new(),
        ];
        for proof in &wrong {
            let claim = claim(&token, "n2", proof);
            assert!(tokens.redeem(&claim, &[], 0).is_err(), "{proof}");
        }
        assert_eq!(redeem(&mut tokens, &token, "n2", "x", 0), Ok(()));
        // Repeated guessing invalidates the token.
        for proof in &wrong[..3] {
            let claim = claim(&token, "n2", proof);
            assert!(tokens.redeem(&claim, &[], 0).is_err());
        }
        assert!(redeem(&mut tokens, &token, "n2", "x", 0).is_err());
    }

    #[test]
    fn signer_proof_is_valid_only_for_its_token_and_connection() {
        let (mut tokens, token) = created(&["*"], 1);
        let secret = token.without_pin();
        let proof = secret.proof(b"binding", "message");
        let redeemed = tokens.redeem(&claim(&token, "n2", &proof), &[], 0);
        let signer_proof = redeemed.expect("valid").signer_proof;
        assert!(secret.verify_signer(b"binding", &signer_proof));
        assert!(!secret.verify_signer(b"another", &signer_proof));
        let other = TokenSecret::generate().expect("random numbers");
        assert!(!other.verify_signer(b"binding", &signer_proof));
        for wrong in [&proof, &secret.proof(b"binding", ""), ""] {
            assert!(!secret.verify_signer(b"binding", wrong), "{wrong}");
        }
    }

    #[test]
    fn only_allowed_names_are_signed() {
        let allowed = ["n2", "*.example.org", "10.0.0.0/24", "fd00::/64", "192.0.2.7"]
            .map(str::to_owned)
            .to_vec();
        for good in [
            "N2",
            "a.example.org",
            "10.0.0.255",
            "fd00::1",
            "192.0.2.7",
            "localhost",
            "::1",
        ] {
            assert!(allows(&allowed, good), "{good}");
        }
        for bad in [
            "n3",
            "example.org",
            "a.b.example.org",
            "*.example.org.x",
            "10.0.1.0",
            "fd00:0:0:1::1",
            "192.0.2.8",
        ] {
            assert!(!allows(&allowed, bad), "{bad}");
        }
        assert!(allows(&["0.0.0.0/0".to_owned()], "203.0.113.1"));
        assert!(!allows(&["0.0.0.0/0".to_owned()], "::2"));
        let mut tokens = TokenStore::default();
        let policy = TokenPolicy {
            allowed: vec!["10.0.0.0/33".to_owned()],
            hosts_max: 1,
            expires_at: 1,
        };
        assert!(tokens.create(PIN.to_owned(), policy, 0).is_err());
    }
}
