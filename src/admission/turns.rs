//! Weighted fair queueing: decides which of several flows is served next.
//!
//! Imagine that all flows were served at once, at equal rates. The flow whose next request would finish
//! first goes next (Demers, Keshav and Shenker, "Analysis and simulation of a fair queueing algorithm",
//! 1989). So a small request passes large ones, a flow that was just served waits, and no request starves.
//! Time is virtual: it advances only when a request is served.

use std::collections::{BTreeMap, BTreeSet};

/// Virtual time has fractions, because a small weight may be divided among many flows.
const TICKS_PER_WEIGHT: u128 = 1 << 20;

#[derive(Default)]
pub(super) struct Turns {
    /// The service that each flow would have received by now.
    now: u128,
    flows: BTreeMap<u64, Flow>,
    /// The flows with a request, by its finish time.
    waiting: BTreeSet<(u128, u64)>,
    /// The flows without a request that are ahead of `now`, by their service.
    idle: BTreeSet<(u128, u64)>,
}

#[derive(Clone, Copy)]
struct Flow {
    service: u128,
    finish: u128,
}

impl Turns {
    /// The flow whose turn it is.
    pub fn next(&self) -> Option<u64> {
        self.waiting.first().map(|(_, id)| *id)
    }

    /// Records that a flow has received `served` more, and the weight of its next request, if it has one.
    pub fn update(&mut self, id: u64, served: u64, next: Option<u64>) {
        let ticks = |weight| u128::from(weight) * TICKS_PER_WEIGHT;
        let flow = self.flows.entry(id).or_insert(Flow {
            service: self.now,
            finish: self.now,
        });
        self.waiting.remove(&(flow.finish, id));
        self.idle.remove(&(flow.service, id));
        flow.service += ticks(served);
        flow.finish = flow.service + next.map_or(0, ticks);
        let set = if next.is_some() {
            &mut self.waiting
        } else {
            &mut self.idle
        };
        set.insert((flow.finish, id));

        self.now += ticks(served) / self.flows.len() as u128;
        while let Some(&(service, id)) = self.idle.first()
            && (service <= self.now || self.waiting.is_empty())
        {
            self.idle.pop_first();
            self.flows.remove(&id);
        }
    }
}
