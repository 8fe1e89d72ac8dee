//! Finds the applications that etcd would lock out.
//!
//! With authentication, etcd's JSON gateway rejects a certificate that has a common name. Ours takes that name as the
//! user. A rolling switch would hide the difference until the last member runs etcd.

use std::collections::BTreeMap;

use proto::holdfastpb::ServedUser;
use serde_json::json;

use crate::client::access::{GATEWAY_USER_SUFFIX, MANAGED_ROLE_PREFIX};
use crate::client::{MemberAddress, MemberClient, inspect_cluster, runs_holdfast};
use crate::command::guard::{self, Consent, Loss};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{Spec, TimeSpan};
use crate::output::{Output, StepStatus};

/// An application that has been silent for longer may have moved. A member notes an idle watch four times as often.
const ACTIVE_SECONDS: u64 = 60;

/// Refuses while such an application is active, unless it has a consent, and warns of earlier ones.
pub(super) fn check(spec: &Spec, consents: &[Consent], output: &Output) -> Result<(), CommandError> {
    let warn = |text: &str| output.log(StepStatus::Warning, "gateway", text, json!({}));
    let endpoint = MemberAddress::local(spec);
    let (_, has_authentication) = MemberClient::connect(&endpoint)?.auth_status()?;
    if !has_authentication || !spec.names_users_by_certificate() {
        return Ok(());
    }

    let mut served = Vec::new();
    for member in inspect_cluster(spec, &endpoint)?.members {
        let conditions = match &member.address {
            Some(address) if runs_holdfast(address) == Some(false) => continue,
            Some(address) => Some(MemberClient::connect(address)?.conditions()?),
            None => None,
        };
        match conditions {
            Some(conditions) if conditions.notes_gateway => served.extend(conditions.served),
            _ => warn(&format!(
                "{} does not respond, or runs release 0.6.0, so it is unknown who uses its JSON gateway",
                member.name()
            )),
        }
    }

    let mut losses = Vec::new();
    for (name, (seconds, addresses)) in last_uses(served) {
        let text = format!(
            "{name} at {} used the JSON gateway {} ago with its name in its certificate, which etcd rejects",
            addresses.join(", "),
            TimeSpan::from_secs(seconds.max(1))
        );
        if seconds < ACTIVE_SECONDS {
            losses.push(Loss {
                consent: Consent::Revoke(name),
                text,
            });
        } else {
            warn(&format!(
                "{text}. Check that it has a password and another certificate by now"
            ));
        }
    }
    guard::require_flags(&losses, consents).map_err(|refusal| {
        let user = format!("NAME{GATEWAY_USER_SUFFIX}");
        let role = format!("{MANAGED_ROLE_PREFIX}NAME");
        let issue = shell_command!["provision", "pki", "issue", "--out", "DIR", "--role", "client"];
        refusal
            .hint(Hint::run(
                "otherwise add a user with a password",
                shell_command!["holdfast", "user", "add", &user],
            ))
            .hint(Hint::run(
                "give it the application's role",
                shell_command!["holdfast", "user", "grant-role", user, role],
            ))
            .hint(Hint::run(
                "issue a certificate without a name",
                issue.args(["--common-name", "", "--validity", "1825d"]),
            ))
            .hint(Hint::text(
                "restart the application with both, and run this again a minute later; Patroni must be later than 4.1.0",
            ))
    })
}

/// For each user of the gateway, the seconds since any member has served it there, and its addresses at that member.
fn last_uses(served: Vec<ServedUser>) -> BTreeMap<String, (u64, Vec<String>)> {
    let uses = served
        .into_iter()
        .filter_map(|user| Some((user.name, (user.gateway_silent_seconds?, user.addresses))));
    let mut uses = Vec::from_iter(uses);

    // The map keeps the last entry of a name.
    uses.sort_by_key(|(_, (seconds, _))| std::cmp::Reverse(*seconds));
    uses.into_iter().collect()
}
