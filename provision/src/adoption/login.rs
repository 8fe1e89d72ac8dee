//! Finds the certificate with which provision can manage an etcd, or explains why there is none.

use crate::client::{MemberAddress, MemberClient, MemberError, MemberStatus, PeerMember, TlsFiles};
use crate::command::{CommandError, ErrorKind, Failure, Hint};
use crate::config::HttpUrl;
use crate::existing_etcd::SERVER_CA;
use crate::paths;
use crate::pki::LeafCertificate;

/// The errors of an etcd with authentication for a client without a user, with an unknown one, or without the role.
const AUTH_ERRORS: [&str; 4] = [
    "user name is empty",
    "user name not found",
    "user not found",
    "permission denied",
];

/// Who breaks because holdfast, like etcd 3.7, lists the members only for a valid token.
pub(super) const JSON_CLIENT_WARNING: &str = "holdfast lists the members only for clients with a valid token, as etcd 3.5.36 and 3.7 do. JSON clients that ask before they log in stop working: Patroni up to 4.1.0 with a password first needs use_proxies: true, or an upgrade";

/// A connection with the rights for backups and maintenance.
pub(super) struct Login {
    pub(super) client: MemberClient,
    pub(super) tls: Option<TlsFiles>,
    pub(super) status: MemberStatus,
    pub(super) members: Vec<PeerMember>,
}

/// Tries each of `logins`, which is empty without TLS. etcd's certificate must be valid for `url` or an `advertised` one.
pub(super) fn log_in(url: &HttpUrl, advertised: &[HttpUrl], logins: &[TlsFiles]) -> Result<Login, CommandError> {
    let mut attempts = Vec::new();
    let (mut needs_user, mut kind) = (false, ErrorKind::Failed);

    // Without TLS at this URL, all certificates have the same result.
    let count = if url.is_https() { logins.len().max(1) } else { 1 };
    for tls in (0..count).map(|index| logins.get(index)) {
        let address = MemberAddress::at(url.clone(), tls.filter(|_| url.is_https()).cloned());
        let address = address.advertising(advertised.to_vec());
        match attempt(&address, tls) {
            Ok(login) => return Ok(login),
            Err(error) => {
                kind = error.kind();
                let error = error.to_string();
                needs_user |= AUTH_ERRORS.iter().any(|words| error.contains(words));
                attempts.push(format!("  {}: {error}", describe(address.tls.as_ref())));
            }
        }
    }

    let advice = advice(url.is_https(), needs_user);
    let cause = format!(
        "provision cannot log in to this etcd. It has tried:\n{}",
        attempts.join("\n")
    );
    Err(CommandError::new(kind, cause).hint(Hint::text(advice)))
}

fn attempt(address: &MemberAddress, tls: Option<&TlsFiles>) -> Result<Login, MemberError> {
    let mut client = MemberClient::connect(address)?;
    let status = client.status()?;
    client.check_root_access()?;
    Ok(Login {
        members: client.members()?,
        client,
        tls: tls.cloned(),
        status,
    })
}

/// The certificate of a connection, and the user that it names.
pub(super) fn describe(tls: Option<&TlsFiles>) -> String {
    let Some((certificate, _)) = tls.and_then(|files| files.pair.as_ref()) else {
        return "no certificate and no user".to_owned();
    };
    let pem = std::fs::read_to_string(certificate).unwrap_or_default();
    let user = LeafCertificate::read(&pem).map(|leaf| format!(" (user {:?})", leaf.common_name));
    format!("the certificate {}{}", certificate.display(), user.unwrap_or_default())
}

fn advice(has_tls: bool, needs_user: bool) -> String {
    let install = format!(
        "Install it as {0}/client.crt and {0}/client.key, and run this again",
        paths::PKI_DIR
    );
    let no_password =
        "Authentication is enabled, and provision logs in only with a client certificate, never with a password.";
    let by_hand = "Or replace etcd without provision: stop it, and start holdfast with the same flags.";
    match (has_tls, needs_user) {
        (false, false) => "Check that etcd serves clients at that URL, and is not a learner".to_owned(),
        (false, true) => format!(
            "{no_password} Put an https:// URL first in etcd's --listen-client-urls, with --cert-file, --key-file, --trusted-ca-file and --client-cert-auth; its http:// URLs can stay. Then issue a certificate with the common name root. {install}. {by_hand}\nIn both cases, {JSON_CLIENT_WARNING}"
        ),
        (true, true) => format!(
            "{no_password} etcd needs --client-cert-auth, and the certificate's common name must be a user with the role root. Grant that role to one of these users, or issue a certificate for root from a CA in etcd's --trusted-ca-file. {install}. {by_hand}"
        ),
        (true, false) => format!(
            "provision needs a certificate for client authentication (clientAuth) from a CA in etcd's --trusted-ca-file. {install}. etcd's --cert-file must be valid for the address above, or for one that it advertises. If its CA is unknown, put that into {}/{SERVER_CA}, which only provision reads",
            paths::PKI_DIR
        ),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_tests::fixture::{PRODUCTION, block_on};
    use holdfast_tests::member::Product;
    use holdfast_tests::pki;
    use holdfast_tests::tools::EtcdVersion;

    use super::*;

    #[test]
    #[ignore = "needs etcd"]
    fn certificates_are_tried_in_turn_and_named_in_the_error() {
        prerequisites::require!(EtcdVersion::reference());
        let fixture = PRODUCTION.single_member("logins do not depend on the other members");
        let etcd = block_on(fixture.start(Product::reference()));
        let url: HttpUrl = etcd.url().parse().expect("a URL");
        let dir = pki::directory();
        let files = |name: &str| TlsFiles {
            ca_file: dir.join("ca.crt"),
            pair: Some((dir.join(format!("{name}.crt")), dir.join(format!("{name}.key")))),
        };

        let mut login = log_in(&url, &[], &[files("peer"), files("client")]).expect("root's certificate");
        assert_eq!(login.tls, Some(files("client")));
        assert_eq!(login.client.has_authentication(), Some(true));

        let error = log_in(&url, &[], &[files("peer")]).err().expect("no user").to_string();
        for words in [
            "peer.crt (user ",
            "Authentication is enabled",
            "/etc/holdfast/pki/client.crt",
        ] {
            assert!(error.contains(words), "{error}");
        }
    }
}
