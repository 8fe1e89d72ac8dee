//! Refuses a new listener on an address that the host lacks, because the server would wait for it instead of serving.

use super::store;
use crate::config::CheckId;
use crate::host::Entry;
use crate::host::network::addresses::missing_address;
use crate::invocation::prepare::PreparedTarget;
use crate::paths;
use crate::setup::plan::{Conflict, ConflictKind};

pub(super) fn conflict(prepared: &PreparedTarget) -> Option<Conflict> {
    let (spec, facts) = (&prepared.configuration.spec, &prepared.facts);
    let is_skipped = spec
        .skipped_checks
        .iter()
        .any(|skipped| skipped.id == CheckId::NetPorts);

    // A new host has no service to lose, and its checks report the address.
    if is_skipped || !facts.is_live() || !store::exists(prepared) {
        return None;
    }

    // An address that is in use already may be absent for a while, as a floating one is.
    let Entry::File { content, .. } = facts.entries.get(paths::ENVIRONMENT_FILE)? else {
        return None;
    };
    let environment = String::from_utf8_lossy(content);
    let in_use: String = environment
        .lines()
        .filter(|line| line.starts_with("ETCD_LISTEN_"))
        .collect();

    let listen = &spec.listen;
    let lists = [
        ("listen.client", &listen.client),
        ("listen.peer", &listen.peer),
        ("listen.metrics", &listen.metrics),
    ];
    lists.into_iter().find_map(|(key, urls)| {
        let mut new = urls
            .iter()
            .filter(|url| !in_use.contains(&format!("//{}:", url.host())));
        Some(Conflict {
            path: paths::CONFIG_FILE.to_owned(),
            kind: ConflictKind::MissingAddress {
                key,
                address: new.find_map(missing_address)?,
            },
        })
    })
}
