//! Checks the Prometheus alerts against the troubleshooting page.

use std::path::Path;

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
