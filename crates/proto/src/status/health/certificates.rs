//! Early warnings about certificates that expire.

use super::{Check, ClusterHealth, Finding, Reports};
use crate::status::member::MemberStatus;

/// A certificate that expires sooner than this causes a warning.
pub const MIN_CERTIFICATE_DAYS: i64 = 14;
const DAY_S: i64 = 86_400;

pub(super) fn check(reports: Reports<'_>, health: &mut ClusterHealth) {
    for finding in reports.merged(certificate) {
        health.warnings.push(finding.found.clone());
        health.findings.push(finding);
    }
}

fn certificate(status: &MemberStatus) -> Option<Finding> {
    let left_s = status.resources.certificate_expires? - (status.now / 1000) as i64;
    let name = status.resources.expiring_certificate.as_deref();
    expiring_certificate(name.unwrap_or("its certificate"), left_s)
}

/// The warning about a certificate with this many seconds left, if it deserves one.
pub fn expiring_certificate(name: &str, left_s: i64) -> Option<Finding> {
    let found = match left_s.div_euclid(DAY_S) {
        MIN_CERTIFICATE_DAYS.. => return None,
        0 => format!("{name} expires within a day"),
        days @ 1.. => format!("{name} expires in {days} days"),
        _ => format!("{name} has expired"),
    };
    let next =
        "renew it, for example with pontoon cert, and replace its file, which members reload automatically";
    Some(Finding::warn(Check::Certificates, found, next))
}
