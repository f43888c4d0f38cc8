//! Name constraints: a CA may be limited to certain DNS names and IP ranges (RFC 5280, 4.2.1.10).
//!
//! As in Go, they apply to the subject alternative names of every certificate below the CA, and not to its
//! subject. Go releases disagree on how email and URI constraints match, so a name that is subject to such a
//! constraint is rejected.

use std::mem::discriminant;
use std::net::IpAddr;

use super::certificate::Certificate;
use super::refusal::{Refusal, refuse};
use super::x509::{GeneralName, NameConstraints, is_domain, is_mailbox, uri};

/// Go's limit on the number of names multiplied by the number of constraints.
const MAX_COMPARISONS: usize = 250_000;
/// The prefix of an IPv4-mapped IPv6 address, such as `::ffff:127.0.0.1`.
const MAPPED: &[u8] = &[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff];

/// Checks the names of a certificate against the constraints of a CA above it.
pub fn check(
    ca: &Certificate<'_>,
    constraints: &NameConstraints<'_>,
    certificate: &Certificate<'_>,
) -> Result<(), Refusal> {
    let names = certificate.alternative_names();
    if names.len() * constraints.all().count() > MAX_COMPARISONS {
        return refuse!("{certificate} has too many names to check against CA {ca}; reissue it with fewer");
    }
    for name in names.iter().filter(|name| name.is_supported()) {
        let is_same_kind = |base: &&GeneralName<'_>| discriminant(*base) == discriminant(name);
        let permitted: Vec<_> = constraints.permitted.iter().filter(is_same_kind).collect();
        let excluded: Vec<_> = constraints.excluded.iter().filter(is_same_kind).collect();
        let is_constrained = !permitted.is_empty() || !excluded.is_empty();
        if is_constrained && matches!(name, GeneralName::Email(_) | GeneralName::Uri(_)) {
            return refuse!(
                "CA {ca} has email or URI name constraints, which are not supported; \
                 reissue {certificate} without email and URI names"
            );
        }
        let is_permitted = permitted.is_empty() || permitted.iter().any(|base| contains(base, name));
        if !is_comparable(name) || !is_permitted || excluded.iter().any(|base| overlaps(base, name)) {
            return refuse!(
                "{certificate} has a name that violates the name constraints of CA {ca}; \
                 reissue it with permitted names only"
            );
        }
    }
    Ok(())
}

/// Below a constrained CA, Go requires every name except an IP address to contain a domain.
fn is_comparable(name: &GeneralName<'_>) -> bool {
    match name {
        GeneralName::Dns(name) => is_domain(name),
        GeneralName::Email(mailbox) => is_mailbox(mailbox),
        GeneralName::Uri(text) => uri::host(text)
            .is_some_and(|host| is_domain(host) && !host.starts_with('[') && host.parse::<IpAddr>().is_err()),
        _ => true,
    }
}

fn contains(base: &GeneralName<'_>, name: &GeneralName<'_>) -> bool {
    match (base, name) {
        (GeneralName::Dns(domain), GeneralName::Dns(name)) => {
            let domain = domain.to_ascii_lowercase();
            let name = name.to_ascii_lowercase();
            // A leading dot excludes the domain itself.
            let is_at_label = |rest: &str| rest.is_empty() || rest.ends_with('.') || domain.starts_with('.');
            domain.is_empty() || name.strip_suffix(&domain).is_some_and(is_at_label)
        }
        (GeneralName::Ip(range), GeneralName::Ip(address)) => {
            // Go treats mapped addresses as a family of their own, so `::/0` does not permit them.
            range.starts_with(MAPPED) == address.starts_with(MAPPED) && is_in_range(address, range)
        }
        _ => false,
    }
}

/// Whether the name may stand for anything that `base` excludes.
fn overlaps(base: &GeneralName<'_>, name: &GeneralName<'_>) -> bool {
    match (base, name) {
        // As in Go, any first label that starts with `*` counts as a wildcard here.
        (GeneralName::Dns(host), GeneralName::Dns(pattern)) if pattern.starts_with('*') => {
            let parents = host.split_once('.').zip(pattern.split_once('.'));
            contains(base, name)
                || parents.is_some_and(|((_, one), (_, other))| one.eq_ignore_ascii_case(other))
        }
        // A mapped address is valid for its IPv4 address, so it must not evade an IPv4 range. In Go it does.
        (GeneralName::Ip(range), GeneralName::Ip(address)) => {
            is_in_range(address, range)
                || address
                    .strip_prefix(MAPPED)
                    .is_some_and(|v4| is_in_range(v4, range))
        }
        _ => contains(base, name),
    }
}

fn is_in_range(address: &[u8], range: &[u8]) -> bool {
    let (network, mask) = range.split_at(range.len() / 2);
    network.len() == address.len() && (0..mask.len()).all(|at| (network[at] ^ address[at]) & mask[at] == 0)
}

#[cfg(test)]
mod tests {
    use GeneralName::{Dns, Ip};

    use super::*;

    #[test]
    fn domains_match_by_whole_labels() {
        for (domain, name, expected) in [
            ("localhost", "localhost", true),
            ("localhost", "a.b.LOCALHOST", true),
            ("localhost", "notlocalhost", false),
            (".localhost", "a.localhost", true),
            (".localhost", "localhost", false),
            ("a.localhost", "*.localhost", false),
            ("", "localhost", true),
        ] {
            assert_eq!(contains(&Dns(domain), &Dns(name)), expected, "{domain} {name}");
        }
    }

    #[test]
    fn wildcard_cannot_cover_an_excluded_host() {
        assert!(overlaps(&Dns("a.localhost"), &Dns("*.localhost")));
        assert!(!overlaps(&Dns("a.b.localhost"), &Dns("*.localhost")));
    }

    #[test]
    fn addresses_match_within_their_family() {
        let range = Ip(&[127, 0, 0, 0, 255, 255, 255, 254]);
        assert!(contains(&range, &Ip(&[127, 0, 0, 1])));
        assert!(!contains(&range, &Ip(&[127, 0, 0, 2])));
        assert!(!contains(&Ip(&[0; 32]), &Ip(&[127, 0, 0, 1])));
    }
}
