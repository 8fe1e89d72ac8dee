//! Connects unit tests to the members of the cluster fixture.

use std::path::Path;
use std::time::Duration;

use holdfast_tests::member::Member;
use holdfast_tests::pki;

use super::MemberAddress;
use super::health::{Health, health};
use crate::clock;
use crate::config::{self, Spec};

/// The configuration file of a member's host.
pub(crate) fn settings_of(member: &Member) -> String {
    let tls = pki::PROVISION_SETTINGS;
    format!("{tls}[listen]\nclient = [\"{}\"]\n", member.url())
}

pub(crate) fn spec_of(member: &Member) -> Spec {
    let mut spec = config::parse(&settings_of(member), None).expect("a valid configuration");
    spec.tls.dir = path(pki::directory());
    spec
}

/// Waits until the member of the host with this configuration reports that it is healthy.
pub(crate) fn wait_until_healthy(member: &mut Member, spec: &Spec) {
    let address = MemberAddress::local(spec);
    let healthy = clock::wait_for(Duration::from_secs(60), || {
        assert_eq!(member.exited(), None);
        health(&address).ok().filter(Health::is_healthy)
    });
    assert!(healthy.is_some(), "{address}: {:?}", health(&address));
}

/// Converts a test's directory to the path type that the configuration uses.
pub(crate) fn path(path: &Path) -> config::AbsolutePath {
    config::AbsolutePath::try_from(path.display().to_string()).expect("path")
}

/// The variables in the rendered environment file. A test server started with them has the same environment as on a
/// real host.
pub(crate) fn rendered_env(spec: &Spec) -> Vec<(String, String)> {
    let desired = crate::desired::desired(spec, "").expect("rendered");
    let file = desired
        .files
        .iter()
        .find(|file| file.path == crate::paths::ENVIRONMENT_FILE)
        .expect("an environment");
    let variable = |line: &str| {
        let (key, value) = line.split_once('=')?;
        Some((key.to_owned(), value.trim_matches('"').to_owned()))
    };
    file.content
        .lines()
        .filter(|line| line.starts_with("ETCD_"))
        .filter_map(variable)
        .collect()
}
