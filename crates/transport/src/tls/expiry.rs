//! When the certificates of a port or of a client expire. Times are seconds since the Unix epoch.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;

use super::x509::Fields;

/// A client certificate that is valid for less than this is always about to expire, and is renewed automatically.
const MIN_LIFETIME_SECONDS: i64 = 28 * 86_400;
/// Beyond this, the certificates that expire last are forgotten.
const MAX_CLIENTS: usize = 1024;

/// The expiry of one side's own certificate, and of the CAs that it trusts.
#[derive(Debug, Clone, Default)]
pub struct Expiry {
    /// The earliest in its chain.
    pub own: Option<i64>,
    authorities: Vec<i64>,
}

impl Expiry {
    pub(super) fn of(chain: &[CertificateDer<'_>], authorities: &[CertificateDer<'_>]) -> Expiry {
        let not_after = |certificate| Some(validity(certificate)?.1);
        Expiry {
            own: chain.iter().filter_map(not_after).min(),
            authorities: authorities.iter().filter_map(not_after).collect(),
        }
    }

    /// The next expiry of a CA. One that has expired counts only if all have, because a bundle often keeps them.
    pub fn authority(&self, now: i64) -> Option<i64> {
        let all = self.authorities.iter().copied();
        all.clone().filter(|expiry| *expiry >= now).min().or(all.max())
    }
}

fn validity(certificate: &CertificateDer<'_>) -> Option<(i64, i64)> {
    Fields::split(certificate)?.decode_validity()
}

/// The expiry of the newest certificate that each client has presented, by common name.
#[derive(Default)]
pub(super) struct ClientExpiries(Mutex<BTreeMap<String, i64>>);

impl ClientExpiries {
    pub fn record(&self, name: &str, certificate: &CertificateDer<'_>) {
        let Some((not_before, not_after)) = validity(certificate) else {
            return;
        };
        let mut clients = self.0.lock();
        if not_after - not_before < MIN_LIFETIME_SECONDS {
            clients.remove(name);
            return;
        }
        let known = clients.entry(name.to_string()).or_default();
        *known = not_after.max(*known);
        if clients.len() > MAX_CLIENTS {
            let latest = clients.values().copied().max();
            clients.retain(|_, expiry| Some(*expiry) != latest);
        }
    }

    /// The client whose certificate expires next, among those that `is_wanted` selects.
    pub fn next(&self, now: i64, is_wanted: impl Fn(&str) -> bool) -> Option<(String, i64)> {
        let mut clients = self.0.lock();
        // Such a client cannot connect, so its renewal might never be seen here.
        clients.retain(|_, expiry| *expiry >= now);
        let wanted = clients.iter().filter(|(name, _)| is_wanted(name));
        let (name, expiry) = wanted.min_by_key(|(_, expiry)| **expiry)?;
        Some((name.clone(), *expiry))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_ca_counts_only_if_no_other_is_valid() {
        let expiry = Expiry {
            own: None,
            authorities: vec![30, 10, 20],
        };
        assert_eq!(
            [5, 15, 35].map(|now| expiry.authority(now)),
            [10, 20, 30].map(Some)
        );
    }
}
