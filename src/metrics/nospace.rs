//! What this run has seen of NOSPACE alarms, beyond the fact that they are active.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use pontoon_proto::pb::etcdserverpb::alarm_request::AlarmAction;
use pontoon_proto::pb::etcdserverpb::{AlarmRequest, AlarmType};
use pontoon_proto::poison::IgnorePoison;
use tokio::time::Instant;

#[derive(Debug, Default)]
pub struct Nospace {
    /// The log index of the last activation, by member.
    activations: Mutex<BTreeMap<u64, u64>>,
    cleared_at: Mutex<Option<Instant>>,
}

impl Nospace {
    /// Records an applied request for a member of the cluster.
    pub fn observe(&self, request: &AlarmRequest, index: u64) {
        if request.action() == AlarmAction::Activate && request.alarm() == AlarmType::Nospace {
            self.activations
                .lock()
                .ignore_poison()
                .insert(request.member_id, index);
        }
    }

    /// The log index at which a member's alarm was last activated, or 0.
    pub fn last_activation(&self, member: u64) -> u64 {
        self.activations
            .lock()
            .ignore_poison()
            .get(&member)
            .copied()
            .unwrap_or(0)
    }

    pub fn record_cleared(&self) {
        *self.cleared_at.lock().ignore_poison() = Some(Instant::now());
    }

    /// The time since this member last cleared its own alarm.
    pub fn since_cleared(&self) -> Option<Duration> {
        self.cleared_at.lock().ignore_poison().map(|at| at.elapsed())
    }
}
