//! The hosts that have left the address at which their cluster knows them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use provision_base::text::list_words;

use crate::config::Host;
use crate::diagnosis::{Finding, Member, Observation, Remedy, Situation, State, Step};
use crate::host::records::deployed;

impl Observation {
    /// The address that the host `name` has left, if it has moved. `addresses` are those of the cluster's file.
    ///
    /// An edit of the file is no move, and neither is a missing address alone, which may return.
    pub(crate) fn former_address(&self, name: &str, addresses: &BTreeMap<String, Host>) -> Option<IpAddr> {
        let former = self.obstacles.missing_peer_address?;
        let is_former = |address: &Host| *address == Host::Ip(former);

        // A single member updates its own address.
        if addresses.len() == 1 || is_former(addresses.get(name)?) || !self.condition.has_usable_data() {
            return None;
        }

        // If a host outside the file responds there, this one may be its clone.
        let error = self.probe.as_ref().and_then(|probe| probe.peer_error.as_ref());
        let is_vacant = error.is_some_and(|error| error.reason.is_connect_failure());
        (is_vacant || addresses.values().any(is_former)).then_some(former)
    }
}

impl Situation {
    pub(crate) fn has_moved(&self, member: &Member) -> bool {
        self.former_address(member).is_some()
    }

    fn former_address(&self, member: &Member) -> Option<IpAddr> {
        let observation = member.observation.as_ref()?;
        observation.former_address(&member.name, &self.deployed.addresses)
    }

    /// Without the flag, a recovery keeps the settings of the hosts, which have the former addresses.
    fn recover_at_new_addresses(&self) -> Step {
        let file = self.cluster_file().unwrap_or(deployed::PLACEHOLDER);
        Step::RecoverAtNewAddresses(file.to_owned())
    }

    pub(super) fn moved_hosts(&self) -> Option<Finding> {
        let moved = self.select(|member| self.has_moved(member));
        let describe = |member: &&Member| {
            let (former, present) = (self.former_address(member)?, self.deployed.addresses.get(&member.name)?);
            Some(format!("from {former} to {present}"))
        };
        let (cause, detail) = match &moved[..] {
            [] => return None,
            [only] => (format!("{} has a new address", only.name), describe(only)?),
            several => (
                format!("{} have new addresses", list_words(several)),
                Vec::from_iter(several.iter().filter_map(describe)).join(", "),
            ),
        };

        // A recovery replaces no member that serves.
        let serving = self.select(|member| self.has_moved(member) && member.is_serving());
        let mut remedy = Remedy::new(self.recover_at_new_addresses());
        if !serving.is_empty() {
            remedy = remedy.after(format!("stop holdfast.service on {}", list_words(&serving)));
        }
        let (state, effect) = if serving.len() == moved.len() {
            (State::Network, "the other members cannot connect there".to_owned())
        } else {
            (State::ServerFailed, self.effect_of_absence())
        };
        Some(Finding::about(&moved, state, &cause, &effect, remedy).detail(detail))
    }

    /// Adds the alternative for a host whose new address, if it has one, is not known here.
    pub(super) fn or_new_address(&self, remedy: Remedy) -> Remedy {
        let condition = "if a host has a new address for good, write that into the cluster's file, and run";
        remedy.or(condition, self.recover_at_new_addresses())
    }
}
