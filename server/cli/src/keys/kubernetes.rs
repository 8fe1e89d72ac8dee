//! The keys and values in which kube-apiserver stores its objects.
//!
//! Below the API server's `--etcd-prefix`, each resource has a directory:
//!
//! ```text
//! pods/shop/web                    a built-in resource
//! services/specs/shop/web          Services and Endpoints share `services`
//! example.com/widgets/shop/web     a custom resource; the name of its group has a dot
//! namespaces/shop                  cluster-scoped objects have no namespace, and no name contains a slash
//! example.com/gadgets/shop
//! ```

use prost::Message;

/// The default of kube-apiserver's `--etcd-prefix`.
pub(crate) const DEFAULT_PREFIX: &str = "/registry/";
const PROTOBUF_MAGIC: &[u8] = b"k8s\0";
const ENCRYPTED_MAGIC: &[u8] = b"k8s:enc:";

/// The keys of a Namespace object and of the objects in it.
#[derive(Debug, Clone)]
pub(crate) struct Namespace {
    /// The API server's prefix, with a slash at its end.
    prefix: Vec<u8>,
    name: String,
}

impl Namespace {
    pub(crate) fn new(prefix: &[u8], name: &str) -> Namespace {
        Namespace {
            prefix: [prefix.strip_suffix(b"/").unwrap_or(prefix), b"/"].concat(),
            name: name.to_owned(),
        }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// The key of the Namespace object.
    pub(crate) fn key(&self) -> Vec<u8> {
        [&self.prefix[..], b"namespaces/", self.name.as_bytes()].concat()
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        let in_resource = self.resource_dir(key).map(|dir| &key[dir.len() + 1..]);
        let after_name = in_resource.and_then(|rest| rest.strip_prefix(self.name.as_bytes()));
        after_name.is_some_and(|rest| rest.starts_with(b"/") || key == self.key())
    }

    /// Where a scan continues after `key`, if it can skip the objects of other namespaces there.
    pub(super) fn skip_from(&self, key: &[u8]) -> Option<Vec<u8>> {
        // `0` is the byte after the slash, so it ends a directory.
        let dir = self.resource_dir(key)?;
        let start = [dir, b"/", self.name.as_bytes()].concat();
        let end = [&start[..], b"0"].concat();
        if key < &start[..] {
            Some(start)
        } else {
            (key >= &end[..]).then(|| [dir, b"0"].concat())
        }
    }

    /// The directory of the key's resource, without its last slash.
    fn resource_dir<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        let rest = key.strip_prefix(&self.prefix[..])?;
        let mut slashes = (0..rest.len()).filter(|at| rest[*at] == b'/');
        let first = slashes.next()?;
        let is_nested = rest[..first].contains(&b'.') || &rest[..first] == b"services";
        let end = if is_nested { slashes.next()? } else { first };
        Some(&key[..self.prefix.len() + end])
    }
}

/// Whether the pair looks like an object of Kubernetes.
pub(crate) fn is_object(key: &[u8], value: &[u8]) -> bool {
    key.starts_with(DEFAULT_PREFIX.as_bytes())
        || value.starts_with(PROTOBUF_MAGIC)
        || value.starts_with(ENCRYPTED_MAGIC)
}

/// The fields of Kubernetes' `runtime.Unknown` that the tools read.
#[derive(Message)]
struct Envelope {
    #[prost(message, tag = "1")]
    type_meta: Option<TypeMeta>,
    #[prost(message, tag = "2")]
    object: Option<Object>,
}

#[derive(Message)]
struct TypeMeta {
    #[prost(string, tag = "2")]
    kind: String,
}

#[derive(Message)]
struct Object {
    #[prost(message, tag = "1")]
    metadata: Option<ObjectMeta>,
}

#[derive(Message)]
struct ObjectMeta {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "3")]
    namespace: String,
    #[prost(message, tag = "9")]
    deletion_timestamp: Option<Time>,
}

#[derive(Message)]
struct Time {
    #[prost(int64, tag = "1")]
    seconds: i64,
}

fn decode(value: &[u8]) -> Option<Envelope> {
    Envelope::decode(value.strip_prefix(PROTOBUF_MAGIC)?).ok()
}

/// The kind and name of an object in the Protobuf encoding: "Pod default/web".
pub(super) fn describe(value: &[u8]) -> Option<String> {
    let envelope = decode(value)?;
    let kind = envelope.type_meta?.kind;
    let ObjectMeta { name, namespace, .. } = envelope.object?.metadata?;
    let slash = if namespace.is_empty() { "" } else { "/" };
    Some(format!("{kind} {namespace}{slash}{name}"))
}

/// The Unix time at which the deletion of an object in the Protobuf encoding was requested.
pub(crate) fn deletion_time(value: &[u8]) -> Option<i64> {
    Some(decode(value)?.object?.metadata?.deletion_timestamp?.seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each key with the namespace to which it belongs.
    const KEYS: &[(&str, &str)] = &[
        ("clusterroles/shop", ""),
        ("example.com/gadgets/shop", ""),
        ("example.com/shop/gadgets", ""),
        ("example.com/widgets/gadgets/shop", "gadgets"),
        ("example.com/widgets/shop/a", "shop"),
        ("health", ""),
        ("namespaces/gadgets", "gadgets"),
        ("namespaces/shop", "shop"),
        ("namespaces/shop-2", "shop-2"),
        ("pods/gadgets/shop", "gadgets"),
        ("pods/shop-2/a", "shop-2"),
        ("pods/shop/a", "shop"),
        ("pods/shop/b", "shop"),
        ("pods/shop0/a", "shop0"),
        ("pods/specs/a", "specs"),
        ("podsecuritypolicy/shop", ""),
        ("services/endpoints/shop/a", "shop"),
        ("services/specs/shop/a", "shop"),
        ("services/specs/specs/shop", "specs"),
    ];

    #[test]
    fn namespace_has_exactly_its_objects_and_a_scan_skips_none_of_them() {
        let key = |name: &str| format!("/k8s.io/{name}").into_bytes();
        for name in ["shop", "shop-2", "shop0", "gadgets", "specs", "pods"] {
            let namespace = Namespace::new(b"/k8s.io", name);
            let own = Vec::from_iter(KEYS.iter().filter(|(_, of)| *of == name).map(|(name, _)| key(name)));
            for last in KEYS.iter().map(|(name, _)| key(name)) {
                assert_eq!(namespace.contains(&last), own.contains(&last), "{name}: {last:?}");
                if let Some(next) = namespace.skip_from(&last) {
                    assert!(next > last);
                    assert!(!own.iter().any(|key| last < *key && *key < next), "{name}: {last:?}");
                }
            }
        }
    }
}
