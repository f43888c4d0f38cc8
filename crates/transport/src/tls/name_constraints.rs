//! Name constraints: a CA may be limited to certain DNS names and IP ranges (RFC 5280, 4.2.1.10).
//!
//! As in Go, they apply to the subject alternative names of every certificate below the CA, and not to its
//! subject. Go releases disagree on how email and URI constraints match, so a name that is subject to such a
//! constraint is rejected.

use std::mem::discriminant;
use std::net::IpAddr;

use x509_parser::extensions::{GeneralName, GeneralSubtree, NameConstraints};

use super::certificate::{Certificate, is_domain, matches_host, uri_host};
use super::refusal::{Refusal, refuse};

/// Go's limit on the number of names multiplied by the number of constraints.
const MAX_COMPARISONS: usize = 250_000;

/// Whether Go evaluates this kind of name. It ignores the others, unless they are critical.
pub fn is_supported(name: &GeneralName<'_>) -> bool {
    use GeneralName::{DNSName, IPAddress, RFC822Name, URI};
    matches!(name, DNSName(_) | IPAddress(_) | RFC822Name(_) | URI(_))
}

/// The permitted and the excluded names.
pub fn all<'a>(constraints: &'a NameConstraints<'a>) -> impl Iterator<Item = &'a GeneralName<'a>> {
    bases(&constraints.permitted_subtrees).chain(bases(&constraints.excluded_subtrees))
}

fn bases<'a>(subtrees: &'a Option<Vec<GeneralSubtree<'a>>>) -> impl Iterator<Item = &'a GeneralName<'a>> {
    subtrees.iter().flatten().map(|subtree| &subtree.base)
}

/// Whether the extension is well-formed.
pub fn are_valid(constraints: &NameConstraints<'_>) -> bool {
    let is_valid = |base: &GeneralName<'_>| match base {
        GeneralName::DNSName(domain) | GeneralName::RFC822Name(domain) | GeneralName::URI(domain) => {
            domain.is_empty() || is_domain(domain.strip_prefix('.').unwrap_or(domain))
        }
        GeneralName::IPAddress(range) => {
            let mask = &range[range.len() / 2..];
            let bits = mask
                .iter()
                .flat_map(|byte| (0..8).rev().map(move |bit| byte >> bit & 1));
            matches!(range.len(), 8 | 32) && bits.is_sorted_by(|high, low| high >= low)
        }
        GeneralName::Invalid(..) => false,
        _ => true,
    };
    all(constraints).next().is_some() && all(constraints).all(is_valid)
}

/// Checks the names of a certificate against the constraints of a CA above it.
pub fn check(
    ca: &Certificate<'_>,
    constraints: &NameConstraints<'_>,
    certificate: &Certificate<'_>,
) -> Result<(), Refusal> {
    let names = certificate.alternative_names();
    if names.len() * all(constraints).count() > MAX_COMPARISONS {
        return refuse!("{certificate} has too many names to check against CA {ca}; reissue it with fewer");
    }
    if !all(constraints).any(is_supported) {
        return Ok(());
    }
    for name in names.iter().filter(|name| is_supported(name)) {
        let is_same_kind = |base: &&GeneralName<'_>| discriminant(*base) == discriminant(name);
        let permitted: Vec<_> = bases(&constraints.permitted_subtrees)
            .filter(is_same_kind)
            .collect();
        let excluded: Vec<_> = bases(&constraints.excluded_subtrees)
            .filter(is_same_kind)
            .collect();
        let is_constrained = !permitted.is_empty() || !excluded.is_empty();
        if is_constrained && matches!(name, GeneralName::RFC822Name(_) | GeneralName::URI(_)) {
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
        GeneralName::DNSName(name) => is_domain(name),
        GeneralName::RFC822Name(mailbox) => mailbox.split_once('@').is_some_and(|(local, domain)| {
            is_domain(local) && is_domain(domain) && !local.contains(|c| "\"(),:;<>[\\]".contains(c))
        }),
        GeneralName::URI(uri) => {
            uri_host(uri).is_some_and(|host| !host.starts_with('[') && host.parse::<IpAddr>().is_err())
        }
        _ => true,
    }
}

fn contains(base: &GeneralName<'_>, name: &GeneralName<'_>) -> bool {
    match (base, name) {
        (GeneralName::DNSName(domain), GeneralName::DNSName(name)) => {
            let domain = domain.to_ascii_lowercase();
            let name = name.to_ascii_lowercase();
            // A leading dot excludes the domain itself.
            let is_at_label = |rest: &str| rest.is_empty() || rest.ends_with('.') || domain.starts_with('.');
            domain.is_empty() || name.strip_suffix(&domain).is_some_and(is_at_label)
        }
        (GeneralName::IPAddress(range), GeneralName::IPAddress(address)) => {
            let (network, mask) = range.split_at(range.len() / 2);
            network.len() == address.len()
                && (0..mask.len()).all(|at| (network[at] ^ address[at]) & mask[at] == 0)
        }
        _ => false,
    }
}

/// A wildcard is also excluded if it matches an excluded host.
fn overlaps(base: &GeneralName<'_>, name: &GeneralName<'_>) -> bool {
    contains(base, name)
        || matches!((base, name), (GeneralName::DNSName(host), GeneralName::DNSName(name)) if matches_host(name, host))
}

#[cfg(test)]
mod tests {
    use GeneralName::{DNSName, IPAddress};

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
            assert_eq!(
                contains(&DNSName(domain), &DNSName(name)),
                expected,
                "{domain} {name}"
            );
        }
    }

    #[test]
    fn wildcard_cannot_cover_an_excluded_host() {
        assert!(overlaps(&DNSName("a.localhost"), &DNSName("*.localhost")));
        assert!(!overlaps(&DNSName("a.b.localhost"), &DNSName("*.localhost")));
    }

    #[test]
    fn addresses_match_within_their_family() {
        let range = IPAddress(&[127, 0, 0, 0, 255, 255, 255, 254]);
        assert!(contains(&range, &IPAddress(&[127, 0, 0, 1])));
        assert!(!contains(&range, &IPAddress(&[127, 0, 0, 2])));
        assert!(!contains(&IPAddress(&[0; 32]), &IPAddress(&[127, 0, 0, 1])));
    }
}
