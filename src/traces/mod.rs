//! Shows where a request spent its time: in a log line if it was slow, and in a distributed trace if it was
//! sampled.
//!
//! Both come from the request's [`Timeline`]. `grpc` creates one for each call, and code that runs on
//! behalf of the call marks its [`Phase`]s with [`phase`]. A put on a follower has this trace:
//!
//! ```text
//!   follower   etcdserverpb.KV/Put ──────────────────────────────────────────
//!                auth ──  forward ─────────────────────────────  apply ──
//!   leader                  pontoon.peer.Peer/Forward ─────────
//!                             commit ───────────────  apply ──
//! ```
//!
//! A request that is not sampled costs at most two clock reads per phase, and no allocation or lock.
//!
//! A span has no keys, values, user names or credentials. A warning names the client and a [`RequestSummary`].
//! The trace context is not written to the Raft log, so members that only replicate an entry record nothing.
//!
//! - [`timeline`]: the phases of one request
//! - [`slow_log`]: rate-limited warnings
//! - [`tracer`]: sampling, spans and their export, behind the Cargo feature `otlp`

mod slow_log;
mod summary;
mod timeline;
#[cfg_attr(feature = "otlp", path = "otlp/mod.rs")]
#[cfg_attr(not(feature = "otlp"), path = "no_otlp.rs")]
mod tracer;

use std::sync::atomic::AtomicU64;
use std::time::Duration;

pub use self::slow_log::{Breakdown, SlowLog};
pub use self::summary::RequestSummary;
pub use self::timeline::{Phase, Timeline, phase, phase_at};
pub use self::tracer::Tracer;
use crate::config::Config;

/// The spans that this process has failed to export.
pub static DROPPED_SPANS: AtomicU64 = AtomicU64::new(0);

/// etcd's default for `--warning-unary-request-duration`.
const SLOW_REQUEST: Duration = Duration::from_millis(300);
/// etcd's default for `--warning-apply-duration`.
const SLOW_APPLY: Duration = Duration::from_millis(100);

/// The destinations of a member's timings.
#[derive(Debug)]
pub struct Traces {
    /// `None` unless `--enable-distributed-tracing` is set.
    pub tracer: Option<Tracer>,
    /// `--warning-unary-request-duration`.
    pub slow_requests: SlowLog,
    /// `--warning-apply-duration`.
    pub slow_applies: SlowLog,
}

impl Traces {
    pub fn new(config: &Config, tracer: Option<Tracer>) -> Self {
        Traces {
            tracer,
            slow_requests: SlowLog::new(config.slow_request),
            slow_applies: SlowLog::new(config.slow_apply),
        }
    }
}

impl Default for Traces {
    fn default() -> Self {
        Traces {
            tracer: None,
            slow_requests: SlowLog::new(SLOW_REQUEST),
            slow_applies: SlowLog::new(SLOW_APPLY),
        }
    }
}
