//! The settings of distributed tracing.

use anyhow::{Context, ensure};
use http::uri::Authority;

use super::sources::Values;

/// Where traces are sent, and which requests are traced.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(not(feature = "otlp"), allow(dead_code))]
pub struct Tracing {
    /// `--distributed-tracing-address`, as `host:port`.
    pub address: String,
    /// `--distributed-tracing-service-name`.
    pub service_name: String,
    /// `--distributed-tracing-instance-id`.
    pub instance_id: Option<String>,
    /// `--name`, the instance ID unless a flag or the environment sets one.
    pub member_name: String,
    /// `--distributed-tracing-sampling-rate`: at most a million.
    pub samples_per_million: u32,
}

impl Values {
    /// Validates the tracing settings. Returns `None` if tracing is off.
    pub(super) fn tracing(&self) -> anyhow::Result<Option<Tracing>> {
        let name = "distributed-tracing-address";
        let tracing = Tracing {
            address: collector_address(self.get(name)).with_context(|| self.label(name))?,
            service_name: self.get("distributed-tracing-service-name").to_string(),
            instance_id: self.optional("distributed-tracing-instance-id"),
            member_name: self.get("name").to_string(),
            samples_per_million: self.number("distributed-tracing-sampling-rate")?,
        };
        Ok(self.boolean("enable-distributed-tracing").then_some(tracing))
    }
}

/// Accepts `host:port`, as etcd does, and `http://host:port`, as other OTLP exporters do.
fn collector_address(text: &str) -> anyhow::Result<String> {
    ensure!(
        !text.starts_with("https://"),
        "traces are sent without TLS: use the host:port of a plaintext collector, such as a local agent"
    );
    let address = text.strip_prefix("http://").unwrap_or(text).trim_end_matches('/');
    let is_valid = |parsed: Authority| !parsed.host().is_empty() && parsed.port().is_some();
    ensure!(
        !address.contains('@') && address.parse().is_ok_and(is_valid),
        "expected host:port, such as localhost:4317"
    );
    Ok(address.to_string())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::config::tests::{config_of, gather, refusal};

    #[test]
    fn defaults_match_etcd() {
        let config = config_of(&[]);
        assert_eq!(config.tracing, None);
        assert_eq!(config.slow_request, Duration::from_millis(300));
        assert_eq!(config.slow_apply, Duration::from_millis(100));
        let values = gather(&["--enable-distributed-tracing", "--name=n1"], &[]).unwrap();
        let expected = Tracing {
            address: "localhost:4317".to_string(),
            service_name: "etcd".to_string(),
            instance_id: None,
            member_name: "n1".to_string(),
            samples_per_million: 0,
        };
        assert_eq!(values.config().unwrap().tracing, Some(expected));
        assert!(values.warnings().is_empty());
    }

    #[test]
    fn collector_address_requires_host_and_port() {
        for (given, address) in [("[::1]:4317", "[::1]:4317"), ("http://otel:1/", "otel:1")] {
            assert_eq!(collector_address(given).unwrap(), address);
        }
        for bad in [
            "otel",
            ":4317",
            "otel:x",
            "otel:65536",
            "a:b@otel:1",
            "otel:1/v1",
            "unix://a:1",
        ] {
            assert!(collector_address(bad).is_err(), "{bad}");
        }
        assert!(refusal(&["--distributed-tracing-address=https://otel:1"]).contains("without TLS"));
    }

    #[test]
    fn sampling_rate_is_at_most_a_million() {
        for rate in ["-1", "1000001"] {
            let error = refusal(&["--distributed-tracing-sampling-rate", rate]);
            assert!(error.ends_with("from 0 to 1000000"), "{error}");
        }
    }
}
