//! Checks the Prometheus alerts against the troubleshooting page and the health checks.

use std::path::Path;

use pontoon_proto::status::health::{MAX_USED_PERCENT, MIN_CERTIFICATE_DAYS};

use super::manual::has_section;

const PAGE: &str = "docs/operating/troubleshooting.md";

#[test]
fn every_alert_points_to_a_troubleshooting_section() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let rules = std::fs::read_to_string(root.join("deploy/prometheus/rules.yml")).unwrap();
    let alerts: Vec<&str> = rules.split("- alert: ").skip(1).collect();
    assert!(alerts.len() > 20, "only {alerts:?}");
    let prefix = format!("runbook: {PAGE}#");
    for alert in alerts {
        let name = alert.lines().next().unwrap();
        let section = alert.lines().find_map(|line| line.trim().strip_prefix(&prefix));
        let section = section.unwrap_or_else(|| panic!("{name} has no runbook annotation"));
        assert!(
            has_section(&root.join(PAGE), section),
            "{name}: {PAGE} has no section {section}"
        );
    }
}

#[test]
fn alerts_have_the_thresholds_of_the_health_checks() {
    let rules = include_str!("../../../deploy/prometheus/rules.yml");
    let used = format!("> {}\n", MAX_USED_PERCENT as f64 / 100.0);
    for (name, threshold) in [
        ("PontoonQuotaNearlyUsed", used.as_str()),
        ("PontoonMemoryShort", &used),
        (
            "PontoonCertificateExpires",
            &format!("< {MIN_CERTIFICATE_DAYS} * 86400"),
        ),
        ("PontoonArchiveLag", "pontoon_archive_late"),
        ("PontoonArchiveIncomplete", "pontoon_archive_late"),
    ] {
        let alert = rules.split("- alert: ").find(|alert| alert.starts_with(name));
        assert!(alert.unwrap().contains(threshold), "{name} lacks {threshold}");
    }
}
