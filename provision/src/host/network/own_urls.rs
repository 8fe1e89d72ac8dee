//! The name and the peer URLs that the settings give the member on this host.

use crate::command::{CommandError, Hint};
use crate::config::{AdvertisedUrl, NodeName, Spec};

/// The name and peer URLs of this member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OwnUrls {
    pub(crate) name: String,
    /// The advertised peer URLs, as `URL,...`.
    pub(crate) advertised: String,
}

impl OwnUrls {
    pub(crate) fn from_spec(spec: &Spec) -> Result<OwnUrls, CommandError> {
        let host_name = || {
            let name = nix::unistd::gethostname().ok()?;
            name.into_string().ok()
        };
        let unknown = || CommandError::usage("this host has no name").hint(Hint::text("set node.name"));
        let name = match &spec.name {
            NodeName::Fixed(name) => name.to_string(),
            NodeName::HostName => host_name().ok_or_else(unknown)?,
        };
        let mut urls = Vec::new();
        for url in &spec.listen.advertise_peer {
            urls.push(match url {
                AdvertisedUrl::Fixed(url) => url.to_string(),
                AdvertisedUrl::HostName { port, secure } => {
                    let host = host_name().ok_or_else(unknown)?;
                    let scheme = if *secure { "https" } else { "http" };
                    format!("{scheme}://{host}:{port}")
                }
            });
        }
        Ok(OwnUrls {
            name,
            advertised: urls.join(","),
        })
    }

    /// The initial cluster list that contains only this member.
    pub(crate) fn initial_cluster(&self) -> String {
        let members: Vec<String> = self
            .advertised
            .split(',')
            .map(|url| format!("{}={url}", self.name))
            .collect();
        members.join(",")
    }
}
