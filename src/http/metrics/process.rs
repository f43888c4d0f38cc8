//! Identity and version, certificate expiry, dropped log lines and spans, and the process metrics of Linux.

use std::sync::atomic::Ordering;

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
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let status = read("/proc/self/status");
    // In KiB.
    let memory = |name: &str| field(&status, name).map_or(0, |kib| kib * 1024);
    page.gauge(
        "process_resident_memory_bytes",
        "Memory in use.",
        memory("VmRSS:"),
    );
    page.gauge(
        "process_virtual_memory_bytes",
        "Memory mapped.",
        memory("VmSize:"),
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
    let stat = read("/proc/self/stat");
    let ticks = ticks(&stat);
    page.counter(
        "process_cpu_seconds_total",
        "CPU time used.",
        ticks.map_or(0.0, |(used, _)| used),
    );
    let booted = field(&read("/proc/stat"), "btime").unwrap_or(0) as f64;
    page.gauge(
        "process_start_time_seconds",
        "Start time of the process, in seconds since the Unix epoch.",
        ticks.map_or(0.0, |(_, started)| booted + started),
    );
}

/// The first number after `name`.
fn field(text: &str, name: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_whitespace().next()?.parse().ok()
}

/// Returns the CPU time used and the process start time since boot, both in seconds.
fn ticks(stat: &str) -> Option<(f64, f64)> {
    // Parse after the program name, which may contain any character. A tick is 1/100 s on every Linux
    // platform.
    let rest: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let tick = |at: usize| rest.get(at)?.parse::<f64>().ok();
    Some(((tick(11)? + tick(12)?) / 100.0, tick(19)? / 100.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_files_are_parsed() {
        let stat = "42 (a (odd) name) S 1 42 42 0 -1 4194304 100 0 0 0 250 50 0 0 20 0 4 0 1234 1 1";
        assert_eq!(ticks(stat), Some((3.0, 12.34)));
        assert_eq!(field("Name: x\nVmRSS:\t  12 kB\n", "VmRSS:"), Some(12));
        assert_eq!(
            field(
                "Max open files            1024                 4096 files\n",
                "Max open files"
            ),
            Some(1024)
        );
    }
}
