//! The certificates and settings that the operator's machine keeps, for itself and for the applications.

use super::save_ca;
use crate::applications::files::ApplicationFiles;
use crate::command::CommandError;
use crate::config::{ClientEntry, LeafRole};
use crate::deploy::context::Context;
use crate::deploy::observe::Host;
use crate::deploy::plan::applications::wanted_clients;
use crate::deploy::requests::Sign;
use crate::output::StepStatus;
use crate::pki::commands::issue::Signed;
use crate::pki::{CertificateSpec, PkiInventory, RevokedUsers, common_name};

/// The certificates that [`Credentials::update`] has issued.
#[derive(Clone, Default)]
pub(crate) struct Issued {
    pub(crate) for_operator: bool,
    pub(crate) for_applications: usize,
    /// The applications whose copies of their files no longer match the cluster.
    pub(crate) outdated: Vec<String>,
}

pub(crate) struct Credentials<'a> {
    context: &'a Context<'a>,
    /// The host with the CA.
    signer: &'a Host,
    revoked: RevokedUsers,
}

impl<'a> Credentials<'a> {
    /// `None` if the run wants none, and without a CA that all members trust, as at the start of a rotation.
    pub(crate) fn new(context: &'a Context<'a>, hosts: &[Host], signer: Option<&'a Host>) -> Option<Credentials<'a>> {
        if !context.options.keeps_credentials {
            return None;
        }

        let file = &context.file;
        let credentials = Credentials {
            context,
            signer: signer?,
            revoked: wanted_clients(&file.clients, file, hosts, signer).access.revoked,
        };
        let is_trusted = hosts
            .iter()
            .filter(|host| host.state.member.is_some())
            .all(|host| host.state.pki.trusted.iter().any(|ca| ca == credentials.ca()));
        (is_trusted && !credentials.ca().is_empty()).then_some(credentials)
    }

    fn pki(&self) -> &PkiInventory {
        &self.signer.state.pki
    }

    /// Whether the CA that stays is the new one of a rotation.
    pub(crate) fn uses_next_ca(&self) -> bool {
        self.pki().authority.as_deref() != Some(self.ca())
    }

    /// The fingerprint of the CA that stays.
    fn ca(&self) -> &str {
        let pki = self.pki();
        pki.rotation
            .as_ref()
            .map(|rotation| &rotation.new)
            .or(pki.authority.as_ref())
            .map_or("", String::as_str)
    }

    fn is_operator_due(&self) -> bool {
        !self
            .context
            .secrets
            .has_current_client(self.ca(), self.context.file.tls.renew_at)
    }

    /// Whose certificates [`Credentials::update`] would replace. Those that this machine has never had are no
    /// difference between the cluster and its file.
    pub(crate) fn due(&self) -> Vec<&str> {
        let has_client = self.context.secrets.has_client();
        let files = self.files();
        let is_due = |client: &&ClientEntry| {
            files
                .dir(client)
                .is_ok_and(|dir| dir.path().exists() && files.is_due(client, &dir))
        };
        let clients = self.context.file.clients.iter().filter(is_due);
        clients
            .map(|client| client.name.as_str())
            .chain((has_client && self.is_operator_due()).then_some("this machine"))
            .collect()
    }

    /// Issues the certificates that are due.
    pub(crate) fn update(&self) -> Result<Issued, CommandError> {
        let Context { secrets, file, .. } = self.context;
        let show = |text: &str| self.context.show(StepStatus::Changed, self.signer.name(), "pki", text);
        let bundle = &self.pki().bundle;
        if self.pki().authority.is_some() && secrets.ca()?.map(|saved| saved.fingerprint()) != self.pki().authority {
            save_ca(self.context, self.signer)?;
        }
        let mut issued = Issued {
            for_operator: self.is_operator_due(),
            for_applications: 0,
            outdated: self.files().outdated(),
        };
        if issued.for_operator {
            let signed = self.sign(vec![CertificateSpec {
                role: LeafRole::Client,
                common_name: common_name(LeafRole::Client, &[]),
                names: Vec::new(),
                validity: file.tls.validity,
            }])?;
            let (certificate, key) = &signed.pairs[0];
            secrets.save_client([&signed.bundle, certificate, key].map(String::as_str))?;
            show("issued a client certificate for this machine");
        }
        secrets.save_client_bundle(bundle)?;
        issued.for_applications = self.files().update(|requests| Ok(self.sign(requests)?.pairs), show)?;
        Ok(issued)
    }

    fn files(&self) -> ApplicationFiles<'_> {
        let file = &self.context.file;
        ApplicationFiles {
            parent: self.context.secrets.applications_path(),
            clients: &file.clients,
            revoked: &self.revoked,
            tls: &file.tls,
            endpoints: file.endpoints(),
            bundle: self.pki().bundle.clone(),
            ca: self.ca().to_owned(),
            is_clock_in_doubt: false,
        }
    }

    fn sign(&self, certificates: Vec<CertificateSpec>) -> Result<Signed, CommandError> {
        self.signer.remote.send(&Sign {
            certificates,
            uses_next_ca: self.uses_next_ca(),
        })
    }
}
