//! The findings about the certificates of a host and of its clients.

use crate::client::net::Reason;
use crate::command::guard::{Consent, Loss};
use crate::config::{HttpUrl, exposure, quorum};
use crate::diagnosis::observation::{Certificate, Observed, Renewal, Validity};
use crate::diagnosis::{Finding, Look, Member, Observation, Permits, Remedy, Situation, State, Step};
use crate::pki::{LostCa, is_overdue};

impl Observation {
    fn is_valid_now(&self, validity: Validity) -> bool {
        (validity.not_before..=validity.not_after).contains(&self.unix_seconds.cast_signed())
    }

    /// Continues a sentence about a certificate. It is an error if the certificate needs attention.
    pub(crate) fn expiry(&self, validity: Validity) -> Observed<String> {
        let Validity { not_before, not_after } = validity;
        let now = self.unix_seconds.cast_signed();
        let [from, until] = [not_before, not_after].map(|time| timespec::format_utc(time.max(0).cast_unsigned()));

        if now > not_after {
            Err(format!("expired at {until}"))
        } else if now < not_before {
            Err(format!("is valid only from {from}; the clock may be wrong"))
        } else if is_overdue(not_before, not_after, self.settings.certificate_warning, now) {
            Err(format!("expires at {until}; its renewal is overdue"))
        } else {
            Ok(format!("is valid until {until}"))
        }
    }
}

impl Situation {
    pub(super) fn certificate_findings(&self, member: &Member, observation: &Observation) -> Vec<Finding> {
        let files = observation.certificates.iter();
        let mut findings: Vec<Finding> = files
            .filter_map(|file| self.certificate_finding(member, observation, file))
            .collect();
        if !member.is_serving() {
            return findings;
        }
        let finding =
            |state, cause: &str, effect: &str, remedy| Finding::on(&member.name, state, cause, effect, remedy);

        for (subject, validity) in observation
            .response()
            .iter()
            .flat_map(|response| &response.conditions.clients)
        {
            if let Err(expiry) = observation.expiry(*validity) {
                let (cause, effect, remedy) = self.client_certificate(observation, *validity);
                findings.push(
                    finding(State::CertificateExpiring, cause, effect, remedy).detail(format!("{subject} {expiry}")),
                );
            }
        }

        if let Some(lost) = &observation.lost_ca {
            let (cause, effect) = ("the CA's key is missing", "no certificate can be issued or renewed");
            findings.push(finding(State::Degraded, cause, effect, Remedy::for_lost_ca(lost)));
        }

        findings.extend(self.missing_ca_key(member, observation));

        // The signing host may be the one that is down.
        if let Some(Err(error)) = &observation.extended.signer
            && observation.lost_ca.is_none()
            && self.members.iter().all(Member::is_serving)
        {
            let (cause, effect) = ("a renewal of the certificates would fail", "they will expire");
            let remedy = match &observation.extended.silent_signer {
                Some(address) => {
                    self.check_again_after(format!("open the signing service at {address} in the firewalls"))
                }
                None => self.reissue(),
            };
            findings.push(finding(State::CertificateExpiring, cause, effect, remedy).detail(error));
        }
        if let Some(rotation) = &observation.extended.rotation {
            let remedy = Remedy::new(Step::RotateCa(self.file.clone()));
            findings.push(
                finding(
                    State::Notice,
                    "a replacement of the CA is unfinished",
                    "old keys still work",
                    remedy,
                )
                .detail(rotation),
            );
        }
        if let Some(url) = &observation.settings.open_listener {
            let remedy = Remedy::new(Step::APPLY)
                .after_edit(exposure::TO_CLOSE)
                .hint(exposure::TO_LEAVE_OPEN);
            findings.push(if url.parse().is_ok_and(|url: HttpUrl| url.is_loopback()) {
                let cause = "the store is open to local accounts";
                finding(State::Notice, cause, "each of them can write to it", remedy)
            } else {
                let cause = "the store is open to the network";
                finding(State::Open, cause, "anybody there can write to it", remedy)
            });
        }
        if observation.settings.shared_ca.is_some() {
            let remedy = self.check_again_after("set tls.peer_ca, or peer-cert-allowed-cn in server.flags");
            findings.push(finding(
                State::Notice,
                "clients and members share a CA",
                "any client can act as a member",
                remedy,
            ));
        }
        findings
    }

    /// It is a failure if the hosts that lack the key could serve without the others.
    fn missing_ca_key(&self, member: &Member, observation: &Observation) -> Option<Finding> {
        let lacks_key = |host: &Observation| host.certificates.iter().any(|file| file.renewal == Renewal::Signer);
        if !lacks_key(observation) || observation.lost_ca.is_some() {
            return None;
        }

        let lacking = self.observations().filter(|host| lacks_key(host)).count();
        let (state, effect) = if lacking >= self.members.len() {
            (State::Degraded, "no certificate can be issued or renewed")
        } else if lacking >= quorum(self.members.len()) {
            (State::Degraded, "the loss of a minority of the hosts would take the CA")
        } else {
            (State::Notice, "the CA depends on the other hosts")
        };
        let remedy = match &self.file {
            Some(file) => Remedy::new(Step::deploy(file)),
            None => self.renewal(member),
        };
        Some(Finding::on(
            &member.name,
            state,
            "a member lacks the CA's key",
            effect,
            remedy,
        ))
    }

    /// The cause, the effect and the remedy for a client's certificate that needs attention.
    fn client_certificate(&self, observation: &Observation, validity: Validity) -> (&str, &str, Remedy) {
        if observation.unix_seconds.cast_signed() <= validity.not_after {
            let renew = self.check_again_after(
                "renew it on the client's host with provision pki renew-client, and restart the client",
            );
            let issue = "if that command does not manage the certificate, issue a new one";
            return (
                "a client uses a certificate that expires",
                "it will be unable to connect",
                renew.hint(issue),
            );
        }

        // A renewal authenticates with the certificate, so the new files must come from the CA's side.
        let copy = "to get new files that you then copy to the client's host";
        let remedy = match &self.file {
            Some(file) => Remedy::new(Step::deploy(file)).note(copy),
            None if self.members.len() == 1 && self.cluster_file().is_none() => Remedy::new(Step::APPLY).note(copy),
            None => self.check_again_after(format!("{}, {copy}", self.deploy_again())),
        };
        let issue = "if the client is not in [[clients]], issue a new certificate as you did the first";
        (
            "a client's certificate has expired",
            "its new connections fail",
            remedy.hint(issue),
        )
    }

    fn certificate_finding(&self, member: &Member, observation: &Observation, file: &Certificate) -> Option<Finding> {
        let error = observation.probe.as_ref().and_then(|probe| probe.client.as_ref().err());
        let is_current = file
            .validity
            .as_ref()
            .is_ok_and(|validity| observation.is_valid_now(*validity));
        let is_rejected =
            is_current && file.problem.is_some() && error.is_some_and(|error| error.reason == Reason::Certificate);
        let is_usable = is_current && !is_rejected;
        let (cause, detail) = match file.validity.as_ref().map(|validity| observation.expiry(*validity)) {
            Err(why) => ("a certificate is unusable", format!("{}: {why}", file.path)),
            Ok(Err(expiry)) if is_usable => ("a certificate expires soon", format!("{} {expiry}", file.path)),
            Ok(Err(expiry)) => ("a certificate is not valid", format!("{} {expiry}", file.path)),
            Ok(Ok(_)) if is_rejected => (
                "a certificate does not match the trusted CA or the host's names",
                format!("{}: {}", file.path, file.problem.as_ref()?),
            ),
            Ok(Ok(_)) => {
                let remedy = Remedy::look(Look::Certificates).on(&[member]);
                let finding = Finding::on(
                    &member.name,
                    State::Notice,
                    "a certificate has a problem",
                    "it may be unsafe or rejected",
                    remedy,
                );
                return Some(finding.detail(format!("{}: {}", file.path, file.problem.as_ref()?)));
            }
        };

        // The server keeps the last files that it could load.
        let has_connected = observation
            .probe
            .as_ref()
            .is_some_and(|probe| probe.client.is_ok() && probe.peer_error.is_none());
        let (state, effect) = match (is_usable, file.is_essential) {
            (_, true) if file.validity.is_err() && has_connected => (
                State::CannotStart,
                "the server would not return after a restart or a reboot",
            ),
            _ if file.validity.is_err() && has_connected => {
                (State::CertificateExpiring, "whatever loads it next will fail")
            }
            (false, true) => (State::CertificateExpired, "new connections fail"),
            (false, false) => (State::CertificateExpiring, "connections that need it fail"),
            (true, _) => (State::CertificateExpiring, "new connections will fail from then on"),
        };

        let mut remedy = match file.renewal {
            Renewal::Operator => self.check_again_after("install new files"),
            Renewal::Rotation => Remedy::new(Step::RotateCa(self.file.clone())),

            Renewal::ThisHost | Renewal::Signer => self.renewal(member),
        };
        if is_rejected && remedy.action.is_none() {
            remedy = remedy.after("put the cluster's ca.crt back, if it was replaced");
        }
        Some(Finding::on(&member.name, state, cause, effect, remedy).detail(detail))
    }

    /// If one host cannot renew, the remedy for all hosts brings them their certificates.
    fn renewal(&self, member: &Member) -> Remedy {
        if self.observations().any(|host| why_renewal_fails(host).is_some()) {
            self.reissue()
        } else {
            Remedy::new(Step::RenewCertificates { all: false }).on(&[member])
        }
    }

    /// A deployment brings certificates to a host over SSH, and the CA's key.
    fn reissue(&self) -> Remedy {
        if let Some(file) = &self.file {
            return Remedy::new(Step::deploy(file));
        }
        if let Some(lost) = self.observations().find_map(|observation| observation.lost_ca.as_ref()) {
            return Remedy::for_lost_ca(lost);
        }
        self.check_again_after(self.deploy_again())
            .hint("without such a file, the error of provision pki renew says what is needed")
    }
}

impl Remedy {
    pub(in crate::diagnosis) fn for_lost_ca(lost: &LostCa) -> Remedy {
        let loss = Loss {
            consent: Consent::NewCa(lost.cluster.clone()),
            text: "all clients need new files".to_owned(),
        };
        let mut replace = Remedy::new(Step::Apply(Permits::accepting(vec![loss])));
        if lost.has_bundle {
            replace = replace.after(format!("move {} aside", lost.dir));
        }
        Remedy::new(Step::APPLY)
            .after(format!("put a copy of {} back", lost.key))
            .or_remedy("for a new CA", replace)
    }
}

/// The signing host accepts only a host with valid certificates.
fn why_renewal_fails(observation: &Observation) -> Option<&'static str> {
    let is_rejected = |file: &Certificate| {
        let is_valid = file
            .validity
            .as_ref()
            .is_ok_and(|validity| observation.is_valid_now(*validity));
        file.renewal == Renewal::Signer && file.role == "peer" && !is_valid
    };
    if observation.lost_ca.is_some() {
        Some("the CA's key is missing")
    } else if matches!(observation.extended.signer, Some(Err(_))) {
        Some("the signing host would not sign")
    } else {
        observation
            .certificates
            .iter()
            .any(is_rejected)
            .then_some("the signing host accepts only a valid certificate")
    }
}
