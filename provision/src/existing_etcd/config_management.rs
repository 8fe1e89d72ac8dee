//! Detects configuration management tools that would restart an adopted etcd, or restore the previous owner of its
//! data.

use std::path::Path;

use super::etcd::Supervisor;

use crate::host::systemd;

/// A tool that may manage etcd on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConfigManager {
    pub(crate) name: &'static str,
    /// The file or marker that shows that the tool is in use.
    evidence: &'static str,
    /// What the operator should change in the tool's configuration.
    pub(crate) advice: &'static str,
}

/// Tools with an agent, each identified by its configuration file.
const AGENTS: [ConfigManager; 5] = [
    ConfigManager {
        name: "Chef",
        evidence: "/etc/chef/client.rb",
        advice: "delete the resources etcd_service, etcd_installation and etcd_key from its recipes, or the cookbook etcd from the run list",
    },
    ConfigManager {
        name: "Cinc",
        evidence: "/etc/cinc/client.rb",
        advice: "delete the resources etcd_service, etcd_installation and etcd_key from its recipes, or the cookbook etcd from the run list",
    },
    ConfigManager {
        name: "Puppet",
        evidence: "/etc/puppetlabs/puppet/puppet.conf",
        advice: "delete `include etcd` and `class { 'etcd': }` from its manifests for this host",
    },
    ConfigManager {
        name: "Puppet",
        evidence: "/etc/puppet/puppet.conf",
        advice: "delete `include etcd` and `class { 'etcd': }` from its manifests for this host",
    },
    ConfigManager {
        name: "Salt",
        evidence: "/etc/salt/minion",
        advice: "delete the state etcd from its top file for this host",
    },
];

/// Ansible has no agent, but marks the files that it writes.
const ANSIBLE: ConfigManager = ConfigManager {
    name: "Ansible",
    evidence: "Ansible managed",
    advice: "remove this host from the inventory's group etcd, or delete the role for etcd from its playbook",
};

/// The tools that may manage this etcd.
pub(crate) fn detect_config_managers(supervisor: &Supervisor) -> Vec<ConfigManager> {
    let unit = match supervisor {
        Supervisor::Unit(name) => systemd::control().args(["cat", name]).run_unchecked().ok(),
        Supervisor::StaticPod | Supervisor::Hand(_) => None,
    };
    let unit = unit.map_or_else(String::new, |result| result.stdout_text());
    detect(|path| Path::new(path).exists(), &unit)
}

fn detect(exists: impl Fn(&str) -> bool, unit: &str) -> Vec<ConfigManager> {
    let agents = AGENTS.into_iter().filter(|agent| exists(agent.evidence));
    let ansible = Some(ANSIBLE).filter(|ansible| unit.contains(ansible.evidence));
    agents.chain(ansible).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tools_are_detected_by_their_files() {
        let names = |path: &str, unit: &str| {
            let found = detect(|other| other == path, unit);
            found.iter().map(|tool| tool.name).collect::<Vec<_>>()
        };
        assert_eq!(names("/etc/chef/client.rb", ""), ["Chef"]);
        assert_eq!(names("/etc/salt/minion", "# Ansible managed"), ["Salt", "Ansible"]);
        assert!(names("/etc/passwd", "[Unit]").is_empty());
    }
}
