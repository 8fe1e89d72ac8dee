//! The state of all certificates of a host.

use std::path::{Path, PathBuf};

use super::names::told_names;
use super::{Folder, Leaf, kubeadm, request};
use crate::spec::{LeafRole, Spec, TlsMode};

/// With fewer days left, a certificate needs attention.
const DAYS_LEFT_MIN: i64 = 7;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Row {
    pub(crate) path: PathBuf,
    pub(crate) role: &'static str,
    /// Absent if the file cannot be read; `problems` has the reason.
    pub(crate) leaf: Option<Leaf>,
    pub(crate) days_left: Option<i64>,
    /// How and when it will be renewed.
    pub(crate) renewal: String,
    /// The problems, the most severe first.
    pub(crate) troubles: Vec<Trouble>,
}

/// A problem with a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Trouble {
    pub(crate) flaw: Flaw,
    pub(crate) why: String,
}

/// The kind of a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Flaw {
    /// The certificate does not exist.
    Missing,
    /// The file or its key is damaged, or they do not match.
    File,
    /// The key is readable by all users.
    Exposed,
    /// No trusted CA issued it for this use.
    Chain,
    /// It has expired.
    Ended,
    /// It is not valid yet.
    Early,
    /// A name that clients or members use is missing.
    Name,
}

impl Flaw {
    /// Whether a new certificate from the cluster's CA solves the problem.
    pub(crate) fn is_mended_by_renewal(self) -> bool {
        !matches!(self, Flaw::Exposed | Flaw::Early)
    }

    fn of(self, why: impl Into<String>) -> Trouble {
        Trouble {
            flaw: self,
            why: why.into(),
        }
    }
}

impl Row {
    /// The most severe problem.
    pub(crate) fn trouble(&self) -> Option<&str> {
        self.troubles.first().map(|trouble| trouble.why.as_str())
    }

    /// Whether the certificate needs attention.
    pub(crate) fn is_urgent(&self) -> bool {
        !self.troubles.is_empty() || self.days_left.is_some_and(|days| days < DAYS_LEFT_MIN)
    }
}

/// A row for each certificate that the host should have.
pub(crate) fn rows(folder: &Folder, spec: &Spec, host: &str, now: u64) -> Vec<Row> {
    let mut rows = vec![bundle(folder, now)];
    rows.extend(
        spec.tls
            .roles()
            .iter()
            .map(|role| row(folder, spec, *role, host, now)),
    );
    let of_api_server = spec.tls.api_server_certificate();
    rows.extend(of_api_server.map(|path| api_server(path.as_path(), spec, now)));
    rows
}

fn bundle(folder: &Folder, now: u64) -> Row {
    let (leaf, troubles) = match folder.bundle() {
        Ok(Some(leaf)) => {
            let troubles = time_trouble(&leaf, now).into_iter().collect();
            (Some(leaf), troubles)
        }
        Ok(None) => (None, vec![Flaw::Missing.of("the file is missing")]),
        Err(error) => (None, vec![Flaw::File.of(error.to_string())]),
    };
    Row {
        path: folder.bundle_path(),
        role: "ca",
        days_left: leaf.as_ref().map(|leaf| leaf.days_left(now)),
        leaf,
        renewal: "provision pki rotate-ca".to_owned(),
        troubles,
    }
}

fn row(folder: &Folder, spec: &Spec, role: LeafRole, host: &str, now: u64) -> Row {
    let (leaf, troubles) = match folder.leaf(role) {
        Ok(Some(leaf)) => {
            let troubles = troubles(folder, spec, role, host, &leaf, now);
            (Some(leaf), troubles)
        }
        Ok(None) => (None, vec![Flaw::Missing.of("the file is missing")]),
        Err(error) => (None, vec![Flaw::File.of(error.to_string())]),
    };
    Row {
        path: folder.certificate_path(role),
        role: role.name(),
        days_left: leaf.as_ref().map(|leaf| leaf.days_left(now)),
        renewal: renewal(spec, leaf.as_ref()),
        leaf,
        troubles,
    }
}

fn renewal(spec: &Spec, leaf: Option<&Leaf>) -> String {
    match leaf {
        _ if !spec.tls.is_renewed() => "you".to_owned(),
        Some(leaf) => {
            let at = u64::try_from(leaf.at_share(spec.tls.renew_at)).unwrap_or(0);
            format!("holdfast-cert-renew.timer from {}", moment::shown(at))
        }
        None => "provision pki renew".to_owned(),
    }
}

/// The client certificate of the Kubernetes API server, which has no copy in `tls.dir`.
fn api_server(path: &Path, spec: &Spec, now: u64) -> Row {
    let (leaf, troubles) = match kubeadm::read_leaf(path) {
        Ok(leaf) => {
            let troubles = time_trouble(&leaf, now).into_iter().collect();
            (Some(leaf), troubles)
        }
        Err(error) => (None, vec![Flaw::File.of(error.to_string())]),
    };
    Row {
        path: path.to_owned(),
        role: "apiserver",
        days_left: leaf.as_ref().map(|leaf| leaf.days_left(now)),
        renewal: renewal(spec, leaf.as_ref()),
        leaf,
        troubles,
    }
}

fn troubles(
    folder: &Folder,
    spec: &Spec,
    role: LeafRole,
    host: &str,
    leaf: &Leaf,
    now: u64,
) -> Vec<Trouble> {
    let mut troubles = Vec::new();
    if !folder.pair_matches(role) {
        let key = folder.key_path(role);
        troubles.push(Flaw::File.of(format!("{} does not match it", key.display())));
    } else if let Err(why) = readable_by_others(folder, role, leaf) {
        troubles.push(Flaw::Exposed.of(why));
    }
    // An invalid bundle has its own row, and expiry is checked separately.
    if let Ok(Some(trust)) = folder.trust()
        && let Err(why) = leaf.verify(role, &trust, leaf.nearest_moment(now))
    {
        troubles.push(Flaw::Chain.of(why));
    }
    troubles.extend(time_trouble(leaf, now));
    let names = match spec.tls.mode {
        TlsMode::ClusterCa => request(spec, role, host).names,
        // Certificates from other CAs usually do not contain loopback addresses.
        TlsMode::Files | TlsMode::Off => told_names(spec, role, host),
    };
    troubles.extend(leaf.serves(&names).err().map(|why| Flaw::Name.of(why)));
    troubles
}

fn time_trouble(leaf: &Leaf, now: u64) -> Option<Trouble> {
    let moment = leaf.nearest_moment(now);
    if moment == now {
        return None;
    }
    let at = moment::shown(moment);
    Some(match moment > now {
        true => Flaw::Early.of(format!(
            "it is valid only from {at}; is this host's clock behind?"
        )),
        false => Flaw::Ended.of(format!("it expired at {at}")),
    })
}

fn readable_by_others(folder: &Folder, role: LeafRole, leaf: &Leaf) -> Result<(), String> {
    use std::os::unix::fs::PermissionsExt;
    let path = folder.key_path(role);
    let mode = std::fs::metadata(&path)
        .map_err(|error| format!("{}: {error}", path.display()))?
        .permissions()
        .mode();
    match mode & 0o007 {
        0 => Ok(()),
        _ => Err(format!(
            "all users can read the {} key {}; set its mode to 0640",
            leaf.key_kind,
            path.display()
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Keeper, make_missing};
    use super::*;
    use crate::spec;

    const NOW: u64 = 1_800_000_000;
    const DAY: u64 = 86_400;

    #[test]
    fn a_row_says_what_is_left_who_renews_and_what_is_wrong() {
        let temporary = tempfile::tempdir().expect("temporary folder");
        let folder = Folder::new(&temporary.path().join("pki"), Keeper::of_caller());
        let spec = spec::parse("[tls]\nmode = \"cluster-ca\"\n", None).expect("good");
        make_missing(&folder, &spec, "n1", NOW).expect("made");
        let look = |days: u64| rows(&folder, &spec, "n1", NOW + days * DAY);
        let fresh = look(0);
        assert_eq!(fresh.len(), 5);
        assert!(fresh.iter().all(|row| !row.is_urgent()), "{fresh:?}");
        let server = &fresh[1];
        assert_eq!((server.role, server.days_left), ("server", Some(90)));
        assert_eq!(
            server.renewal,
            "holdfast-cert-renew.timer from 2027-03-15T17:34:18Z"
        );
        assert!(look(83).iter().all(|row| !row.is_urgent()));
        assert!(look(84)[1].is_urgent());
        let ended = look(91);
        assert!(
            ended[1].trouble().is_some() && ended[0].trouble().is_none(),
            "{ended:?}"
        );

        use std::os::unix::fs::PermissionsExt;
        let open = PermissionsExt::from_mode(0o644);
        std::fs::set_permissions(folder.key_path(LeafRole::Client), open).expect("mode");
        std::fs::remove_file(folder.certificate_path(LeafRole::Peer)).expect("removed");
        let damaged = look(0);
        assert!(
            damaged[3]
                .trouble()
                .is_some_and(|why| why.contains("the P-256 key")),
            "{damaged:?}"
        );
        let troubles: Vec<&str> = damaged
            .iter()
            .filter(|row| row.trouble().is_some())
            .map(|row| row.role)
            .collect();
        assert_eq!(troubles, ["peer", "client"]);
    }
    #[test]
    fn each_thing_that_is_wrong_with_a_certificate_is_told() {
        let temporary = tempfile::tempdir().expect("temporary folder");
        let folder = Folder::new(&temporary.path().join("pki"), Keeper::of_caller());
        let text = "[tls]\nmode = \"cluster-ca\"\n[listen]\nclient = [\"https://0.0.0.0:2379\"]\n";
        let spec = spec::parse(text, None).expect("good");
        make_missing(&folder, &spec, "n1", NOW).expect("made");
        let flaws = |host: &str, now: u64| -> Vec<Flaw> {
            let server = rows(&folder, &spec, host, now).remove(1);
            let flaw = |trouble: &Trouble| trouble.flaw;
            server.troubles.iter().map(flaw).collect()
        };
        assert_eq!(flaws("n1", NOW), []);
        assert_eq!(flaws("n2", NOW), [Flaw::Name]);
        assert_eq!(flaws("n2", NOW + 91 * DAY), [Flaw::Ended, Flaw::Name]);
        assert_eq!(flaws("n1", NOW - DAY), [Flaw::Early]);
        let stranger = super::super::Authority::make("other", NOW).expect("authority");
        folder.write_bundle(stranger.pem()).expect("bundle");
        assert_eq!(flaws("n1", NOW), [Flaw::Chain]);
        assert_eq!(flaws("n1", NOW + 91 * DAY), [Flaw::Chain, Flaw::Ended]);
        std::fs::write(folder.key_path(LeafRole::Server), "no key").expect("key");
        assert_eq!(flaws("n1", NOW), [Flaw::File, Flaw::Chain]);
    }

    #[test]
    fn a_certificate_from_elsewhere_needs_only_the_names_that_others_dial() {
        let temporary = tempfile::tempdir().expect("temporary folder");
        let folder = Folder::new(temporary.path(), Keeper::of_caller());
        let spec = |mode: &str, address: &str| {
            let text = format!(
                "[tls]\nmode = \"{mode}\"\n[listen]\nadvertise_client = [\"https://{address}:2379\"]\n"
            );
            spec::parse(&text, None).expect("good")
        };
        let authority = super::super::Authority::make("elsewhere", NOW).expect("authority");
        folder.write_bundle(authority.pem()).expect("bundle");
        let mut asked = request(&spec("cluster-ca", "a.example"), LeafRole::Server, "n1");
        asked.names = vec!["a.example".to_owned()];
        let (certificate, key) = authority.issue(&asked, NOW).expect("issued");
        folder
            .write_pair(LeafRole::Server, &certificate, &key, |_| Ok(()))
            .expect("written");
        let server = |spec: &Spec| rows(&folder, spec, "n1", NOW).remove(1);
        assert_eq!(server(&spec("files", "a.example")).trouble(), None);
        assert!(server(&spec("files", "b.example")).trouble().is_some());
        assert!(server(&spec("cluster-ca", "a.example")).trouble().is_some());
    }
}
