//! Reads just enough of a Kubernetes API server's data to name an object and to restore it safely.
//!
//! The API server stores built-in objects as protobuf in an envelope, and custom resources as JSON. [`fields`] reads
//! both without a schema, and [`keys`] has the layout of the keys. Either format may be in a [`compression`] frame.
//! Nothing here modifies a value, and members never interpret one. The web page names objects in the same way, in
//! `kubernetes.js`.

pub mod compression;
mod fields;
pub mod keys;

use std::fmt;

use self::fields::{Field, Node};
use crate::terminal::shown::shown;

const PROTOBUF: &[u8] = b"k8s\0";
const ENCRYPTED: &[u8] = b"k8s:enc:";

const METADATA: Field = (1, "metadata");
const SPEC: Field = (2, "spec");
const ROLE: Field = (3, "roleRef");

/// The fields that name a cluster-wide object: the kind that has the field, its path, and the kind that it names.
const REFERENCES: [(&str, [Field; 2], &str); 6] = [
    (
        "PersistentVolumeClaim",
        [SPEC, (3, "volumeName")],
        "PersistentVolume",
    ),
    (
        "PersistentVolumeClaim",
        [SPEC, (5, "storageClassName")],
        "StorageClass",
    ),
    ("Pod", [SPEC, (10, "nodeName")], "Node"),
    ("Pod", [SPEC, (24, "priorityClassName")], "PriorityClass"),
    ("Pod", [SPEC, (29, "runtimeClassName")], "RuntimeClass"),
    ("Ingress", [SPEC, (4, "ingressClassName")], "IngressClass"),
];

/// A stored Kubernetes object.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Object {
    api_version: String,
    kind: String,
    /// Empty for a cluster-wide object.
    pub namespace: String,
    pub name: String,
    pub uid: String,
    /// Whether it has a `deletionTimestamp`.
    pub is_being_deleted: bool,
    pub owners: Vec<Owner>,
    /// The kinds and names of the cluster-wide objects that it needs.
    references: Vec<(&'static str, String)>,
    pub addresses: Vec<Address>,
    /// The duration in seconds of a Lease that is held.
    pub lease_seconds: Option<i64>,
    /// The UID of the claim that a PersistentVolume is bound to.
    claim: Option<String>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Owner {
    pub uid: String,
    /// Its kind and name.
    pub title: String,
}

/// An address that the API server has allocated to a Service.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Address {
    ClusterIp(String),
    NodePort(i64),
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::ClusterIp(ip) => write!(f, "cluster IP {}", shown(ip)),
            Address::NodePort(port) => write!(f, "node port {port}"),
        }
    }
}

/// Why a value of an API server cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unreadable {
    Encrypted,
    /// An invalid compression frame.
    Damaged,
    UnknownFormat,
}

impl fmt::Display for Unreadable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Unreadable::Encrypted => "encrypted",
            Unreadable::Damaged => "damaged",
            Unreadable::UnknownFormat => "in an unknown format",
        })
    }
}

impl Object {
    /// Returns `Ok(None)` if the pair is not an API server's. Every pair under `/registry/` is, so that a future format
    /// cannot bypass the rules for objects. Elsewhere, JSON needs a UID and the key that an API server would give it.
    pub fn read(key: &[u8], value: &[u8]) -> Result<Option<Object>, Unreadable> {
        // Such as `k8s:enc:aescbc:v1:`.
        let encryption = value.strip_prefix(ENCRYPTED);
        let version = encryption.and_then(|rest| rest.split(|byte| *byte == b':').nth(1));
        if matches!(version, Some([b'v', b'0'..=b'9'])) {
            return Err(Unreadable::Encrypted);
        }
        let is_api_servers = key.starts_with(keys::DEFAULT_PREFIX.as_bytes())
            || value.starts_with(PROTOBUF)
            || value.starts_with(compression::MAGIC);
        let object = Object::decode(&compression::decompress(value)?);
        if is_api_servers {
            return object.map(Some).ok_or(Unreadable::UnknownFormat);
        }
        Ok(object.filter(|object| {
            !object.uid.is_empty() && key.ends_with(format!("/{}", object.full_name()).as_bytes())
        }))
    }

    /// Decodes protobuf or JSON.
    fn decode(value: &[u8]) -> Option<Object> {
        if let Some(envelope) = value.strip_prefix(PROTOBUF).map(Node::Bytes) {
            return Object::parse(
                envelope.first(&[(1, "typeMeta")])?,
                envelope.first(&[(2, "raw")])?,
            );
        }
        let text = std::str::from_utf8(value).ok();
        let text = text.filter(|text| text.starts_with('{') && text.contains("\"apiVersion\""))?;
        let json = serde_json::from_str(text).ok()?;
        Object::parse(Node::Json(&json), Node::Json(&json))
    }

    fn parse(type_meta: Node<'_>, body: Node<'_>) -> Option<Object> {
        let metadata = body.first(&[METADATA]).filter(|node| node.is_message())?;
        let owner = |reference: Node<'_>| {
            let [kind, name] =
                [(1, "kind"), (3, "name")].map(|field| reference.text(&[field]).unwrap_or_default());
            Some(Owner {
                uid: reference.text(&[(4, "uid")])?,
                title: shown(&format!("{kind} {name}")),
            })
        };
        let mut object = Object {
            api_version: type_meta.text(&[(1, "apiVersion")])?,
            kind: type_meta.text(&[(2, "kind")])?,
            name: metadata.text(&[(1, "name")]).unwrap_or_default(),
            namespace: metadata.text(&[(3, "namespace")]).unwrap_or_default(),
            uid: metadata.text(&[(5, "uid")]).unwrap_or_default(),
            is_being_deleted: metadata.first(&[(9, "deletionTimestamp")]).is_some(),
            owners: metadata
                .all(&[(13, "ownerReferences")])
                .into_iter()
                .filter_map(owner)
                .collect(),
            ..Object::default()
        };
        for (kind, path, target) in REFERENCES {
            if object.is(kind) {
                object
                    .references
                    .extend(body.text(&path).map(|name| (target, name)));
            }
        }
        if object.is("RoleBinding") && body.text(&[ROLE, (2, "kind")]).as_deref() == Some("ClusterRole") {
            let name = body.text(&[ROLE, (3, "name")]);
            object.references.extend(name.map(|name| ("ClusterRole", name)));
        } else if object.is("Service") {
            object.addresses = addresses(body);
        } else if object.is("Lease") && body.text(&[SPEC, (1, "holderIdentity")]).is_some() {
            let duration = body.first(&[SPEC, (2, "leaseDurationSeconds")]);
            object.lease_seconds = duration.and_then(Node::number);
        } else if object.is("PersistentVolume") {
            object.claim = body.text(&[SPEC, (4, "claimRef"), (4, "uid")]);
        }
        Some(object)
    }

    /// Whether this is a built-in object of that kind. A custom resource may have the same kind.
    pub fn is(&self, kind: &str) -> bool {
        self.kind == kind && (self.api_version == "v1" || self.api_version.contains(".k8s.io/"))
    }

    /// Whether this object, stored at `key`, refers by name to the cluster-wide object `other`, and may use it.
    pub fn needs(&self, key: &[u8], other: &Object) -> bool {
        let is_named = |(kind, name): &(&str, String)| other.name == *name && other.is(kind);
        let is_available = other.claim.as_ref().is_none_or(|claim| *claim == self.uid);
        (self.references.iter().any(is_named) && is_available)
            || (other.is("CustomResourceDefinition") && keys::is_defined_by(key, &other.name))
    }

    fn full_name(&self) -> String {
        match self.namespace.as_str() {
            "" => self.name.clone(),
            namespace => format!("{namespace}/{}", self.name),
        }
    }
}

/// Such as "Deployment shop/web".
impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(shown(&format!("{} {}", self.kind, self.full_name())).trim_end())
    }
}

fn addresses(service: Node<'_>) -> Vec<Address> {
    let ips = service.all(&[SPEC, (18, "clusterIPs")]);
    let ips = ips.iter().filter_map(|ip| ip.text(&[])).filter(|ip| ip != "None");
    let mut ports = service.all(&[SPEC, (1, "ports"), (5, "nodePort")]);
    ports.extend(service.first(&[SPEC, (12, "healthCheckNodePort")]));
    let ports = ports
        .into_iter()
        .filter_map(Node::number)
        .filter(|port| *port != 0);
    ips.map(Address::ClusterIp)
        .chain(ports.map(Address::NodePort))
        .collect()
}

/// Names the object in a value, without any of its data. Returns `None` if the pair is not an API server's.
pub fn describe(key: &[u8], value: &[u8]) -> Option<String> {
    match Object::read(key, value).transpose()? {
        Ok(object) if object.is_being_deleted => Some(format!("{object} (being deleted)")),
        Ok(object) => Some(object.to_string()),
        Err(reason) => Some(format!("(Kubernetes object, {reason}, {} bytes)", value.len())),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn field(number: u8, content: &[u8]) -> Vec<u8> {
        [&[number << 3 | 2, content.len() as u8], content].concat()
    }

    fn claim() -> Vec<u8> {
        let metadata = [
            field(1, b"data"),
            field(3, b"shop"),
            field(5, b"u1"),
            field(9, &[8, 1]),
            field(13, &field(4, b"u0")),
        ];
        let body = [field(1, &metadata.concat()), field(2, &field(3, b"disk"))].concat();
        let kind = [field(1, b"v1"), field(2, b"PersistentVolumeClaim")].concat();
        [PROTOBUF, &field(1, &kind), &field(2, &body)].concat()
    }

    #[test]
    fn protobuf_and_json_give_the_same_object() {
        let json = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": {"volumeName": "disk"},
            "metadata": {"name": "data", "namespace": "shop", "uid": "u1",
                "deletionTimestamp": "2026-01-01T00:00:00Z", "ownerReferences": [{"uid": "u0"}]}});
        let key = b"/registry/persistentvolumeclaims/shop/data";
        let object = Object::read(key, &claim()).unwrap().unwrap();
        assert_eq!(object.owners[0].uid, "u0");
        assert_eq!(object.references, [("PersistentVolume", "disk".to_string())]);
        assert_eq!(Object::read(key, json.to_string().as_bytes()), Ok(Some(object)));
        assert_eq!(
            Object::read(b"manifests/data", json.to_string().as_bytes()),
            Ok(None)
        );
        assert_eq!(
            describe(key, &claim()).unwrap(),
            "PersistentVolumeClaim shop/data (being deleted)"
        );
    }

    #[test]
    fn only_an_api_servers_values_are_unreadable() {
        let yaml = b"apiVersion: v1\nkind: Secret\nmetadata:\n  uid: u1\n";
        assert_eq!(
            Object::read(b"/registry/secrets/a/b", yaml),
            Err(Unreadable::UnknownFormat)
        );
        assert_eq!(Object::read(b"manifests/a/b", yaml), Ok(None));
        for value in [&b""[..], b"text", b"{}", b"\xd9\xd9\xf7", b"\x01future"] {
            assert_eq!(
                Object::read(b"/registry/a", value),
                Err(Unreadable::UnknownFormat)
            );
            assert_eq!(Object::read(b"/other/a", value), Ok(None));
        }
        assert_eq!(
            Object::read(b"k", b"k8s:enc:kms:v2:name:"),
            Err(Unreadable::Encrypted)
        );
        assert_eq!(Object::read(b"k", b"k8s:enc: is the prefix"), Ok(None));
    }

    #[test]
    fn truncated_or_damaged_envelope_is_never_an_ordinary_value() {
        let whole = claim();
        for at in PROTOBUF.len()..whole.len() {
            assert_eq!(Object::read(b"k", &whole[..at]), Err(Unreadable::UnknownFormat));
            for byte in [0, 0x7f, 0xff] {
                let mut damaged = whole.clone();
                damaged[at] = byte;
                assert_ne!(Object::read(b"k", &damaged), Ok(None));
            }
        }
    }
}
