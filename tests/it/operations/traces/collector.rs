//! OTLP collectors on loopback, behind a proxy that can make them fail.

use std::collections::BTreeMap;
use std::process::Command;
use std::sync::{Arc, Mutex};

use base64::prelude::{BASE64_STANDARD, Engine};
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value as Attribute;
use serde_json::Value;
use tokio::task::JoinSet;
use tonic::metadata::MetadataMap;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

use crate::support::http;
use crate::support::memory::memory_dir;
use crate::support::process::{PATIENCE, Process, free_listener, free_port, wait_for};
use crate::support::programs::require;
use crate::support::proxy::Proxy;

/// The in-process collector rejects an export with this header, and quotes the value in its error.
pub const REJECTED_HEADER: &str = "expired-key";

/// A span that a collector has received. IDs are hexadecimal.
#[derive(Debug, Clone)]
pub struct Span {
    pub trace: String,
    pub id: String,
    pub parent: String,
    pub name: String,
    /// Nanoseconds since the Unix epoch.
    pub start: u64,
    pub end: u64,
    pub is_error: bool,
    /// The attributes of the span and of its resource.
    pub attributes: BTreeMap<String, String>,
    /// Every field of the span and its resource, for searching.
    pub text: String,
    /// The headers of the export request. Only the in-process collector records them.
    pub headers: MetadataMap,
}

pub struct Collector {
    pub proxy: Proxy,
    kind: Kind,
}

enum Kind {
    InProcess { spans: Received, _server: JoinSet<()> },
    Agent { url: String, _process: Process },
}

impl Collector {
    /// A minimal collector in this process.
    pub async fn in_process() -> Collector {
        let listener = free_listener();
        let port = listener.local_addr().unwrap().port();
        listener.set_nonblocking(true).unwrap();
        let incoming = TcpIncoming::from(tokio::net::TcpListener::from_std(listener).unwrap());
        let spans = Received::default();
        let service = TraceServiceServer::new(spans.clone());
        let mut server = JoinSet::new();
        server.spawn(async {
            let serving = tonic::transport::Server::builder().serve_with_incoming(service, incoming);
            serving.await.unwrap();
        });
        Collector {
            proxy: Proxy::start(port).await,
            kind: Kind::InProcess {
                spans,
                _server: server,
            },
        }
    }

    /// Datadog's APM test agent. Its OTLP receiver uses Google's gRPC and protobuf libraries, so it shares no
    /// code with the exporter. Without an API key or an upstream agent, it sends nothing anywhere.
    pub async fn agent() -> Collector {
        let dir = memory_dir();
        let [apm_port, http_port, grpc_port] = [(); 3].map(|()| free_port());
        let mut command = Command::new(require("ddapm-test-agent"));
        command
            .env_clear()
            .env("HOME", dir.path())
            .current_dir(dir.path());
        command.args([
            "--host=127.0.0.1",
            "--dd-site=localhost",
            "--disable-llmobs-data-forwarding",
        ]);
        command.arg(format!("--port={apm_port}"));
        command.arg(format!("--otlp-http-port={http_port}"));
        command.arg(format!("--otlp-grpc-port={grpc_port}"));
        let process = Process::spawn(command, dir);
        // The gRPC port opens first.
        wait_for(PATIENCE, "the agent to listen", || async {
            tokio::net::TcpStream::connect(("127.0.0.1", http_port))
                .await
                .ok()
        })
        .await;
        Collector {
            proxy: Proxy::start(grpc_port).await,
            kind: Kind::Agent {
                url: format!("http://127.0.0.1:{http_port}"),
                _process: process,
            },
        }
    }

    /// All spans so far.
    pub async fn spans(&self) -> Vec<Span> {
        match &self.kind {
            Kind::InProcess { spans, .. } => spans.0.lock().unwrap().clone(),
            Kind::Agent { url, .. } => from_json(&http::get(url, "/test/session/traces").await.json()),
        }
    }
}

#[derive(Clone, Default)]
struct Received(Arc<Mutex<Vec<Span>>>);

#[tonic::async_trait]
impl TraceService for Received {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let headers = request.metadata().clone();
        if let Some(key) = headers.get(REJECTED_HEADER) {
            return Err(Status::unauthenticated(format!("{key:?} has expired")));
        }
        let attribute = |pair: &KeyValue| match pair.value.clone().and_then(|value| value.value) {
            Some(Attribute::StringValue(text)) => (pair.key.clone(), text),
            Some(Attribute::IntValue(number)) => (pair.key.clone(), number.to_string()),
            other => (pair.key.clone(), format!("{other:?}")),
        };
        for group in request.into_inner().resource_spans {
            let resource = group.resource.unwrap_or_default();
            let spans = group.scope_spans.into_iter().flat_map(|scope| scope.spans);
            self.0.lock().unwrap().extend(spans.map(|span| {
                Span {
                    trace: hex(&span.trace_id),
                    id: hex(&span.span_id),
                    parent: hex(&span.parent_span_id),
                    start: span.start_time_unix_nano,
                    end: span.end_time_unix_nano,
                    is_error: span.status.as_ref().is_some_and(|status| status.code == 2),
                    attributes: resource
                        .attributes
                        .iter()
                        .chain(&span.attributes)
                        .map(attribute)
                        .collect(),
                    text: format!("{resource:?} {span:?}"),
                    name: span.name,
                    headers: headers.clone(),
                }
            }));
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

/// Parses a list of export requests in protobuf's JSON mapping.
fn from_json(requests: &Value) -> Vec<Span> {
    fn items(list: &Value) -> impl Iterator<Item = &Value> {
        list.as_array().into_iter().flatten()
    }
    let text = |value: &Value| value.as_str().unwrap_or_default().to_string();
    let id = |value: &Value| hex(&BASE64_STANDARD.decode(text(value)).unwrap());
    let attribute = |pair: &Value| {
        let value = text(&pair["value"]["string_value"]) + &text(&pair["value"]["int_value"]);
        (text(&pair["key"]), value)
    };
    let mut spans = Vec::new();
    for group in items(requests).flat_map(|request| items(&request["resource_spans"])) {
        let resource = &group["resource"];
        for span in items(&group["scope_spans"]).flat_map(|scope| items(&scope["spans"])) {
            let attributes = items(&resource["attributes"]).chain(items(&span["attributes"]));
            spans.push(Span {
                trace: id(&span["trace_id"]),
                id: id(&span["span_id"]),
                parent: id(&span["parent_span_id"]),
                name: text(&span["name"]),
                start: text(&span["start_time_unix_nano"]).parse().unwrap(),
                end: text(&span["end_time_unix_nano"]).parse().unwrap(),
                is_error: span["status"]["code"] == "STATUS_CODE_ERROR",
                attributes: attributes.map(attribute).collect(),
                text: format!("{resource} {span}"),
                headers: MetadataMap::new(),
            });
        }
    }
    spans
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
