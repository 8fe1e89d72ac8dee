//! `[[clients]]`: the applications of a single host, or of a cluster's file.

use std::collections::BTreeSet;
use std::ops::Range;

use schemars::JsonSchema;
use serde::Deserialize;

use super::load::Validator;
use super::space::is_budget_prefix;
use super::spanned::Spanned;
use super::{ByteSize, Cluster, HttpUrl, RawSpec, Spec, TimeSpan, Tls, VALIDITY_MAX};

pub(crate) const NEEDS_TLS: &str = "[[clients]] needs TLS for clients, with tls.client_auth and tls.names_users, and without tls.require_users = false";
/// The common names of the hosts' own certificates.
const RESERVED_NAMES: [&str; 4] = ["holdfast", "holdfast-peer", "root", "metrics"];
/// The timer on a client's host runs every hour.
const VALIDITY_MIN: TimeSpan = TimeSpan::from_hours(24);
/// The limit of a common name.
const NAME_BYTES_MAX: usize = 64;
const KUBERNETES_PREFIX: &str = "/registry/";
/// The flag and the value that kubeadm gives etcd. With the default of ten minutes, the API server's watch of a quiet resource
/// is compacted before its next notification, and must list the resource again after a reconnect.
const KUBERNETES_FLAG: (&str, &str) = ("watch-progress-notify-interval", "5s");

/// One application.
#[derive(Clone, Debug, PartialEq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ClientEntry {
    /// The application's user, and the common name of its certificate.
    pub(crate) name: String,
    /// The prefixes that it may read and watch. The empty prefix stands for all keys.
    #[serde(default)]
    pub(crate) read: Vec<String>,
    /// The prefixes that it may read, watch and write.
    #[serde(default)]
    pub(crate) write: Vec<String>,
    /// Whether it is an API server of Kubernetes, which gets all permissions and a progress notification every 5 s.
    #[serde(default)]
    pub(crate) kubernetes: bool,
    /// How long its certificate is valid; at least a day. By default `tls.validity` if that is set, and otherwise as long as the CA.
    validity: Option<TimeSpan>,
    /// A size limit for each prefix that it may write.
    budget: Option<ByteSize>,
}

impl ClientEntry {
    fn problem(&self) -> Option<String> {
        let name = &self.name;
        let has_prefixes = !self.read.is_empty() || !self.write.is_empty();
        let why = if !is_application_name(name) {
            format!(
                "a name begins with a letter or digit, and has up to {NAME_BYTES_MAX} letters, digits and any of - . _ @"
            )
        } else if RESERVED_NAMES.contains(&name.as_str()) {
            "the hosts' own certificates have this name".to_owned()
        } else if self.kubernetes && has_prefixes {
            "kubernetes = true gives access to all keys; remove read and write".to_owned()
        } else if !self.kubernetes && !has_prefixes {
            "it needs read, write or kubernetes = true".to_owned()
        } else if self.budget.is_some() && self.budgets().next().is_none() {
            "a budget needs a prefix in write".to_owned()
        } else if self.budgets().any(|(prefix, _)| prefix.is_empty()) {
            "a budget cannot cover all keys; storage.quota does".to_owned()
        } else if self
            .validity
            .is_some_and(|it| !(VALIDITY_MIN..=VALIDITY_MAX).contains(&it))
        {
            format!("validity must be {VALIDITY_MIN} to {VALIDITY_MAX}")
        } else {
            return None;
        };
        Some(format!("client {name:?}: {why}"))
    }

    /// A warning for each prefix that looks like a pattern. It is valid, because a key may contain an asterisk.
    pub(crate) fn warnings(&self) -> impl Iterator<Item = String> {
        self.read.iter().chain(&self.write).filter_map(|prefix| {
            let (start, _) = prefix.split_once('*')?;
            Some(format!(
                "client {:?}: the * in {prefix:?} is no wildcard, and matches only itself; the prefix {start:?} covers \
                 all keys that begin with it",
                self.name
            ))
        })
    }

    pub(crate) fn budgets(&self) -> impl Iterator<Item = (&str, ByteSize)> {
        self.write
            .iter()
            .map(String::as_str)
            .chain(self.kubernetes.then_some(KUBERNETES_PREFIX))
            .filter_map(|prefix| Some((prefix, self.budget?)))
    }

    pub(crate) fn validity(&self, tls: &Tls) -> TimeSpan {
        self.validity.unwrap_or(tls.application_validity.max(VALIDITY_MIN))
    }
}

/// The server flag and its value that `clients` need, unless the operator has set that flag.
pub(crate) fn implied_flag(
    clients: &[Spanned<ClientEntry>],
    is_set: impl Fn(&str) -> bool,
) -> Option<(&'static str, &'static str)> {
    let (name, _) = KUBERNETES_FLAG;
    let has_kubernetes = clients.iter().any(|client| client.get_ref().kubernetes);
    let is_overridden = is_set(name) || is_set(&format!("experimental-{name}"));
    (has_kubernetes && !is_overridden).then_some(KUBERNETES_FLAG)
}

/// Such a name is safe as a common name, a user and a directory.
pub(crate) fn is_application_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.len() <= NAME_BYTES_MAX
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-._@".contains(&byte))
}

/// Passes each budget to `add_budget`, which returns whether it is the first for its prefix.
pub(crate) fn check_entries(
    clients: &[Spanned<ClientEntry>],
    mut add_budget: impl FnMut(&str, ByteSize) -> bool,
) -> Vec<(Range<usize>, String)> {
    let (mut names, mut issues) = (BTreeSet::new(), Vec::new());
    for table in clients {
        let client = table.get_ref();
        let mut problems = Vec::from_iter(client.problem());
        if !names.insert(&client.name) {
            problems.push(format!("the client {} is listed twice", client.name));
        }
        for (prefix, size) in client.budgets().filter(|(prefix, _)| !prefix.is_empty()) {
            if !is_budget_prefix(prefix) {
                problems.push(format!(
                    "the prefix {prefix:?} has a budget, so it cannot have commas or spaces"
                ));
            } else if !add_budget(prefix, size) {
                problems.push(format!("the prefix {prefix:?} already has a budget"));
            }
        }
        issues.extend(problems.into_iter().map(|message| (table.span(), message)));
    }
    issues
}

pub(super) fn check_clients(raw: &RawSpec, spec: &mut Spec, validator: &mut Validator<'_>) {
    let clients = raw.clients.as_deref().unwrap_or_default();
    let Some(span) = clients.first().map(Spanned::span) else {
        return;
    };
    if spec.cluster != Cluster::Single {
        let message =
            "[[clients]] needs cluster.mode = \"single\"; a cluster has them in its file, for provision deploy";
        validator.reject(Some(span), message.to_owned());
    } else if spec.tls.require_users == Some(false) {
        let message = "[[clients]] needs authentication; remove tls.require_users = false";
        validator.reject(Some(span), message.to_owned());
    } else if !spec.can_have_clients() {
        validator.reject(
            Some(span),
            format!("{NEEDS_TLS}; remove these keys and tls.mode to get that"),
        );
    }
    if spec.listen.client.iter().all(HttpUrl::is_loopback) {
        spec.notes
            .push("listen.client is on loopback, so applications on other hosts cannot connect".to_owned());
    }

    let budgets = &mut spec.space.budgets;
    for (span, message) in check_entries(clients, |prefix, size| {
        budgets.insert(prefix.to_owned(), size).is_none()
    }) {
        validator.reject(Some(span), message);
    }
    if let Some((name, value)) = implied_flag(clients, |name| spec.flags.contains_key(name)) {
        spec.flags.insert(name.to_owned(), value.to_owned());
    }
    spec.clients = clients.iter().map(|table| table.get_ref().clone()).collect();
}

impl Spec {
    pub(crate) fn can_have_clients(&self) -> bool {
        self.names_users_by_certificate() && self.tls.require_users != Some(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Layer, LeafRole, flatten_layers, parse};

    const WEB: &str = "\n[[clients]]\nname = 'web'\nwrite = ['/web/']\nbudget = '1MiB'\n";

    #[test]
    fn application_turns_on_mutual_tls_also_over_the_listener_of_an_image() {
        for image in ["", "listen.client = ['http://0.0.0.0:2379']"] {
            let text = format!("{image}{WEB}");
            let spec = parse(&text, None).expect("valid");
            assert_eq!(spec.listen.client[0].to_string(), "https://0.0.0.0:2379");
            assert_eq!(spec.space.budgets_flag(), "/web/=1048576");
            assert!(spec.names_users_by_certificate());

            let applied = flatten_layers(&[Layer {
                name: String::new(),
                text,
            }]);
            assert_eq!(parse(&applied, None), Ok(spec));
        }
    }

    #[test]
    fn application_lasts_as_long_as_the_ca_unless_a_validity_is_set() {
        let days = |top: &str, own: &str| {
            let spec = parse(&format!("{top}{WEB}{own}"), None).expect("valid");
            [spec.clients[0].validity(&spec.tls), spec.tls.validity].map(|span| span.as_duration().as_secs() / 86_400)
        };
        assert_eq!(days("", ""), [3650, 90]);
        assert_eq!(days("tls.validity = '90d'", ""), [90, 90]);
        assert_eq!(days("tls.validity = '2h'", ""), [1, 0]);
        assert_eq!(days("tls.validity = '30d'", "validity = '7d'"), [7, 30]);
    }

    #[test]
    fn name_may_be_one_that_another_ca_has_chosen() {
        for name in ["patroni_usr", "app@corp.example", "10.0.0.1", "kube-apiserver"] {
            assert!(is_application_name(name), "{name}");
        }
        for name in ["", "..", ".git", "-f", "a/b", "web+2", "a b", "*.a", &"a".repeat(65)] {
            assert!(!is_application_name(name), "{name}");
        }
    }

    #[test]
    fn application_is_refused_without_certificates_or_with_a_name_of_the_host() {
        for other in ["tls.mode = 'off'", "tls.client_auth = false", "cluster.mode = 'unset'"] {
            let issues = parse(&format!("{other}{WEB}"), None).expect_err(other);
            assert!(issues[0].message.starts_with("[[clients]] needs"), "{issues:?}");
        }
        assert_eq!(
            LeafRole::ALL.map(|role| crate::pki::common_name(role, &[])),
            RESERVED_NAMES
        );
    }
}
