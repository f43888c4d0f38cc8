//! Client requests, and the store operations that they cause.

use super::text::MetricsText;
use crate::metrics::{Counter, GRPC_CODES, MethodCalls, Metrics};

pub fn write(page: &mut MetricsText, metrics: &Metrics) {
    // The operations on the store (`state/counts.rs`).
    for (name, help, counter) in [
        (
            "range_total",
            "Ranges read on this member, by read requests and by applied commands.",
            &metrics.ranges,
        ),
        ("put_total", "Puts applied by this member.", &metrics.puts),
        (
            "delete_total",
            "Deletes applied by this member.",
            &metrics.deletes,
        ),
        (
            "txn_total",
            "Transactions with more than one range, put or delete.",
            &metrics.txns,
        ),
    ] {
        // Export both of the names that etcd has used for this metric.
        for prefix in ["etcd_mvcc", "etcd_debugging_mvcc"] {
            page.counter(&format!("{prefix}_{name}"), help, counter.get());
        }
    }
    page.counter(
        "etcd_server_health_success",
        "Successful /health checks.",
        metrics.health_successes.get(),
    );
    page.counter(
        "etcd_server_health_failures",
        "Failed /health checks.",
        metrics.health_failures.get(),
    );
    checks(page, metrics);
    page.counter(
        "etcd_network_client_grpc_received_bytes_total",
        "Bytes of messages received from clients.",
        metrics.client_received_bytes.get(),
    );
    page.counter(
        "etcd_network_client_grpc_sent_bytes_total",
        "Bytes of messages sent to clients.",
        metrics.client_sent_bytes.get(),
    );
    let name = "etcd_server_client_requests_total";
    page.head(
        "counter",
        name,
        "Client requests, by the version that the client reports.",
    );
    for (version, [unary, streams]) in metrics.versions() {
        for (kind, count) in [("unary", unary), ("stream", streams)] {
            page.sample(name, &[("client_api_version", &version), ("type", kind)], count);
        }
    }
    durations(page, &metrics.all_calls());
    calls(page, &metrics.all_calls());
}

/// Writes request durations under etcd's names. etcd has a separate histogram for ranges.
fn durations(page: &mut MetricsText, all: &[&MethodCalls]) {
    let timed = || {
        let each = all
            .iter()
            .filter_map(|calls| Some((calls, calls.durations.as_ref()?)));
        each.flat_map(|(calls, durations)| {
            durations
                .iter()
                .zip(["true", "false"])
                .map(|(took, ok)| (*calls, took, ok))
        })
    };
    let name = "etcd_server_request_duration_seconds";
    page.head("histogram", name, "Latency of key and lease requests.");
    for (calls, took, ok) in timed() {
        page.buckets(name, &[("success", ok), ("type", &calls.method)], took);
    }
    let name = "etcd_server_range_duration_seconds";
    page.head("histogram", name, "Latency of range requests.");
    for (_, took, ok) in timed().filter(|(calls, _, _)| calls.method == "Range") {
        page.buckets(name, &[("success", ok)], took);
    }
}

fn checks(page: &mut MetricsText, metrics: &Metrics) {
    let all = metrics.checks.all();
    let name = "etcd_server_healthcheck";
    page.head(
        "gauge",
        name,
        "Whether the last run of a /livez or /readyz check succeeded.",
    );
    for ((kind, check), results) in &all {
        page.sample(
            name,
            &[("name", check), ("type", kind)],
            u8::from(results.is_healthy),
        );
    }
    let name = "etcd_server_healthchecks_total";
    page.head("counter", name, "Results of /livez and /readyz checks.");
    for ((kind, check), results) in &all {
        for (status, count) in [("success", results.successes), ("error", results.failures)] {
            page.sample(
                name,
                &[("name", check), ("status", status), ("type", kind)],
                count,
            );
        }
    }
}

/// A per-method metric's name, help text and counter.
type Column = (&'static str, &'static str, fn(&MethodCalls) -> &Counter);

fn calls(page: &mut MetricsText, all: &[&MethodCalls]) {
    let kinds: [Column; 3] = [
        ("grpc_server_started_total", "RPCs started.", |calls| {
            &calls.started
        }),
        (
            "grpc_server_msg_received_total",
            "Messages received from clients.",
            |calls| &calls.received,
        ),
        (
            "grpc_server_msg_sent_total",
            "Messages sent to clients.",
            |calls| &calls.sent,
        ),
    ];
    for (name, help, counter) in kinds {
        page.head("counter", name, help);
        for calls in all {
            page.sample(name, &labels(calls), counter(calls).get());
        }
    }
    let name = "grpc_server_handled_total";
    page.head("counter", name, "RPCs completed, by status code.");
    for calls in all {
        for (code, count) in GRPC_CODES.iter().zip(&calls.handled) {
            let labels = [&[("grpc_code", *code)][..], &labels(calls)].concat();
            page.sample(name, &labels, count.get());
        }
    }
    let name = "grpc_server_handling_seconds";
    let timed: Vec<_> = all
        .iter()
        .filter_map(|calls| Some((calls, calls.handling.as_ref()?)))
        .collect();
    if !timed.is_empty() {
        page.head(
            "histogram",
            name,
            "Latency of RPCs; streams are measured until they end. Requires --metrics=extensive.",
        );
    }
    for (calls, handling) in timed {
        page.buckets(name, &labels(calls), handling);
    }
}

fn labels(calls: &MethodCalls) -> [(&str, &str); 3] {
    [
        ("grpc_method", &calls.method),
        ("grpc_service", &calls.service),
        ("grpc_type", calls.kind),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_is_counted_from_zero() {
        let mut page = MetricsText(String::new());
        write(&mut page, &Metrics::new(true));
        let sample = "grpc_server_handled_total{grpc_code=\"Unavailable\",grpc_method=\"Watch\",\
            grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"} 0\n";
        assert!(page.0.contains(sample), "{}", page.0);
        assert!(page.0.contains("grpc_server_handling_seconds_bucket"));
    }
}
