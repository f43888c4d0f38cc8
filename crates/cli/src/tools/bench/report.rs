//! The results of a run, as a table and as JSON.

use std::time::Duration;

use serde_json::{Map, Value, json};

use super::kubernetes;
use super::plan::{Plan, Workload};
use super::processes::Usage;
use super::schedule::End;
use super::stats::{LoadStats, per_second};
use crate::terminal::format::{Printable, size, table};

pub struct Report {
    pub plan: Plan,
    pub endpoints: Vec<String>,
    pub connections: usize,
    pub results: BenchResults,
}

pub struct BenchResults {
    /// The length of the measured interval.
    pub elapsed: Duration,
    pub stats: LoadStats,
    /// For `watch`: the writes.
    pub writes: Option<LoadStats>,
    /// For workloads with watchers.
    pub events_missing: Option<u64>,
    pub kubernetes: Option<kubernetes::Results>,
    /// Operations that were due, but for which no client was free.
    pub not_started: u64,
    /// Resource usage of this process.
    pub own: Usage,
    /// Resource usage of the servers, by process id.
    pub servers: Vec<(u32, Usage)>,
    /// Per-second statistics, if requested.
    pub seconds: Vec<SecondStats>,
}

pub struct SecondStats {
    /// The end of this second, in seconds since the start of the interval.
    at_s: u64,
    operations: u64,
    errors: u64,
    p50_ms: f64,
    p99_ms: f64,
}

impl SecondStats {
    pub fn of(at_s: u64, stats: &LoadStats) -> SecondStats {
        SecondStats {
            at_s,
            operations: stats.completed,
            errors: stats.failed(),
            p50_ms: stats.percentile_ms(50.0),
            p99_ms: stats.percentile_ms(99.0),
        }
    }

    pub fn line(&self) -> String {
        format!(
            "{:>5} s {:>9}/s   p50 {:>6} ms   p99 {:>6} ms   errors {}",
            self.at_s,
            grouped(self.operations as f64),
            milliseconds(self.p50_ms),
            milliseconds(self.p99_ms),
            self.errors
        )
    }

    fn json(&self) -> Value {
        json!({
            "at_s": self.at_s,
            "operations": self.operations,
            "errors": self.errors,
            "p50_ms": rounded(self.p50_ms),
            "p99_ms": rounded(self.p99_ms),
        })
    }
}

impl Report {
    /// Errors of operations, watched writes and watchers.
    fn errors(&self) -> LoadStats {
        let mut all = LoadStats::default();
        all.add(&self.results.stats);
        if let Some(writes) = &self.results.writes {
            all.add(writes);
        }
        if let Some(kubernetes) = &self.results.kubernetes {
            all.add(&kubernetes.watch_events);
        }
        all
    }

    fn cpu_us_per_op<'a>(&self, usages: impl IntoIterator<Item = &'a Usage>) -> f64 {
        let cpu_s: f64 = usages.into_iter().map(|usage| usage.cpu_s).sum();
        cpu_s * 1e6 / self.results.stats.completed.max(1) as f64
    }

    fn servers(&self) -> impl Iterator<Item = &Usage> {
        self.results.servers.iter().map(|(_, usage)| usage)
    }

    /// Bytes written to disk per operation; `None` if the counters cannot be read.
    fn written_per_op(&self) -> Option<f64> {
        let written: Option<u64> = self.servers().map(|usage| usage.written_bytes).sum();
        written.map(|written| written as f64 / self.results.stats.completed.max(1) as f64)
    }

    fn unit(&self) -> &'static str {
        match self.plan.workload {
            Workload::Watch { .. } => "events delivered",
            _ => "operations",
        }
    }

    fn settings(&self) -> Value {
        let plan = &self.plan;
        let (duration, total) = match plan.length.end {
            End::After(duration) => (Some(duration.as_secs_f64()), None),
            End::Total(total) => (None, Some(total)),
        };
        let mut settings = json!({
            "seed": plan.seed,
            "endpoints": self.endpoints,
            "clients": plan.clients,
            "connections": self.connections,
            "threads": plan.threads,
            "rate": plan.rate,
            "warmup_s": plan.length.warmup.as_secs_f64(),
            "duration_s": duration,
            "total": total,
            "key_size": plan.space.key(0).len(),
            "value_size": plan.value_size,
            "key_space": plan.space.size,
            "distribution": plan.distribution.name(),
        });
        let own = match plan.workload {
            Workload::Get => json!({"serializable": plan.serializable}),
            Workload::Range { keys } => json!({"serializable": plan.serializable, "keys": keys}),
            Workload::Mixed { reads } => json!({"serializable": plan.serializable, "reads": reads}),
            Workload::Watch { watchers, streams } => json!({"watchers": watchers, "streams": streams}),
            Workload::LeaseGrant | Workload::LeaseKeepAlive => json!({"ttl_s": plan.ttl_s}),
            Workload::Kubernetes(settings) => json!({
                "watchers": settings.watchers,
                "lists": settings.lists,
                "compact_every_s": settings.compact_every.as_secs_f64(),
            }),
            Workload::Put | Workload::Txn => json!({}),
        };
        if let (Some(settings), Value::Object(own)) = (settings.as_object_mut(), own) {
            settings.extend(own);
        }
        settings
    }

    fn servers_json(&self) -> Value {
        let process = |(pid, usage): &(u32, Usage)| {
            json!({
                "pid": pid,
                "cpu_s": rounded(usage.cpu_s),
                "resident_bytes": usage.resident_bytes,
                "written_bytes": usage.written_bytes,
            })
        };
        json!({
            "cpu_us_per_op": rounded(self.cpu_us_per_op(self.servers())),
            "written_bytes_per_op": self.written_per_op().map(rounded),
            "resident_bytes": self.servers().map(|usage| usage.resident_bytes).max(),
            "processes": self.results.servers.iter().map(process).collect::<Value>(),
        })
    }

    fn rows(&self) -> Vec<Vec<String>> {
        let mut rows = Vec::new();
        let mut row = |name: &str, value: String| rows.push(vec![name.to_string(), value]);
        let stats = &self.results.stats;
        let plan = &self.plan;
        let rate = plan.rate.map_or(String::new(), |rate| format!(", {rate}/s due"));
        row("clients", format!("{}{rate}", plan.clients));
        row(
            "connections",
            format!("{} to {}", self.connections, self.endpoints.len()),
        );
        row("seed", plan.seed.to_string());
        row("measured", format!("{:.2} s", self.results.elapsed.as_secs_f64()));
        row(self.unit(), grouped(stats.completed as f64));
        row(
            "per second",
            grouped(per_second(stats.completed, self.results.elapsed)),
        );
        if let Some(writes) = &self.results.writes {
            row("writes", grouped(writes.completed as f64));
        }
        if let Some(kubernetes) = &self.results.kubernetes {
            row("compactions", grouped(kubernetes.compactions as f64));
            for (name, stats) in [
                ("lists", &kubernetes.lists),
                ("watch events", &kubernetes.watch_events),
            ] {
                row(name, grouped(stats.completed as f64));
                row(
                    &format!("{name} p99"),
                    format!("{} ms", milliseconds(stats.percentile_ms(99.0))),
                );
            }
        }
        if let Some(missing) = self.results.events_missing {
            row("events missing", grouped(missing as f64));
        }
        if stats.missed > 0 {
            row("missed", grouped(stats.missed as f64));
        }
        if plan.rate.is_some() {
            row("not started", grouped(self.results.not_started as f64));
        }
        for (name, percent) in [("p50", 50.0), ("p90", 90.0), ("p99", 99.0), ("p99.9", 99.9)] {
            row(name, format!("{} ms", milliseconds(stats.percentile_ms(percent))));
        }
        row("max", format!("{} ms", milliseconds(stats.max_ms())));
        let errors = self.errors().errors;
        if errors.is_empty() {
            row("errors", "0".to_string());
        }
        for (code, count) in errors {
            row(&format!("errors: {code}"), grouped(count as f64));
        }
        row(
            "client CPU/op",
            format!("{:.1} us", self.cpu_us_per_op([&self.results.own])),
        );
        if !self.results.servers.is_empty() {
            row(
                "servers CPU/op",
                format!("{:.1} us", self.cpu_us_per_op(self.servers())),
            );
            let written = self.written_per_op();
            row(
                "servers written/op",
                written.map_or("unknown".to_string(), |bytes| format!("{bytes:.0} B")),
            );
        }
        for (pid, usage) in &self.results.servers {
            let resident = size(i64::try_from(usage.resident_bytes).unwrap_or(i64::MAX));
            row(&format!("memory of {pid}"), resident);
        }
        rows
    }
}

impl Printable for Report {
    fn json(&self) -> Value {
        let stats = &self.results.stats;
        let elapsed = self.results.elapsed;
        let mut report = Map::new();
        let mut field = |name: &str, value: Value| report.insert(name.to_string(), value);
        field("workload", json!(self.plan.name));
        field("settings", self.settings());
        field("elapsed_s", json!(rounded(elapsed.as_secs_f64())));
        field("operations", json!(stats.completed));
        field("ops_per_s", json!(rounded(per_second(stats.completed, elapsed))));
        field("missed", json!(stats.missed));
        field("not_started", json!(self.results.not_started));
        field("errors", json!(self.errors().errors));
        field("latency_ms", latency_json(stats));
        if let Some(writes) = &self.results.writes {
            field("writes", part_json(writes));
        }
        if let Some(kubernetes) = &self.results.kubernetes {
            field("compactions", json!(kubernetes.compactions));
            field("lists", part_json(&kubernetes.lists));
            field("watch_events", part_json(&kubernetes.watch_events));
        }
        if let Some(missing) = self.results.events_missing {
            field("events_missing", json!(missing));
        }
        field(
            "client_cpu_us_per_op",
            json!(rounded(self.cpu_us_per_op([&self.results.own]))),
        );
        if !self.results.servers.is_empty() {
            field("servers", self.servers_json());
        }
        if self.plan.seconds {
            field(
                "seconds",
                self.results.seconds.iter().map(SecondStats::json).collect(),
            );
        }
        Value::Object(report)
    }

    fn table(&self) -> Option<String> {
        Some(table(&[self.plan.name, ""], self.rows()))
    }
}

/// A part of a workload that is also reported separately.
fn part_json(stats: &LoadStats) -> Value {
    json!({"operations": stats.completed, "latency_ms": latency_json(stats)})
}

fn latency_json(stats: &LoadStats) -> Value {
    json!({
        "count": stats.recorded(),
        "mean": rounded(stats.mean_ms()),
        "p50": rounded(stats.percentile_ms(50.0)),
        "p90": rounded(stats.percentile_ms(90.0)),
        "p99": rounded(stats.percentile_ms(99.0)),
        "p99_9": rounded(stats.percentile_ms(99.9)),
        "max": rounded(stats.max_ms()),
    })
}

/// To three decimals.
fn rounded(value: f64) -> f64 {
    (value * 1000.0).round() / 1000.0
}

/// With at least three significant digits.
fn milliseconds(value: f64) -> String {
    match value {
        ..10.0 => format!("{value:.3}"),
        ..100.0 => format!("{value:.2}"),
        _ => format!("{value:.1}"),
    }
}

fn grouped(value: f64) -> String {
    let digits = format!("{value:.0}");
    let mut out = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use tonic::Code;

    use super::super::plan::plan;
    use super::super::schedule::Interval;
    use super::super::stats::Outcome;
    use super::*;

    /// Two seconds in which 1000 operations took a millisecond each, and one failed.
    fn report(line: &str) -> Report {
        let from = Instant::now();
        let interval = Interval { from, until: None };
        let mut stats = LoadStats::default();
        let millisecond = from + Duration::from_millis(1);
        for _ in 0..1000 {
            stats.record(&interval, from, millisecond, Outcome::Done);
        }
        stats.record(&interval, from, millisecond, Outcome::Failed(Code::Unavailable));
        let usage = |cpu_s| Usage {
            cpu_s,
            resident_bytes: 50_000_000,
            written_bytes: Some(300_000),
        };
        Report {
            plan: plan(line).unwrap(),
            endpoints: vec!["http://a:1".to_string(), "http://b:2".to_string()],
            connections: 4,
            results: BenchResults {
                elapsed: Duration::from_secs(2),
                seconds: vec![SecondStats::of(1, &stats)],
                stats,
                writes: None,
                events_missing: None,
                kubernetes: None,
                not_started: 7,
                own: usage(0.01),
                servers: vec![(11, usage(0.2)), (12, usage(0.1))],
            },
        }
    }

    #[test]
    fn figures_are_per_second_and_per_operation() {
        let json = report("get --consistency s --seed 5 --seconds").json();
        assert_eq!(json["workload"], "get");
        assert_eq!(json["operations"], 1000);
        assert_eq!(json["ops_per_s"], 500.0);
        assert_eq!(json["errors"], json!({"Unavailable": 1}));
        assert_eq!(json["client_cpu_us_per_op"], 10.0);
        assert_eq!(json["servers"]["cpu_us_per_op"], 300.0);
        assert_eq!(json["servers"]["written_bytes_per_op"], 600.0);
        assert_eq!(json["servers"]["processes"][1]["pid"], 12);
        assert_eq!(json["latency_ms"]["count"], 1000);
        assert_eq!(json["seconds"][0]["operations"], 1000);
        let settings = &json["settings"];
        assert_eq!(
            (&settings["seed"], &settings["serializable"]),
            (&json!(5), &json!(true))
        );
    }

    #[test]
    fn optional_parts_are_left_out() {
        let mut report = report("put");
        report.results.servers.clear();
        let json = report.json();
        for name in ["servers", "seconds", "writes", "events_missing"] {
            assert!(json.get(name).is_none(), "{name}");
        }
        let table = report.table().unwrap();
        assert!(
            !table.contains("servers") && !table.contains("not started"),
            "{table}"
        );
    }

    #[test]
    fn table_has_the_main_results() {
        let table = report("put --rate 500").table().unwrap();
        for words in [
            "500/s due",
            "4 to 2",
            "p99.9",
            "not started",
            "errors: Unavailable",
            "memory of 11",
            "50 MB",
        ] {
            assert!(table.contains(words), "{words} is not in\n{table}");
        }
    }

    #[test]
    fn numbers_are_grouped_and_rounded() {
        assert_eq!(
            [grouped(0.0), grouped(999.0), grouped(1_234_567.4)],
            ["0", "999", "1,234,567"]
        );
        assert_eq!(
            [milliseconds(0.07123), milliseconds(12.345), milliseconds(1234.5)],
            ["0.071", "12.35", "1234.5"]
        );
    }
}
