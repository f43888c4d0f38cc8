//! Keeps the versions of a streamed response readable, for as long as its client keeps reading.
//!
//! A pin matters only once a compaction has passed its revision. Until then it moves along with the store, and a
//! client can pause for any time.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pontoon_proto::error::Error;
use pontoon_store::state::{Reader, Revision, Versions, View};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::api::stall_timeout::MAX_STALL;

/// How long a response may continue after its revision was compacted.
const MAX_COMPACTED: Duration = Duration::from_hours(1);

pub struct Pin {
    reader: Reader,
    /// The earliest state that the response reads.
    oldest: Revision,
    held: Arc<Mutex<Held>>,
    _release: JoinSet<()>,
}

struct Held {
    view: Option<View>,
    used_at: Instant,
    /// When the store itself last had the versions.
    current_at: Instant,
}

impl Pin {
    /// Pins the states from `oldest` on that `view` retains.
    pub fn new(reader: Reader, view: View, oldest: Revision) -> Arc<Pin> {
        let now = Instant::now();
        let oldest = oldest.max(Revision::end_of(view.compacted()));
        let held = Arc::new(Mutex::new(Held {
            view: Some(view),
            used_at: now,
            current_at: now,
        }));
        let mut release = JoinSet::new();
        release.spawn(release_when_stalled(held.clone()));
        Arc::new(Pin {
            reader,
            oldest,
            held,
            _release: release,
        })
    }

    /// A view for the next step of the response.
    pub fn view(&self) -> Result<View, Error> {
        self.reader.check_serving()?;
        let current = self.reader.view();
        let mut held = self.held.lock();
        held.used_at = Instant::now();
        if current.retains(self.oldest) {
            held.view = Some(current.extended());
            held.current_at = held.used_at;
            return Ok(current);
        }
        let is_allowed = held.current_at.elapsed() < MAX_COMPACTED;
        let view = held.view.as_ref().filter(|_| is_allowed);
        view.map(View::extended).ok_or(Error::Compacted)
    }
}

/// The connection does not poll a stalled response, so the response cannot time out by itself.
async fn release_when_stalled(held: Arc<Mutex<Held>>) {
    let mut deadline = Instant::now() + MAX_STALL;
    loop {
        sleep_until(deadline).await;
        let mut held = held.lock();
        deadline = held.used_at + MAX_STALL;
        if deadline <= Instant::now() {
            held.view = None;
            deadline = Instant::now() + MAX_STALL;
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
    use tokio::time::sleep;

    use super::*;

    /// Pins a store at its first revision, and returns a function that compacts that revision.
    fn pinned_store() -> (Reader, Arc<Pin>, impl FnOnce()) {
        let (mut state, _) = State::open(Arc::new(MemoryEngine::default()), Options::small()).unwrap();
        let reader = state.reader();
        let pin = Pin::new(reader.clone(), reader.view(), Revision::end_of(1));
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
        let (reader, pin, compact) = pinned_store();
        sleep(2 * MAX_COMPACTED).await;
        assert_eq!(reader.open_views(), 0);
        assert!(pin.view().is_ok());

        compact();
        assert!(pin.view().unwrap().retains(Revision::end_of(1)));
        sleep(MAX_STALL + Duration::from_secs(1)).await;
        assert_eq!(reader.open_views(), 0);
        assert_eq!(pin.view().unwrap_err(), Error::Compacted);
    }

    #[test(start_paused)]
    async fn slow_response_outlives_a_compaction_for_a_limited_time() {
        let (_, pin, compact) = pinned_store();
        compact();
        let began = Instant::now();
        while pin.view().is_ok() {
            sleep(MAX_STALL / 2).await;
        }
        assert_eq!(began.elapsed(), MAX_COMPACTED);
    }
}
