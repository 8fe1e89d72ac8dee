//! The `[server]` section, which sets server flags that have no dedicated configuration key.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Deserialize;

use super::load::Validator;
use super::server_flags::{PEER_ALLOWED_CN, is_unreserved_flag};
use super::spanned::Spanned;
use super::tls::{Tls, TlsMode};

/// Longest value of a flag.
const VALUE_BYTES_MAX: usize = 4096;

/// With this flag, the client URLs serve only gRPC.
pub(crate) const CLIENT_HTTP_URLS: &str = "listen-client-http-urls";
pub(crate) const LOG_OUTPUTS: &str = "log-outputs";
/// The values of `log-outputs` that are not files.
const LOG_STREAMS: [&str; 5] = ["", "default", "stderr", "stdout", "systemd/journal"];

/// Flag values by flag name.
pub(crate) type Flags = BTreeMap<String, String>;

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawServer {
    flags: Option<Spanned<Flags>>,
}

/// The files in a value of `log-outputs`.
pub(crate) fn log_files(outputs: &str) -> impl Iterator<Item = &str> {
    outputs
        .split(',')
        .map(str::trim)
        .filter(|output| !LOG_STREAMS.contains(output))
}

pub(super) fn check_server(raw: &RawServer, tls: &Tls, validator: &mut Validator<'_>) -> Flags {
    let Some(given) = &raw.flags else {
        return Flags::new();
    };
    for (name, value) in given.get_ref() {
        let is_name = name
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-');
        let message = if name.is_empty() || name.starts_with('-') || !is_name {
            format!(
                "server.flags has {name:?}; write a flag from holdfast --help without the leading dashes, such as \"max-concurrent-streams\""
            )
        } else if !is_unreserved_flag(name) {
            format!(
                "server.flags has {name}, which another key of this file sets, or which must not apply to every start; see: provision explain"
            )
        } else if name == PEER_ALLOWED_CN && tls.mode == TlsMode::ClusterCa {
            "server.flags has peer-cert-allowed-cn, which tls.mode = \"cluster-ca\" sets".to_owned()
        } else if value.len() > VALUE_BYTES_MAX || value.chars().any(char::is_control) {
            format!("server.flags has a value for {name} that is too long or has control characters")
        } else {
            continue;
        };
        validator.reject(Some(given.span()), message);
    }
    given.get_ref().clone()
}

/// The risk, if the peer port accepts the certificate of any client.
pub(crate) fn shared_ca_risk(tls: &Tls, flags: &Flags) -> Option<String> {
    let has_own_ca = tls.peer_ca.as_ref().is_some_and(|name| name != "ca.crt");
    let checks_name = [PEER_ALLOWED_CN, "peer-cert-allowed-hostname"]
        .iter()
        .any(|flag| flags.contains_key(*flag));
    let risk = "without tls.peer_ca, clients and members share a CA, so the peer port gives any client's certificate full access";
    (tls.mode == TlsMode::Files && !has_own_ca && !checks_name).then(|| risk.to_owned())
}

#[cfg(test)]
mod tests {
    use super::super::{Spec, parse};

    fn spec(flags: &str) -> Result<Spec, String> {
        let text = format!("listen.accept_unauthenticated = true\n[server]\nflags = {{ {flags} }}\n");
        parse(&text, None).map_err(|issues| issues[0].message.clone())
    }

    #[test]
    fn reserved_flags_are_rejected_and_others_kept() {
        let good = spec("\"client-crl-file\" = \"/srv/crl.pem\"").expect("good");
        assert_eq!(good.flags["client-crl-file"], "/srv/crl.pem");
        for bad in [
            "\"data-dir\" = \"/x\"",
            "\"wal-dir\" = \"/x\"",
            "\"force-new-cluster\" = \"true\"",
            "\"--auth-token\" = \"simple\"",
            "\"ETCD_METRICS\" = \"basic\"",
            "\"metrics\" = \"a\\nb\"",
        ] {
            let error = spec(bad).expect_err(bad);
            assert!(error.starts_with("server.flags has "), "{error}");
        }
    }

    #[test]
    fn http_url_of_a_member_follows_the_http_listeners() {
        let (own, other) = ("http://127.0.0.1:2379", "http://10.0.0.2:2379");
        for (listeners, client, expected) in [
            ("", own, None),
            ("unix:///run/holdfast/http", own, None),
            ("http://0.0.0.0:9", own, Some("http://127.0.0.1:9")),
            ("https://10.0.0.1:9", own, Some("https://10.0.0.1:9")),
            ("http://10.0.0.1:8,http://127.0.0.1:9", own, Some("http://127.0.0.1:9")),
            ("http://127.0.0.1:9", other, Some("http://10.0.0.2:9")),
        ] {
            let spec = spec(&format!("listen-client-http-urls = {listeners:?}")).expect("valid");
            let url = spec.client_http_url(&client.parse().expect("a URL"));
            assert_eq!(url.map(|url| url.to_string()).as_deref(), expected, "{listeners}");
        }
    }
}
