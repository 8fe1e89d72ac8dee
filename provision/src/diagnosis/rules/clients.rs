//! The applications that the members serve or refuse. Silence is no finding: a member cannot tell a blocked application
//! from one that rests.

use std::collections::BTreeSet;

use super::experience::Experience;
use crate::config::LeafRole;
use crate::diagnosis::traffic::{RefusedClient, ServedUser};
use crate::diagnosis::{Finding, Member, Situation, State};
use crate::pki::common_name;

/// A member notes the service of an idle watch more often than this.
const SERVED_SECONDS: u64 = 30;
/// A scan must not fill the screen.
const REFUSAL_LINES_MAX: usize = 20;

impl Situation {
    /// One finding for each client that keeps being refused, and is an application or has the address of one.
    pub(super) fn refused_applications(&self) -> Vec<Finding> {
        let (applications, mut causes) = (self.applications(), BTreeSet::new());
        let mut findings = Vec::new();
        for (member, refused) in self.refused_clients().filter(|(_, refused)| refused.is_ongoing) {
            let names = self.affected(refused, &applications);
            if names.is_empty() {
                continue;
            }

            let name = names.join(" or ");
            let (cause, effect, action) = if !refused.is_handshake {
                (
                    format!("the application {name} keeps being denied"),
                    "those requests fail",
                    format!("correct the prefix that {name} uses, or give it the permission for those keys"),
                )
            } else if refused.name.is_empty() {
                (
                    format!("TLS handshakes from the host of {name} keep failing"),
                    "a client there cannot connect",
                    "give that client its present files and the right server name, and restart it".to_owned(),
                )
            } else {
                (
                    format!("the TLS handshakes of the application {name} fail"),
                    "it cannot connect",
                    format!("give {name} its present files and the right server name, and restart it"),
                )
            };
            if !causes.insert(cause.clone()) {
                continue;
            }
            let finding = Finding::about(
                &[member],
                State::ClientRefused,
                &cause,
                effect,
                self.check_again_after(action),
            );
            findings.push(finding.detail(refused.describe()));
        }
        findings
    }

    /// When each application was last served, and the recent refusals of all clients.
    pub(super) fn lines_of_clients(&self) -> Vec<Experience<'_>> {
        let line = |text, is_good| Experience {
            topic: "clients",
            member: None,
            text,
            is_good,
        };
        let applications = self.applications();
        let served = applications.iter().filter_map(|name| self.last_service(name));

        // A client without a certificate is usually a scanner.
        let is_shown = |refused: &&RefusedClient| !refused.name.is_empty() || refused.is_ongoing;
        let mut refusals = Vec::from_iter(self.refused_clients().map(|(_, refused)| refused).filter(is_shown));
        refusals.sort_by_key(|refused| (!applications.contains(&refused.name), refused.age_seconds));
        let refusals = refusals.into_iter().take(REFUSAL_LINES_MAX).map(|refused| {
            let what = match (refused.is_handshake, refused.name.as_str()) {
                (false, name) => format!("{name} was denied"),
                (true, "") => "a TLS handshake has failed".to_owned(),
                (true, name) => format!("a certificate for {name} was rejected"),
            };
            line(format!("{what} {}", refused.describe()), !refused.is_ongoing)
        });
        served.map(|user| line(user.describe(), true)).chain(refusals).collect()
    }

    /// The users that should be served: those of `[[clients]]` and those made by hand, but no revoked one.
    pub(super) fn applications(&self) -> BTreeSet<String> {
        let mut known = self
            .evidence()
            .filter_map(|(_, observation, evidence)| Some((observation, evidence.access.as_ref().ok()?)));
        let Some((observation, access)) = known.next() else {
            return BTreeSet::new();
        };

        let (wanted, _) = self.wanted_users(observation, access);
        let mut names = BTreeSet::from_iter(wanted.iter().map(|user| access.revoked.user_of(&user.name)));
        names.extend(access.state.users.keys().cloned());
        if !access.state.is_enabled {
            names.extend(self.served_users().map(|user| user.name.clone()));
        }

        let of_hosts = [LeafRole::Client, LeafRole::Metrics].map(|role| common_name(role, &[]));
        names.retain(|name| !of_hosts.contains(name) && !access.state.revoked.contains(name));
        names
    }

    /// The applications that the client `refused` can be.
    fn affected<'a>(&self, refused: &RefusedClient, applications: &'a BTreeSet<String>) -> Vec<&'a str> {
        let has_address = |name: &str| {
            let mut records = self.served_users().filter(|user| user.name == name);
            records.any(|user| refused.address.is_some_and(|address| user.addresses.contains(&address)))
        };
        let is_served = |name: &str| {
            self.last_service(name)
                .is_some_and(|user| user.silent_seconds < SERVED_SECONDS)
        };

        let is_affected = |name: &&str| match (refused.is_handshake, refused.name.as_str()) {
            (false, user) => user == *name,
            // Go's clients show no certificate of an unknown CA, and none to a server that they do not trust.
            (true, "") => refused.is_about_certificates && has_address(name) && !is_served(name),
            // Anybody can claim a name.
            (true, claimed) => claimed == *name && (has_address(name) || !is_served(name)),
        };
        applications.iter().map(String::as_str).filter(is_affected).collect()
    }

    /// As the member that has served it last reports it.
    fn last_service(&self, name: &str) -> Option<&ServedUser> {
        let records = self.served_users().filter(|user| user.name == name);
        records.min_by_key(|user| user.silent_seconds)
    }

    fn served_users(&self) -> impl Iterator<Item = &ServedUser> {
        self.responses().flat_map(|(_, response)| &response.conditions.served)
    }

    fn refused_clients(&self) -> impl Iterator<Item = (&Member, &RefusedClient)> {
        self.responses()
            .flat_map(|(member, response)| response.conditions.refused.iter().map(move |refused| (member, refused)))
    }
}
