//! Metrics of the memory limit and of admission control.

use super::text::MetricsText;
use crate::admission::{PoolStats, Resource};
use crate::server::Server;

pub(super) fn write(page: &mut MetricsText, server: &Server) {
    let plan = server.memory_plan();
    page.gauge(
        "pontoon_memory_limit_bytes",
        "The memory limit of this member.",
        plan.limit(),
    );
    page.gauge(
        "pontoon_memory_state_bytes",
        "Estimated memory of the index, leases, users and roles.",
        server.reader().footprint(),
    );
    page.gauge(
        "pontoon_memory_state_limit_bytes",
        "Memory of the index, leases, users and roles at which NOSPACE is raised.",
        plan.index_limit(),
    );
    page.counter(
        "pontoon_admission_evictions_total",
        "Client connections that were closed to free their memory.",
        server.admission().evictions.get(),
    );

    let pools = Resource::ALL.map(|resource| (resource.name(), server.admission().pool(resource).stats()));
    let mut by_pool = |kind, name, help, value: fn(&PoolStats) -> f64| {
        page.head(kind, name, help);
        for (pool, stats) in &pools {
            page.sample(name, &[("pool", pool)], value(stats));
        }
    };
    by_pool(
        "gauge",
        "pontoon_admission_limit",
        "Capacity of a pool that clients share: bytes for memory and writes, slots for reads.",
        |pool| pool.capacity as f64,
    );
    by_pool("gauge", "pontoon_admission_used", "Capacity in use.", |pool| {
        pool.used as f64
    });
    by_pool(
        "gauge",
        "pontoon_admission_waiting",
        "Requests that are waiting for capacity.",
        |pool| pool.waiting as f64,
    );
    by_pool(
        "counter",
        "pontoon_admission_waits_total",
        "Waits for capacity that have ended.",
        |pool| pool.waits as f64,
    );
    by_pool(
        "counter",
        "pontoon_admission_wait_seconds_total",
        "Total duration of the waits for capacity.",
        |pool| pool.waited.as_secs_f64(),
    );
    by_pool(
        "counter",
        "pontoon_admission_refusals_total",
        "Requests that were refused for lack of capacity.",
        |pool| pool.refusals as f64,
    );
}
