//! Warns about members whose client port is open to other machines.

use super::{Check, Finding};
use crate::status::exposure::{Exposure, RISKS, Risk};
use crate::status::member_snapshot::MemberSnapshot;

/// One finding for each risk that members have, or one that passed.
pub fn exposure_findings(members: &[MemberSnapshot]) -> Vec<Finding> {
    let reports = members
        .iter()
        .filter_map(|member| Some((member.label(), member.running()?.exposure.as_ref()?)));
    let reports = Vec::from_iter(reports);
    let warnings = Vec::from_iter(RISKS.iter().filter_map(|risk| warning(risk, &reports)));
    if reports.is_empty() || !warnings.is_empty() {
        return warnings;
    }
    // etcd, earlier releases and members that are down report nothing, so name those that were checked.
    let names = Vec::from_iter(reports.into_iter().map(|(name, _)| name)).join(", ");
    let found = format!("the client port is local, or requires TLS and credentials: {names}");
    vec![Finding::ok(Check::Access, found)]
}

fn warning(risk: &Risk, reports: &[(String, &Exposure)]) -> Option<Finding> {
    let describe = |(name, exposure): &(String, &Exposure)| {
        let addresses = (risk.addresses)(exposure).join(" and ");
        (!addresses.is_empty()).then(|| format!("{name} on {addresses}"))
    };
    let members = Vec::from_iter(reports.iter().filter_map(describe)).join(", ");
    let found = format!("{}: {members}", risk.problem);
    (!members.is_empty()).then(|| Finding::warn(Check::Access, found, risk.fix))
}
