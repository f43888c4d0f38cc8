//! Reads single values from a server's Prometheus metrics.

use std::time::SystemTime;

/// The response of `/metrics`.
pub struct Metrics {
    text: String,
    /// The server's time, in whole seconds.
    pub date: Option<SystemTime>,
}

impl Metrics {
    pub(super) fn new(text: String, date: Option<SystemTime>) -> Metrics {
        Metrics { text, date }
    }

    /// The value of a metric without labels.
    pub fn value(&self, name: &str) -> Option<f64> {
        self.samples(&format!("{name} ")).next()?.trim().parse().ok()
    }

    /// The value of a metric's first label.
    pub fn label(&self, name: &str, label: &str) -> Option<String> {
        let prefix = format!("{name}{{{label}=\"");
        let (value, _) = self.samples(&prefix).next()?.split_once('"')?;
        Some(value.to_string())
    }

    /// The upper bound of the histogram's bucket that contains this quantile. None if the histogram is empty.
    pub fn quantile(&self, name: &str, quantile: f64) -> Option<f64> {
        let bucket = |rest: &str| {
            let (bound, count) = rest.split_once("\"} ")?;
            Some((bound.parse::<f64>().ok()?, count.parse::<f64>().ok()?))
        };
        let prefix = format!("{name}_bucket{{le=\"");
        let buckets: Vec<(f64, f64)> = self.samples(&prefix).filter_map(bucket).collect();
        let (_, all) = *buckets.last()?;
        let (bound, _) = buckets.iter().find(|(_, count)| *count >= quantile * all)?;
        (all > 0.0).then_some(*bound)
    }

    /// The rest of each line that begins with `prefix`.
    fn samples<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a str> {
        self.text
            .lines()
            .filter_map(move |line| line.strip_prefix(prefix))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# TYPE a histogram\na_bucket{le=\"0.001\"} 50\na_bucket{le=\"0.016\"} 99\n\
                        a_bucket{le=\"+Inf\"} 100\nprocess_open_fds 12\nprocess_max_fds 1024\n\
                        pontoon_version{version=\"0.1.0\"} 1\nb_bucket{le=\"+Inf\"} 0\n";

    #[test]
    fn metrics_are_parsed() {
        let metrics = Metrics::new(TEXT.to_string(), None);
        assert_eq!(metrics.quantile("a", 0.99), Some(0.016));
        assert_eq!(metrics.quantile("a", 0.5), Some(0.001));
        assert_eq!(metrics.quantile("a", 0.999), Some(f64::INFINITY));
        assert_eq!(metrics.quantile("b", 0.99), None);
        assert_eq!(metrics.quantile("c", 0.99), None);
        assert_eq!(metrics.value("process_max_fds"), Some(1024.0));
        assert_eq!(metrics.label("pontoon_version", "version").unwrap(), "0.1.0");
    }
}
