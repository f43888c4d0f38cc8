//! The CORRUPT alarm, a second cluster, and damaged or diverged data.

use super::{Check, ClusterHealth, Finding, Reports};

pub(super) fn check(reports: Reports<'_>, health: &mut ClusterHealth) {
    let findings = &mut health.findings;
    if reports.has_alarm("CORRUPT") {
        let found = "CORRUPT: members have different data";
        let next = "start all voters, and once no data check fails, run pontoon alarm disarm; see pontoon explain \
                    corrupt";
        health.alarms.push(found.to_string());
        findings.push(Finding::fail(Check::Alarms, found, next));
    } else if !reports.has_alarm("NOSPACE") && reports.statuses().next().is_some() {
        findings.push(Finding::ok(Check::Alarms, "none"));
    }
    // Every voter reports the same cluster, so one of them is enough.
    let mut running = reports.running();
    if let Some((member, other)) = running.find_map(|(it, status)| Some((it, status.other_cluster.as_ref()?)))
    {
        let (found, next) = other.split_once(". ").unwrap_or((other, ""));
        findings.push(Finding::fail(
            Check::Clusters,
            format!("{}: {found}", member.label()),
            next,
        ));
    }
    if let Some(found) = reports.each(|status| status.mismatch.clone()) {
        let next = "start all voters, so that a majority can decide; see pontoon explain corrupt";
        findings.push(Finding::fail(Check::Data, found, next));
    }
    if let Some(found) = reports.each(|status| status.damaged.clone()) {
        let next = "these versions cannot be read: start all members, as one may have a copy; if none has, \
                    overwrite or delete each key, and compact. The member's log names the keys";
        findings.push(Finding::fail(Check::Damage, found, next).with_compaction_warning());
    }
    if let Some(found) = reports.each(|status| status.repair.clone()) {
        let next = "check that member's disk and memory; a restart clears this warning";
        findings.push(Finding::warn(Check::Repair, found, next));
    }
}
