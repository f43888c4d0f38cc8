//! openraft's settings.
//!
//! Safety or liveness depends on these, as experiments showed (docs/internals/decisions.md):
//!
//! * `enable_leader_restore: false`. A restarted leader would otherwise campaign without a pre-vote, and
//!   depose its successor.
//! * openraft never starts an election itself, and its leader lease is bypassed.
//!   [`leadership`](super::leadership) runs the timer and the pre-vote, using health information that
//!   openraft lacks.
//! * Reads do not rely on a leader lease (which is unrelated to client leases). After a crash of the leader,
//!   the voters do not wait for that lease to expire.

use std::time::Duration;

use openraft::SnapshotPolicy;

/// An append replaces a heartbeat for at most this long. It is half of the default interval.
const MAX_HEARTBEAT_SUPPRESSION: Duration = Duration::from_millis(50);

/// Raft's timing, from etcd's two flags.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// `--heartbeat-interval`.
    pub heartbeat: Duration,
    /// `--election-timeout`: how long a leader may be silent before it is replaced.
    pub election: Duration,
    /// Whether that flag is unset, so that a failed leader may be replaced sooner (`leadership/timeout.rs`).
    pub is_adaptive: bool,
}

impl Timing {
    /// The unit of all limits that judge a member as slow, or that time out a request. It is the election
    /// timeout, but at least a second: a shorter timeout detects silence sooner, and must not turn a busy
    /// member into an unhealthy one.
    pub fn patience(&self) -> Duration {
        self.election.max(Duration::from_secs(1))
    }

    /// The longest pause between attempts to connect to a peer. Every member makes them, with or without a
    /// leader.
    pub fn max_redial_interval(&self) -> Duration {
        self.patience() / 4
    }

    /// How long a peer may send nothing while requests are in flight, before its append stream is replaced.
    pub fn stream_idle(&self) -> Duration {
        2 * self.patience()
    }

    /// How long a peer may be silent before its link counts as down.
    pub fn link_timeout(&self) -> Duration {
        self.patience() / 2
    }

    /// How long a leadership transfer may pause writes. Their retries get the rest of the election timeout.
    pub fn transfer_pause(&self) -> Duration {
        self.election * 9 / 10
    }

    /// How much of that pause the target gets to start its election.
    pub fn transfer_start(&self) -> Duration {
        self.election * 8 / 10
    }

    /// openraft's settings.
    pub fn config(&self) -> Result<openraft::Config, openraft::ConfigError> {
        // With openraft's elections disabled, this only limits vote requests, which wait for several syncs.
        let request_timeout = 5 * self.patience().as_millis() as u64;
        openraft::Config {
            cluster_name: "pontoon".to_string(),
            heartbeat_interval: self.heartbeat.as_millis() as u64,
            // An acknowledged append replaces a heartbeat. The gap between two requests stays below two
            // intervals, which `leadership` relies on, also if a follower has a shorter interval.
            heartbeat_min_interval: Some(
                (self.heartbeat / 2).min(MAX_HEARTBEAT_SUPPRESSION).as_millis() as u64
            ),
            enable_elect: false,
            election_timeout_min: request_timeout,
            election_timeout_max: request_timeout + 1,
            enable_leader_restore: Some(false),
            // The log reader limits the bytes.
            max_payload_entries: 4096,
            max_append_entries: Some(4096),
            state_machine_channel_size: Some(65_536),
            // See `snapshot::policy`.
            snapshot_policy: SnapshotPolicy::Never,
            // See `log::purge`.
            max_in_snapshot_log_to_keep: u64::MAX,
            backoff: Some("50ms 100ms 200ms ...1s".to_string()),
            ..Default::default()
        }
        .validate()
    }
}
