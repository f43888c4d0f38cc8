//! Identity and version, certificate expiry, dropped log lines and spans, and the process metrics of Linux.

use std::sync::atomic::Ordering;

use procfs_core::FromRead;
use procfs_core::process::Stat;
use rustix::param::{clock_ticks_per_second, page_size};

use super::text::MetricsText;
use crate::config::HttpOptions;
use crate::process::log_queue;
use crate::server::Server;
use crate::traces;

pub fn write(page: &mut MetricsText, server: &Server, options: &HttpOptions) {
    build(page, server);
    feature_gates(page, options);
    certificates(page, server);
    dropped_diagnostics(page);
    process(page);
}

fn build(page: &mut MetricsText, server: &Server) {
    page.info(
        "etcd_server_id",
        "This member's id.",
        "server_id",
        &format!("{:x}", server.member_id()),
    );
    page.info(
        "etcd_server_version",
        "The etcd version that this member reports.",
        "server_version",
        &server.etcd_version().to_string(),
    );
    page.info(
        "etcd_cluster_version",
        "The etcd version that the cluster reports.",
        "cluster_version",
        // Unlike `/version`, etcd's label has no patch number.
        &format!("3.{}", server.etcd_version().minor),
    );
    page.info(
        "pontoon_version",
        "The Pontoon version.",
        "version",
        env!("CARGO_PKG_VERSION"),
    );
    page.gauge(
        "pontoon_build_optimized",
        "Whether this is an optimized (release) build.",
        u8::from(pontoon_proto::IS_FULLY_OPTIMIZED),
    );
}

fn feature_gates(page: &mut MetricsText, options: &HttpOptions) {
    let name = "etcd_server_feature_enabled";
    page.head(
        "gauge",
        name,
        "Whether a feature gate (--feature-gates) is enabled.",
    );
    for (gate, is_on) in &options.feature_gates {
        let stage = if ["NonBlockingDefrag", "TxnModeWriteWithSharedBuffer"].contains(gate) {
            "BETA"
        } else {
            "ALPHA"
        };
        page.sample(name, &[("name", gate), ("stage", stage)], u8::from(*is_on));
    }
}

fn certificates(page: &mut MetricsText, server: &Server) {
    let name = "pontoon_certificate_expiry_timestamp_seconds";
    page.head(
        "gauge",
        name,
        "Next expiry of this port's own certificate, its CAs or its clients' certificates, in seconds since the Unix epoch.",
    );
    for expiry in server.certificates().expiries() {
        page.sample(name, &[("port", expiry.port), ("kind", expiry.kind)], expiry.at);
    }
}

fn dropped_diagnostics(page: &mut MetricsText) {
    page.counter(
        "pontoon_log_dropped_lines_total",
        "Log lines that were dropped because an output was stalled or failed.",
        log_queue::dropped_lines(),
    );
    page.counter(
        "pontoon_trace_dropped_spans_total",
        "Spans that were dropped because the trace collector was slow or failed.",
        traces::DROPPED_SPANS.load(Ordering::Relaxed),
    );
}

fn process(page: &mut MetricsText) {
    // Without `/proc`, these metrics are zero.
    let stat = Stat::from_file("/proc/self/stat").ok();
    let stat = stat.as_ref();
    let seconds = |ticks: u64| ticks as f64 / clock_ticks_per_second() as f64;
    page.gauge(
        "process_resident_memory_bytes",
        "Memory in use.",
        stat.map_or(0, |stat| stat.rss * page_size() as u64),
    );
    page.gauge(
        "process_virtual_memory_bytes",
        "Memory mapped.",
        stat.map_or(0, |stat| stat.vsize),
    );
    let (open, most) = crate::server::resources::fd_limit::open_files().unwrap_or_default();
    page.gauge("process_open_fds", "File descriptors in use.", open);
    page.gauge(
        "process_max_fds",
        "Maximum number of open file descriptors.",
        most,
    );
    page.gauge("os_fd_used", "File descriptors in use.", open);
    page.gauge("os_fd_limit", "Maximum number of open file descriptors.", most);
    page.counter(
        "process_cpu_seconds_total",
        "CPU time used.",
        stat.map_or(0.0, |stat| seconds(stat.utime + stat.stime)),
    );
    let booted = boot_time().unwrap_or(0) as f64;
    page.gauge(
        "process_start_time_seconds",
        "Start time of the process, in seconds since the Unix epoch.",
        stat.map_or(0.0, |stat| booted + seconds(stat.starttime)),
    );
}

/// In seconds since the Unix epoch.
fn boot_time() -> Option<u64> {
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    stat.lines()
        .find_map(|line| line.strip_prefix("btime "))?
        .parse()
        .ok()
}
