//! The tracer of a build without the feature `otlp`. It cannot be started, so its types have no values.

use http::HeaderMap;
use tokio::time::Instant;
use tonic::Code;

use super::Phase;
use crate::config::Tracing;

#[derive(Debug, Clone)]
pub enum Tracer {}

impl Tracer {
    pub fn start(_: &Tracing) -> anyhow::Result<Tracer> {
        anyhow::bail!("this build does not support tracing: remove the flag, or build with --features otlp")
    }

    pub(super) fn call(&self, _: &str, _: &str, _: &HeaderMap) -> Option<Box<RequestSpan>> {
        match *self {}
    }

    pub(super) fn forwarded(&self, _: &str) -> Option<Box<RequestSpan>> {
        match *self {}
    }

    pub async fn flush(&self) {
        match *self {}
    }
}

pub(super) enum RequestSpan {}

impl RequestSpan {
    pub fn switch(&mut self, _: Option<Phase>, _: Instant) {
        match *self {}
    }

    pub fn traceparent(&self) -> Option<String> {
        match *self {}
    }

    pub fn end(self, _: Code, _: Instant) {
        match self {}
    }
}
