//! The layout of an API server's keys: `PREFIX/[GROUP/]RESOURCE/[NAMESPACE/]NAME`.
//!
//! A group appears only if it has a dot, as that of every custom resource does. Services and their endpoints have
//! two levels, as in `services/specs`.

/// The default of the API server's `--etcd-prefix`.
pub const DEFAULT_PREFIX: &str = "/registry/";

/// The key of an object, without the prefix and the name.
#[derive(Debug, PartialEq, Eq)]
pub struct Place<'a> {
    /// Empty for most built-in resources.
    group: &'a str,
    resource: &'a str,
    /// `None` for a cluster-wide object.
    pub namespace: Option<&'a str>,
}

impl<'a> Place<'a> {
    /// `prefix` ends with a slash.
    pub fn of(prefix: &str, key: &'a [u8]) -> Option<Place<'a>> {
        let path = std::str::from_utf8(key).ok()?.strip_prefix(prefix)?;
        let parts = Vec::from_iter(path.split('/'));
        let (group, rest) = match parts[..] {
            [group, ref rest @ ..] if group.contains('.') || group == "services" => (group, rest),
            ref all => ("", all),
        };
        let (resource, namespace) = match *rest {
            [resource, _] => (resource, None),
            [resource, namespace, _] => (resource, Some(namespace)),
            _ => return None,
        };
        Some(Place {
            group,
            resource,
            namespace,
        })
    }

    pub fn is_event(&self) -> bool {
        (self.group, self.resource) == ("", "events")
    }

    pub fn is_pod(&self) -> bool {
        (self.group, self.resource) == ("", "pods")
    }

    pub fn is_service(&self) -> bool {
        (self.group, self.resource) == ("services", "specs")
    }
}

/// The key of a Namespace object, or with an empty name their common prefix.
pub fn namespace(prefix: &str, name: &str) -> String {
    format!("{prefix}namespaces/{name}")
}

/// The key of the Lease that the active controller manager renews.
pub fn controller_manager(prefix: &str) -> String {
    format!("{prefix}leases/kube-system/kube-controller-manager")
}

/// Whether `key` is that of a namespaced custom resource whose definition has this name, which is `RESOURCE.GROUP`.
pub(super) fn is_defined_by(key: &[u8], definition: &str) -> bool {
    let mut parts = key.rsplit(|byte| *byte == b'/').skip(2);
    let name = parts
        .next()
        .zip(parts.next())
        .map(|(resource, group)| [resource, b".", group].concat());
    name.is_some_and(|name| name == definition.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_namespace_level_of_a_key_is_a_namespace() {
        for (path, expected) in [
            ("pods/shop/web", Some(Some("shop"))),
            ("services/specs/shop/web", Some(Some("shop"))),
            ("example.com/widgets/shop/a", Some(Some("shop"))),
            ("namespaces/shop", Some(None)),
            ("example.com/shop/a", Some(None)),
            ("another-cluster/pods/shop/web", None),
            ("health", None),
        ] {
            let key = format!("{DEFAULT_PREFIX}{path}");
            let place = Place::of(DEFAULT_PREFIX, key.as_bytes());
            assert_eq!(place.map(|place| place.namespace), expected, "{path}");
        }
    }
}
