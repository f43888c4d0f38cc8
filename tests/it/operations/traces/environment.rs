//! OpenTelemetry's environment variables.

use super::collector::{Collector, REJECTED_HEADER, Span};
use super::{TRACE_ALL, lines};
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::process::wait_for;

const ATTRIBUTES: &str = "OTEL_RESOURCE_ATTRIBUTES";
const HEADERS: &str = "OTEL_EXPORTER_OTLP_HEADERS";
const TRACES_HEADERS: &str = "OTEL_EXPORTER_OTLP_TRACES_HEADERS";

/// Starts a member that traces all requests and logs everything, and sends it a request.
async fn start(collector: &Collector, flags: &[&str], variables: &[(&'static str, &str)]) -> Cluster {
    let address = format!(
        "--distributed-tracing-address=127.0.0.1:{}",
        collector.proxy.port()
    );
    let common = [
        "--enable-distributed-tracing",
        &address,
        TRACE_ALL,
        "--log-level=trace",
    ];
    let mut cluster = Cluster::prepare(1, &[&common, flags].concat()).await;
    for (name, value) in variables {
        cluster.env.push((name, value.to_string()));
    }
    cluster.spawn(0);
    cluster.await_ready().await;
    cluster.client(0).put("key", "value").await.unwrap();
    cluster
}

async fn first_span(collector: &Collector) -> Span {
    wait_for(PATIENCE, "a span", || async {
        collector.spans().await.into_iter().next()
    })
    .await
}

#[test]
#[ignore = "gate"]
async fn resource_attributes_are_exported_unless_a_flag_overrides_them() {
    let attributes = " zone = a%2Cb+c ,no value,raw=50%,service.name=x,service.instance.id=pod,\
                      service.version=7,twice=1,twice=2=3";
    for (flags, instance) in [
        (&[][..], "pod"),
        (&["--distributed-tracing-instance-id=first"], "first"),
    ] {
        let collector = Collector::in_process().await;
        let _cluster = start(&collector, flags, &[(ATTRIBUTES, attributes)]).await;
        let mut found = first_span(&collector).await.attributes;
        found.retain(|name, _| !name.starts_with("rpc."));
        let found: Vec<_> = found
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        let expected = format!(
            "raw=50% service.instance.id={instance} service.name=etcd service.version=7 twice=2=3 zone=a,b+c"
        );
        assert_eq!(found.join(" "), expected);
    }
}

#[test]
#[ignore = "gate"]
async fn headers_are_sent_and_never_logged() {
    let collector = Collector::in_process().await;
    let headers = "Authorization = Bearer%20hunter2== ,hunter2,bad=hunter2%zz,key-bin=%00%ff";
    let cluster = start(&collector, &[], &[(HEADERS, headers), (TRACES_HEADERS, " ")]).await;
    let headers = first_span(&collector).await.headers;
    assert_eq!(headers.get("authorization").unwrap(), "Bearer hunter2==");
    assert_eq!(
        headers.get_bin("key-bin").unwrap().to_bytes().unwrap(),
        b"\0\xff"[..]
    );
    assert!(!headers.contains_key("bad"));
    let warnings = lines(
        &cluster,
        0,
        "ignored an entry that is not a valid name=value pair",
    );
    let positions: Vec<_> = warnings.iter().map(|line| &line["position"]).collect();
    assert_eq!(positions, [2, 3]);
    assert!(!cluster.members[0].log().contains("hunter2"));
}

#[test]
#[ignore = "gate"]
async fn traces_headers_replace_the_general_headers() {
    let collector = Collector::in_process().await;
    let _cluster = start(&collector, &[], &[(HEADERS, "a=1,b=1"), (TRACES_HEADERS, "b=2")]).await;
    let headers = first_span(&collector).await.headers;
    assert!(!headers.contains_key("a"));
    assert_eq!(headers.get("b").unwrap(), "2");
}

#[test]
#[ignore = "gate"]
async fn header_quoted_by_the_collector_is_not_logged() {
    let collector = Collector::in_process().await;
    let cluster = start(
        &collector,
        &[],
        &[(HEADERS, &format!("{REJECTED_HEADER}=hunter2"))],
    )
    .await;
    cluster
        .await_logged(0, "the collector returned Unauthenticated")
        .await;
    assert!(!cluster.members[0].log().contains("hunter2"));
}
