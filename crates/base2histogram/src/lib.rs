//! Disables openraft's internal histograms, by replacing the `base2histogram` crate through `[patch]`.
//!
//! openraft 0.10.0-alpha.37 records batch sizes even without its `runtime-stats` feature, which is the only
//! way to read them. The first real histogram builds 26 MiB of lookup tables, nearly half of an idle member's
//! memory. These types have the API that openraft compiles against, and discard every sample.
//!
//! openraft 0.10.2 keeps no histograms without that feature. Delete this crate when upgrading to it.
//!
//! That upgrade is on hold, because 0.10.2 reads all entries that wait to be applied into memory, without a
//! bound. `[patch]` does not apply to programs that use Pontoon as a library.

use std::fmt;
use std::marker::PhantomData;

/// A histogram that discards its samples.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Histogram<T = ()>(PhantomData<T>);

impl<T> Histogram<T> {
    pub fn new() -> Self {
        Histogram(PhantomData)
    }

    pub fn record(&mut self, _value: u64) {}

    pub fn record_n(&mut self, _value: u64, _count: u64) {}

    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

/// The percentiles of an empty histogram.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PercentileStats {
    pub samples: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not recorded")
    }
}

/// A chart that cannot be displayed, so enabling `runtime-stats` is a compile error instead of empty output.
#[derive(Default)]
pub struct AsciiChart;

impl AsciiChart {
    pub fn new() -> Self {
        AsciiChart
    }

    pub fn add(self, _name: &str, _histogram: Histogram) -> Self {
        self
    }
}
