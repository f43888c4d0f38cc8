//! Keeps the versions of a streamed response readable, for as long as its client keeps reading.
//!
//! A pin matters only once a compaction has passed its revision. Until then it moves along with the store, and a
//! client can pause for any time. After that it holds back garbage collection, so it is released if the member
//! [needs the space](must_release).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pontoon_proto::error::Error;
use pontoon_store::state::{Reader, Revision, Versions, View};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::api::stall_timeout::MAX_STALL;
use crate::raft::resources::disk_space::policy::{Shortage, SlowReader, must_release};
use crate::server::Server;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub struct Pin {
    held: Arc<Mutex<Held>>,
    _release: JoinSet<()>,
}

struct Held {
    reader: Reader,
    /// The earliest state that the response reads.
    oldest: Revision,
    view: Option<View>,
    used_at: Instant,
    /// When the store itself last had the versions.
    current_at: Instant,
}

impl Pin {
    /// Pins the states from `oldest` on that `view` retains.
    pub fn new(server: &Server, view: View, oldest: Revision) -> Arc<Pin> {
        let guard = server.quota_guard().clone();
        Pin::yielding_to(
            move || guard.shortage_for_readers(),
            server.reader().clone(),
            view,
            oldest,
        )
    }

    fn yielding_to(
        shortage: impl Fn() -> Shortage + Send + 'static,
        reader: Reader,
        view: View,
        oldest: Revision,
    ) -> Arc<Pin> {
        let now = Instant::now();
        let held = Arc::new(Mutex::new(Held {
            reader,
            oldest: oldest.max(Revision::end_of(view.compacted())),
            view: Some(view),
            used_at: now,
            current_at: now,
        }));
        let mut release = JoinSet::new();
        release.spawn(release_when_due(held.clone(), shortage));
        Arc::new(Pin {
            held,
            _release: release,
        })
    }

    /// A view for the next step of the response.
    pub fn view(&self) -> Result<View, Error> {
        let mut held = self.held.lock();
        held.reader.check_serving()?;
        held.used_at = Instant::now();
        let current = held.follow_store();
        let pinned = || held.view.as_ref().map(View::extended);
        current.or_else(pinned).ok_or(Error::Compacted)
    }
}

impl Held {
    /// Pins and returns the current view, if it still has the versions.
    fn follow_store(&mut self) -> Option<View> {
        let current = Some(self.reader.view()).filter(|view| view.retains(self.oldest))?;
        self.view = Some(current.extended());
        self.current_at = Instant::now();
        Some(current)
    }
}

/// The connection does not poll a stalled response, so the response cannot time out by itself.
async fn release_when_due(held: Arc<Mutex<Held>>, shortage: impl Fn() -> Shortage) {
    loop {
        sleep(POLL_INTERVAL).await;
        let mut held = held.lock();
        let is_stalled = held.used_at.elapsed() >= MAX_STALL;
        if is_stalled
            || (held.follow_store().is_none()
                && must_release(SlowReader::Response, held.current_at.elapsed(), shortage()))
        {
            held.view = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use pontoon_proto::pb::etcdserverpb::{CompactionRequest, PutRequest};
    use pontoon_proto::pb::pontoon::command::Command;
    use pontoon_proto::pb::pontoon::command::command::Op;
    use pontoon_store::state::{EntryPosition, Options, State};
    use pontoon_store::storage::MemoryEngine;

    use super::*;

    const MAX_COMPACTED: Duration = Duration::from_hours(1);

    /// Pins a store at its first revision, and returns a function that compacts that revision.
    fn pinned_store(shortage: Shortage) -> (Reader, Arc<Pin>, impl FnOnce()) {
        let (mut state, _) = State::open(Arc::new(MemoryEngine::default()), Options::small()).unwrap();
        let reader = state.reader();
        let pin = Pin::yielding_to(
            move || shortage,
            reader.clone(),
            reader.view(),
            Revision::end_of(1),
        );
        let compact = move || {
            let put = Op::Put(PutRequest {
                key: "k".into(),
                ..PutRequest::default()
            });
            let compact = Op::Compact(CompactionRequest {
                revision: 2,
                physical: false,
            });
            for op in [Some(put), Some(compact)] {
                let position = EntryPosition { term: 1, index: 1 };
                state.apply(position, &Command { header: None, op }).unwrap();
                state.publish(Bytes::new());
            }
        };
        (reader, pin, compact)
    }

    #[test(start_paused)]
    async fn stalled_response_pins_nothing_and_fails_only_after_a_compaction() {
        let (reader, pin, compact) = pinned_store(Shortage::default());
        sleep(2 * MAX_COMPACTED).await;
        assert_eq!(reader.open_views(), 0);
        assert!(pin.view().is_ok());

        compact();
        assert!(pin.view().unwrap().retains(Revision::end_of(1)));
        sleep(MAX_STALL + 2 * POLL_INTERVAL).await;
        assert_eq!(reader.open_views(), 0);
        assert_eq!(pin.view().unwrap_err(), Error::Compacted);
    }

    #[test(start_paused)]
    async fn slow_response_outlives_a_compaction_for_a_limited_time() {
        let (_, pin, compact) = pinned_store(Shortage::default());
        compact();
        let began = Instant::now();
        while pin.view().is_ok() {
            sleep(MAX_STALL / 2).await;
        }
        assert!((MAX_COMPACTED..MAX_COMPACTED + MAX_STALL).contains(&began.elapsed()));
    }

    #[test(start_paused)]
    async fn shortage_releases_only_a_compacted_pin() {
        let (reader, pin, compact) = pinned_store(Shortage {
            of_disk: false,
            of_anything: true,
        });
        sleep(MAX_STALL / 2).await;
        assert_eq!(reader.open_views(), 1);
        compact();
        assert!(pin.view().is_ok());
        sleep(2 * POLL_INTERVAL).await;
        assert_eq!(reader.open_views(), 0);
        assert_eq!(pin.view().unwrap_err(), Error::Compacted);
    }
}
