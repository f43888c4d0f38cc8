//! Prometheus' text format: name, type and description of each metric, then its samples, one per line.
//!
//! `prometheus-client` is not used, because it appends `_total` to every counter, and some of etcd's counters
//! lack that suffix.

use std::fmt::{Display, Write};

use crate::metrics::Histogram;

/// The metrics page being built.
pub struct MetricsText(pub String);

impl MetricsText {
    /// Writes the header of a metric.
    pub fn head(&mut self, kind: &str, name: &str, help: &str) {
        // Writing to memory does not fail.
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    /// One sample.
    pub fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        let labels: Vec<String> = labels
            .iter()
            .map(|(label, text)| format!("{label}=\"{}\"", escape(text)))
            .collect();
        let _ = if labels.is_empty() {
            writeln!(self.0, "{name} {value}")
        } else {
            writeln!(self.0, "{name}{{{}}} {value}", labels.join(","))
        };
    }

    /// A value that can rise and fall.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.head("gauge", name, help);
        self.sample(name, &[], value);
    }

    /// A value that only rises.
    pub fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.head("counter", name, help);
        self.sample(name, &[], value);
    }

    /// A constant 1 with information in a label.
    pub fn info(&mut self, name: &str, help: &str, label: &str, text: &str) {
        self.head("gauge", name, help);
        self.sample(name, &[(label, text)], 1);
    }

    /// A distribution of durations.
    pub fn histogram(&mut self, name: &str, help: &str, histogram: &Histogram) {
        self.head("histogram", name, help);
        self.buckets(name, &[], histogram);
    }

    /// The samples of one histogram. Several can share a header.
    pub fn buckets(&mut self, name: &str, labels: &[(&str, &str)], histogram: &Histogram) {
        let cumulative = histogram.cumulative();
        for (bound, count) in &cumulative {
            let bound = if bound.is_finite() {
                bound.to_string()
            } else {
                "+Inf".to_string()
            };
            let labels = [labels, &[("le", &bound)]].concat();
            self.sample(&format!("{name}_bucket"), &labels, count);
        }
        self.sample(&format!("{name}_sum"), labels, histogram.sum());
        let count = cumulative.last().map_or(0, |(_, count)| *count);
        self.sample(&format!("{name}_count"), labels, count);
    }
}

/// Escapes a label value.
fn escape(text: &str) -> String {
    text.replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_follows_prometheus_text_format() {
        let mut page = MetricsText(String::new());
        page.gauge("a_bytes", "How \"big\".", 7);
        page.info("b", "Who.", "name", "x\"\\\n");
        let histogram = Histogram::new(500, 2);
        histogram.observe(std::time::Duration::from_millis(1));
        page.head("histogram", "c_seconds", "Long.");
        page.buckets("c_seconds", &[("k", "v")], &histogram);
        let expected = "# HELP a_bytes How \"big\".\n# TYPE a_bytes gauge\na_bytes 7\n\
            # HELP b Who.\n# TYPE b gauge\nb{name=\"x\\\"\\\\\\n\"} 1\n\
            # HELP c_seconds Long.\n# TYPE c_seconds histogram\n\
            c_seconds_bucket{k=\"v\",le=\"0.0005\"} 0\nc_seconds_bucket{k=\"v\",le=\"0.001\"} 1\n\
            c_seconds_bucket{k=\"v\",le=\"+Inf\"} 1\nc_seconds_sum{k=\"v\"} 0.001\nc_seconds_count{k=\"v\"} 1\n";
        assert_eq!(page.0, expected);
    }
}
