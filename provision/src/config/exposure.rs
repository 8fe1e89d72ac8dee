//! Whom the settings let in. A store has mutual TLS and authentication unless its settings say otherwise, and a default
//! never locks out the clients of an existing store.

use super::server::shared_ca_risk;
use super::server_flags::PEER_ALLOWED_CN;
use super::spanned::Spanned;
use super::{ClientEntry, HttpUrl, RawSpec, Spec, TlsMode};
use crate::command::{CommandError, Hint};

/// The two ways out of settings that leave a store open.
pub(crate) const TO_CLOSE: &str =
    "set tls.mode = \"cluster-ca\" and https URLs, and name your applications in [[clients]]";
pub(crate) const TO_LEAVE_OPEN: &str = "to leave it open, set listen.accept_unauthenticated = true";

/// Chooses `tls.mode` where no file sets it, and gives the URLs its scheme, so that one setting also overrides the
/// listeners of an image.
pub(super) fn add_defaults(raw: &mut RawSpec) {
    let first_client = raw.clients.iter().flatten().next().map(Spanned::span);
    let is_opened = raw.listen.accept_unauthenticated == Some(true) && first_client.is_none();

    // A file that asks for http gets no https in its place. `check` refuses it, and names the choices.
    let asks_for_http = raw.clients.is_none() && urls(raw).any(|url| !url.is_https());
    match raw.tls.mode {
        None if is_opened || asks_for_http => raw.tls.mode = Some(TlsMode::Off),
        None => raw.tls.mode = Some(TlsMode::ClusterCa),
        Some(TlsMode::Off) if is_opened => {}
        Some(_) => return,
    }

    // Applications are on other hosts.
    if let Some(span) = first_client {
        let on_network = HttpUrl::on_loopback(2379).with_wildcard_host();
        raw.listen.client.get_or_insert(Spanned::new(span, vec![on_network]));
    }

    // The operator has chosen the scheme of a plain port that stays beside TLS.
    if !raw.tls.has_plain_urls() {
        let has_tls = raw.tls.mode != Some(TlsMode::Off);
        urls(raw).for_each(|url| *url = url.clone().with_tls(has_tls));
    }
}

fn urls(raw: &mut RawSpec) -> impl Iterator<Item = &mut HttpUrl> {
    let listen = &mut raw.listen;
    let lists = [
        &mut listen.client,
        &mut listen.peer,
        &mut listen.advertise_client,
        &mut listen.advertise_peer,
    ];
    lists.into_iter().flatten().flat_map(Spanned::get_mut)
}

impl Spec {
    pub(crate) fn names_users_by_certificate(&self) -> bool {
        self.tls.client_auth && self.tls.names_users && self.local_client().is_https()
    }

    /// Whether `provision` enables authentication. It never disables it.
    pub(crate) fn requires_users(&self) -> bool {
        self.requires_users_with(&self.clients)
    }

    /// Like [`Spec::requires_users`], for a host whose applications are in a cluster's file.
    pub(crate) fn requires_users_with(&self, clients: &[ClientEntry]) -> bool {
        let is_wanted = !clients.is_empty() || self.tls.require_users != Some(false);
        is_wanted && self.names_users_by_certificate() && !self.keeps_plain_port()
    }

    /// Authentication would lock out the clients that such a port is kept for.
    pub(crate) fn keeps_plain_port(&self) -> bool {
        self.listen.accepts_unauthenticated && self.listen.client.iter().any(|url| !url.is_https())
    }

    /// The listeners for clients that need no certificate.
    pub(crate) fn open_client_listeners(&self) -> Vec<HttpUrl> {
        let mut urls = [self.listen.client.clone(), self.client_http_listeners()].concat();
        urls.retain(|url| !(url.is_https() && self.tls.client_auth));
        urls
    }
}

/// A listener that needs no certificate, although the operator has not accepted that. One on the network comes first.
/// Loopback counts too, because every local account can use it.
pub(crate) fn open_listener(spec: &Spec) -> Option<HttpUrl> {
    if spec.listen.accepts_unauthenticated {
        return None;
    }
    let for_peers = spec.listen.peer.iter().filter(|url| !url.is_https()).cloned();
    let open = spec.open_client_listeners().into_iter().chain(for_peers);
    open.min_by_key(HttpUrl::is_loopback)
}

/// The settings that a command is about to put in force.
pub(crate) struct Wanted<'a> {
    pub(crate) spec: &'a Spec,
    /// Those of the host, or of its cluster's file.
    pub(crate) clients: &'a [ClientEntry],
    /// Whether a file of the operator sets `tls.mode`.
    pub(crate) sets_tls_mode: bool,
}

/// A store that exists already, or is about to be recovered.
pub(crate) struct ExistingStore<'a> {
    pub(crate) applied: &'a Spec,
    /// Whether it is known to have authentication enabled.
    pub(crate) has_users: bool,
}

/// Refuses settings that leave a store open, or lock its present clients out, unless the operator has chosen that.
pub(crate) fn check(wanted: &Wanted<'_>, existing: Option<&ExistingStore<'_>>) -> Result<(), CommandError> {
    let (spec, requires_users) = (wanted.spec, wanted.spec.requires_users_with(wanted.clients));
    refuse_open(spec)?;

    if let Some(risk) = shared_ca_risk(&spec.tls, &spec.flags)
        && requires_users
    {
        return Err(CommandError::refused(risk)
            .hint(Hint::text("give the members their own CA, with tls.peer_ca"))
            .hint(Hint::text(format!(
                "or list the common names of their certificates in server.flags.{PEER_ALLOWED_CN}"
            ))));
    }

    let Some(ExistingStore { applied, has_users }) = existing else {
        return Ok(());
    };
    if !wanted.clients.is_empty() {
        return Ok(());
    }
    if !applied.tls.is_on() && spec.tls.is_on() && !wanted.sets_tls_mode {
        return Err(with_choices(
            "this store has no TLS. The default turns TLS on, which would lock out its present clients".to_owned(),
        ));
    }

    let gains_users = applied.tls.is_on() && !applied.requires_users() && !has_users && requires_users;
    if gains_users && spec.tls.require_users.is_none() {
        let cause = "every certificate of this store's CA has all keys, also that for metrics. The default enables \
                     authentication, which would lock out the clients that have no user";
        return Err(CommandError::refused(cause)
            .hint(Hint::text(
                "to enable it, name your applications in [[clients]], or set tls.require_users = true",
            ))
            .hint(Hint::text("to do without users, set tls.require_users = false")));
    }
    Ok(())
}

/// The part of [`check`] that also holds for a recovery, which changes no setting.
pub(crate) fn refuse_open(spec: &Spec) -> Result<(), CommandError> {
    let Some(url) = open_listener(spec) else {
        return Ok(());
    };
    let who = if url.is_loopback() {
        "every account of the host"
    } else {
        "anybody on the network"
    };
    Err(with_choices(format!(
        "these settings let {who} connect to {url} without a certificate"
    )))
}

fn with_choices(cause: String) -> CommandError {
    CommandError::refused(cause)
        .hint(Hint::text(format!("to close the store, {TO_CLOSE}")))
        .hint(Hint::text(TO_LEAVE_OPEN))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{parse, values_of};

    const OPEN: &str = "listen.accept_unauthenticated = true";
    const WEB: &str = "clients = [{ name = 'web', write = ['/web/'] }]";

    fn spec(text: &str) -> Spec {
        parse(text, None).expect(text)
    }

    /// The cause of the refusal. `applied` are the settings of a store without authentication.
    fn refusal(applied: Option<&str>, text: &str) -> Option<String> {
        let (applied, spec) = (applied.map(spec), spec(text));
        let wanted = Wanted {
            spec: &spec,
            clients: &spec.clients,
            sets_tls_mode: values_of(text).contains_key("tls.mode"),
        };
        let existing = applied.as_ref().map(|applied| ExistingStore {
            applied,
            has_users: false,
        });
        let error = check(&wanted, existing.as_ref()).err()?;
        assert_eq!(error.hints().len(), 2, "a refusal names the two choices");
        Some(error.cause().to_string())
    }

    #[test]
    fn new_store_is_closed_unless_a_setting_says_otherwise() {
        let parts: [&[&str]; 7] = [
            &["", "tls.mode = 'off'", "tls.mode = 'cluster-ca'", "tls.mode = 'files'"],
            &[
                "",
                "listen.client = ['http://0.0.0.0:2379']",
                "listen.client = ['https://0.0.0.0:2379']",
                "listen.client = ['https://0.0.0.0:2379', 'http://127.0.0.1:2378']",
            ],
            &["", "listen.peer = ['http://0.0.0.0:2380']"],
            &["", "tls.plain = ['client', 'peer']", "tls.client_auth = false"],
            &["", "clients = []", WEB],
            &["", "tls.require_users = true", "tls.peer_ca = 'peers.crt'"],
            &["", "server.flags.listen-client-http-urls = 'http://127.0.0.1:9'"],
        ];
        let texts = parts.iter().fold(vec![String::new()], |texts, lines| {
            let with_each_line = |text: &String| Vec::from_iter(lines.iter().map(|line| format!("{text}{line}\n")));
            texts.iter().flat_map(with_each_line).collect()
        });

        let accepted = texts
            .iter()
            .filter(|text| parse(text, None).is_ok() && refusal(None, text).is_none());
        let mut count = 0;
        for text in accepted {
            let spec = spec(text);
            let urls = [
                &spec.listen.client[..],
                &spec.listen.peer,
                &spec.client_http_listeners(),
            ]
            .concat();
            assert!(urls.iter().all(HttpUrl::is_https), "{text}");
            assert!(spec.tls.client_auth && spec.requires_users(), "{text}");
            assert!(
                spec.tls.mode == TlsMode::ClusterCa || spec.tls.peer_ca.is_some(),
                "{text}"
            );
            count += 1;
        }
        assert!(count > 20, "{count}");
    }

    #[test]
    fn one_setting_opens_the_store_also_over_the_listener_of_an_image() {
        for more in ["", "tls.mode = 'off'", "clients = []"] {
            let text = format!("{OPEN}\nlisten.client = ['https://0.0.0.0:2379']\n{more}");
            let spec = spec(&text);
            assert_eq!(spec.listen.client[0].to_string(), "http://0.0.0.0:2379");
            assert!(!spec.tls.is_on() && !spec.requires_users());
            assert_eq!(refusal(None, &text), None);
        }
    }

    #[test]
    fn tls_without_users_takes_a_setting() {
        // The consent to an open store may be left over from the time before TLS.
        assert!(spec(&format!("{OPEN}\ntls.mode = 'cluster-ca'")).requires_users());
        for text in ["tls.require_users = false", "tls.names_users = false"] {
            assert!(spec(text).tls.is_on() && !spec(text).requires_users(), "{text}");
            assert_eq!(refusal(None, text), None);
        }
    }

    #[test]
    fn applications_wait_for_authentication_only_while_a_plain_port_is_kept() {
        let both = "tls.plain = ['client']\nlisten.client = ['https://0.0.0.0:2378', 'http://0.0.0.0:2379']";
        assert!(!spec(&format!("{OPEN}\n{WEB}\n{both}")).requires_users());
        assert!(spec(&format!("{OPEN}\n{WEB}")).requires_users());
    }

    #[test]
    fn existing_store_changes_only_by_choice() {
        let (plain, without_users) = ("tls.mode = 'off'", "tls.require_users = false");
        for (applied, wanted, cause) in [
            (plain, "", Some("has no TLS")),
            (plain, plain, Some("every account of the host")),
            (plain, "listen.client = ['http://0.0.0.0:1']", Some("on the network")),
            (plain, OPEN, None),
            (plain, WEB, None),
            (plain, "tls.mode = 'cluster-ca'", None),
            (without_users, "tls.mode = 'cluster-ca'", Some("also that for metrics")),
            (without_users, without_users, None),
            (without_users, "tls.require_users = true", None),
            (without_users, WEB, None),
            ("", "", None),
        ] {
            match (refusal(Some(applied), wanted), cause) {
                (Some(found), Some(cause)) => assert!(found.contains(cause), "{found}"),
                (found, cause) => assert_eq!(found.as_deref(), cause, "{applied} -> {wanted}"),
            }
        }
    }
}
