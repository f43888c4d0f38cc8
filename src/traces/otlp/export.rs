//! Sends finished spans to the collector in batches, as OTLP over gRPC.
//!
//! A request only adds its spans to a bounded queue. Encoding, name lookups and the connection run on a
//! dedicated thread, so a slow or dead collector costs spans and nothing else. A batch that fails is not sent
//! again.
//!
//! The SDK's own batch processor is not used, because it reports failures only through the SDK's internal
//! log, without a rate limit, and blocks its caller at shutdown.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use opentelemetry::Context;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_client::TraceServiceClient;
use opentelemetry_proto::transform::common::tonic::ResourceAttributesWithSchema;
use opentelemetry_proto::transform::trace::tonic::group_spans_by_resource_and_scope;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{Span, SpanData, SpanProcessor};
use pontoon_transport::root_cause::root_cause;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use crate::tasks::log_limit::LogLimit;
use crate::traces::DROPPED_SPANS;

/// Maximum spans waiting for export: a few megabytes, as no part of a span is unbounded. When the queue is
/// full, new spans are dropped.
const QUEUE_CAPACITY: usize = 8192;
/// Maximum spans per request, which keeps it far below the 4 MiB that collectors accept by default.
const BATCH_MAX: usize = 512;
/// The pause after a batch that was not full. Spans accumulate meanwhile, without waking the thread.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// The time limit for a batch, including any connection setup.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a failed batch.
const FAILURE_DELAY: Duration = Duration::from_secs(1);
/// The longest that the final export delays shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Dropped spans are logged at most this often.
const LOG_SECONDS: u64 = 60;

/// Owns the export thread.
#[derive(Debug)]
pub struct Exporter {
    /// Set to start the final export. The export task holds the only receiver until it exits.
    closing: watch::Sender<bool>,
    /// `None` once dropped.
    runtime: Option<Runtime>,
}

impl Exporter {
    /// Starts exporting to `address`, which is `host:port`. Returns the queue for the spans too.
    pub fn start(
        address: &str,
        headers: MetadataMap,
        resource: &Resource,
    ) -> anyhow::Result<(Exporter, SpanQueue)> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?.connect_timeout(EXPORT_TIMEOUT);
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("trace export")
            .enable_all()
            .build()?;
        let (spans, queued) = mpsc::channel(QUEUE_CAPACITY);
        let (closing, is_closing) = watch::channel(false);
        let dropped = Arc::<AtomicU64>::default();
        let collector = Collector {
            address: address.to_string(),
            endpoint,
            headers,
            client: None,
            resource: resource.into(),
            dropped: dropped.clone(),
            last_failure: None,
            log: LogLimit::default(),
        };
        runtime.spawn(collector.run(queued, is_closing));
        let exporter = Exporter {
            closing,
            runtime: Some(runtime),
        };
        Ok((exporter, SpanQueue { spans, dropped }))
    }

    /// Closes the queue, and waits until its spans are sent, for at most [`FLUSH_TIMEOUT`].
    pub async fn close(&self) {
        self.closing.send_replace(true);
        if timeout(FLUSH_TIMEOUT, self.closing.closed()).await.is_err() {
            tracing::warn!("dropped the last spans: the trace collector did not respond before shutdown");
        }
    }
}

impl Drop for Exporter {
    fn drop(&mut self) {
        // An ordinary drop would block, which panics inside another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Receives finished spans from the SDK. It never blocks.
#[derive(Debug)]
pub struct SpanQueue {
    spans: mpsc::Sender<SpanData>,
    dropped: Arc<AtomicU64>,
}

impl SpanProcessor for SpanQueue {
    fn on_start(&self, _: &mut Span, _: &Context) {}

    fn on_end(&self, span: SpanData) {
        if self.spans.try_send(span).is_err() {
            count_dropped(&self.dropped, 1);
        }
    }

    // These two would have to block. `Exporter::close` flushes instead.

    fn force_flush(&self) -> OTelSdkResult {
        Ok(())
    }

    fn shutdown_with_timeout(&self, _: Duration) -> OTelSdkResult {
        Ok(())
    }
}

fn count_dropped(since_last_line: &AtomicU64, spans: u64) {
    since_last_line.fetch_add(spans, Ordering::Relaxed);
    DROPPED_SPANS.fetch_add(spans, Ordering::Relaxed);
}

/// The client side of the collector.
struct Collector {
    address: String,
    endpoint: Endpoint,
    /// Sent with every batch. The values are secrets.
    headers: MetadataMap,
    /// `None` after a failure, so that a connection to a host that has vanished is not used again.
    client: Option<TraceServiceClient<Channel>>,
    resource: ResourceAttributesWithSchema,
    /// Spans that were lost since the last log line.
    dropped: Arc<AtomicU64>,
    /// Why the last of those spans could not be sent. `None` if they only overflowed the queue.
    last_failure: Option<String>,
    log: LogLimit<LOG_SECONDS>,
}

impl Collector {
    async fn run(mut self, mut queue: mpsc::Receiver<SpanData>, mut closing: watch::Receiver<bool>) {
        loop {
            let mut batch = Vec::new();
            tokio::select! {
                biased;
                _ = closing.wait_for(|closing| *closing), if !queue.is_closed() => {
                    queue.close();
                    continue;
                }
                _ = queue.recv_many(&mut batch, BATCH_MAX) => {}
            }
            let count = batch.len();
            if count == 0 {
                return;
            }
            let pause = match self.send(batch).await {
                Ok(()) => (count < BATCH_MAX).then_some(BATCH_DELAY),
                Err(why) => {
                    count_dropped(&self.dropped, count as u64);
                    self.last_failure = Some(why);
                    Some(FAILURE_DELAY)
                }
            };
            self.log_dropped();
            if let Some(pause) = pause {
                // The final export does not pause.
                let _ = timeout(pause, closing.wait_for(|closing| *closing)).await;
            }
        }
    }

    async fn send(&mut self, batch: Vec<SpanData>) -> Result<(), String> {
        let mut request = Request::new(ExportTraceServiceRequest {
            resource_spans: group_spans_by_resource_and_scope(batch, &self.resource),
        });
        *request.metadata_mut() = self.headers.clone();
        let connect = || TraceServiceClient::new(self.endpoint.connect_lazy());
        let mut client = self.client.take().unwrap_or_else(connect);
        timeout(EXPORT_TIMEOUT, client.export(request))
            .await
            .map_err(|_| format!("no response within {EXPORT_TIMEOUT:?}"))?
            .map_err(|status| self.describe(&status))?;
        self.client = Some(client);
        Ok(())
    }

    /// The reason for a failed export. A collector's own message is omitted if it could quote a header.
    fn describe(&self, status: &Status) -> String {
        let is_from_collector = status.source().is_none();
        if is_from_collector && !self.headers.is_empty() {
            return format!("the collector returned {:?}", status.code());
        }
        root_cause(status)
    }

    /// Logs the number of lost spans, unless it is zero or the last line is recent.
    fn log_dropped(&mut self) {
        if self.dropped.load(Ordering::Relaxed) > 0 && self.log.allow() {
            let spans = self.dropped.swap(0, Ordering::Relaxed);
            let failure = self.last_failure.take();
            let why = failure.as_deref().unwrap_or("the export queue was full");
            tracing::warn!(collector = self.address, spans, why, "dropped spans");
        }
    }
}
