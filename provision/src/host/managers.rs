//! Detects configuration management tools that would restart an adopted etcd, or chown its data back.

use std::path::Path;

use super::{Child, Keeper};

/// A tool that may manage etcd on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Manager {
    pub(crate) name: &'static str,
    /// The file or marker that indicates its presence.
    evidence: &'static str,
    /// What to change in its configuration.
    pub(crate) advice: &'static str,
}

/// Tools with an agent, each identified by its configuration file.
const AGENTS: [Manager; 5] = [
    Manager {
        name: "Chef",
        evidence: "/etc/chef/client.rb",
        advice: "delete the resources etcd_service, etcd_installation and etcd_key from its recipes, or the cookbook etcd from the run list",
    },
    Manager {
        name: "Cinc",
        evidence: "/etc/cinc/client.rb",
        advice: "delete the resources etcd_service, etcd_installation and etcd_key from its recipes, or the cookbook etcd from the run list",
    },
    Manager {
        name: "Puppet",
        evidence: "/etc/puppetlabs/puppet/puppet.conf",
        advice: "delete `include etcd` and `class { 'etcd': }` from its manifests for this host",
    },
    Manager {
        name: "Puppet",
        evidence: "/etc/puppet/puppet.conf",
        advice: "delete `include etcd` and `class { 'etcd': }` from its manifests for this host",
    },
    Manager {
        name: "Salt",
        evidence: "/etc/salt/minion",
        advice: "delete the state etcd from its top file for this host",
    },
];

/// Ansible has no agent, but marks the files that it writes.
const ANSIBLE: Manager = Manager {
    name: "Ansible",
    evidence: "Ansible managed",
    advice: "remove this host from the inventory's group etcd, or delete the role for etcd from its playbook",
};

/// The tools that may manage this etcd.
pub(crate) fn managers(keeper: &Keeper) -> Vec<Manager> {
    let unit = match keeper {
        Keeper::Unit(name) => Child::new("systemctl").args(["cat", name]).end().ok(),
        Keeper::StaticPod | Keeper::Hand(_) => None,
    };
    let unit = unit.map_or_else(String::new, |ended| ended.output);
    found(|path| Path::new(path).exists(), &unit)
}

fn found(exists: impl Fn(&str) -> bool, unit: &str) -> Vec<Manager> {
    let agents = AGENTS.into_iter().filter(|agent| exists(agent.evidence));
    let ansible = Some(ANSIBLE).filter(|ansible| unit.contains(ansible.evidence));
    agents.chain(ansible).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tool_is_known_by_its_files() {
        let names = |path: &str, unit: &str| {
            let found = found(|other| other == path, unit);
            found.iter().map(|tool| tool.name).collect::<Vec<_>>()
        };
        assert_eq!(names("/etc/chef/client.rb", ""), ["Chef"]);
        assert_eq!(
            names("/etc/salt/minion", "# Ansible managed"),
            ["Salt", "Ansible"]
        );
        assert!(names("/etc/passwd", "[Unit]").is_empty());
    }
}
