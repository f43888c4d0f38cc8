//! Reduces the number of messages to followers. Each message wakes a task, and with few clients these wakeups
//! are a noticeable part of the latency.
//!
//! The new commit index is piggybacked on the next entries if they arrive within [`COMMIT_UPDATE_DELAY`]:
//!
//! ```text
//!   entries 7   committed 7   entries 8   committed 8      without coalescing
//!   entries 7                 entries 8 + committed 7 ...  with coalescing
//! ```
//!
//! A follower that is waiting for the commit index gets it from the response to its own read index or
//! forwarding request ([`advance_commit_index`]).
//!
//! Watchers on followers receive events later, by up to that delay. If writes are rare, no entries are likely
//! to follow, so the commit index is sent at once. That also saves the wake-up of the timer.

use std::time::Duration;

use futures::{FutureExt, Stream, StreamExt};
use openraft::raft::AppendEntriesRequest;
use tokio::sync::watch;
use tokio::task::unconstrained;
use tokio::time::{Instant, timeout};

use crate::raft::{LogId, Raft, Types, Vote};

/// How long a commit index update may wait for the next entries. Watchers on followers are delayed by the
/// same time.
pub(crate) const COMMIT_UPDATE_DELAY: Duration = Duration::from_millis(2);

/// Writes are rare if their appends are more than this many delays apart.
const RARE_WRITE_DELAYS: u32 = 4;

type Request = AppendEntriesRequest<Types>;

/// Wraps the request stream to one follower. After a request with entries, the next request is delayed until
/// more entries are `appended` to this member's log, or for at most `within`, unless writes are rare.
pub(crate) fn delay_commit_updates<S>(
    requests: S,
    appended: watch::Receiver<u64>,
    within: Duration,
) -> impl Stream<Item = Request> + Send
where
    S: Stream<Item = Request> + Send + Unpin,
{
    futures::stream::unfold(
        (requests, appended, None, Instant::now()),
        move |(mut requests, mut appended, sent, entries_sent_at)| async move {
            if let Some(sent) = sent {
                // An error means that the log is closed, and that the stream will end.
                let _ = timeout(within, appended.wait_for(|last| *last > sent)).await;
            }
            let request = requests.next().await?;
            // Only new entries lead to a commit index update, so nothing is delayed after an empty request.
            let Some(last) = request.entries.last() else {
                return Some((request, (requests, appended, None, entries_sent_at)));
            };
            let now = Instant::now();
            let is_frequent = now - entries_sent_at <= RARE_WRITE_DELAYS * within;
            let sent = is_frequent.then_some(last.log_id.index);
            Some((request, (requests, appended, sent, now)))
        },
    )
}

/// Notifies openraft that the leader which appended this entry has committed it. openraft commits as much of
/// its log as comes from this or a later leader, and the rest when it arrives. The request has no previous
/// log id, so it can neither conflict with the log nor truncate it. Does not wait for the response, which
/// would come only after the disk has synced earlier entries. If openraft's queue is full the message is
/// dropped, as the next append also carries the commit index. The request does not count as contact with the
/// leader, which may be unable to send its entries.
pub(crate) fn advance_commit_index(raft: &Raft, committed: LogId) {
    let leader = committed.leader_id;
    let sent = raft.append_entries(AppendEntriesRequest {
        vote: Vote::new_committed(leader.term, leader.node_id),
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: Some(committed),
    });
    let _ = unconstrained(sent).now_or_never();
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::task::Poll;

    use futures::FutureExt;
    use futures::stream::poll_fn;
    use openraft::entry::RaftEntry;
    use parking_lot::Mutex;

    use super::*;
    use crate::raft::Entry;
    use crate::raft::entry::new_log_id;

    const LONG: Duration = Duration::from_hours(1);

    /// A leader's log, from which openraft builds the next request.
    struct Leader {
        committed: u64,
        last: u64,
        sent_commit: u64,
        sent: u64,
    }

    impl Leader {
        /// Its first request has no entries.
        fn new() -> Arc<Mutex<Leader>> {
            Arc::new(Mutex::new(Leader {
                committed: 1,
                last: 1,
                sent_commit: 0,
                sent: 1,
            }))
        }

        fn request(&mut self) -> Poll<Option<Request>> {
            if self.last == self.sent && self.committed == self.sent_commit {
                return Poll::Pending;
            }
            let entries = (self.sent + 1..=self.last).map(|index| Entry::new_blank(new_log_id(1, 1, index)));
            let request = Request {
                vote: Vote::new_committed(1, 1),
                prev_log_id: Some(new_log_id(1, 1, self.sent)),
                entries: entries.collect(),
                leader_commit: Some(new_log_id(1, 1, self.committed)),
            };
            (self.sent_commit, self.sent) = (self.committed, self.last);
            Poll::Ready(Some(request))
        }
    }

    /// The commit index and entry count of the next request, if it is sent without delay.
    fn sent(stream: &mut (impl Stream<Item = Request> + Unpin)) -> Option<(u64, usize)> {
        let request = stream.next().now_or_never()?.unwrap();
        Some((request.leader_commit?.index, request.entries.len()))
    }

    #[test]
    async fn commit_index_is_sent_with_the_next_entries() {
        let leader = Leader::new();
        let appended = watch::Sender::new(1);
        let shared = leader.clone();
        let requests = poll_fn(move |_| shared.lock().request());
        let mut stream = Box::pin(delay_commit_updates(requests, appended.subscribe(), LONG));
        assert_eq!(sent(&mut stream), Some((1, 0)), "the first is not delayed");
        let append = |last| {
            leader.lock().last = last;
            appended.send_replace(last);
        };
        append(4);
        assert_eq!(sent(&mut stream), Some((1, 3)), "entries are not delayed");
        for committed in [3, 4] {
            leader.lock().committed = committed;
            assert_eq!(sent(&mut stream), None);
        }
        append(5);
        assert_eq!(sent(&mut stream), Some((4, 1)));
        assert_eq!(sent(&mut stream), None);
    }

    #[test(start_paused)]
    async fn commit_index_of_a_rare_write_is_not_delayed() {
        let leader = Leader::new();
        let shared = leader.clone();
        let requests = poll_fn(move |_| shared.lock().request());
        let appended = watch::Sender::new(1);
        let mut stream = Box::pin(delay_commit_updates(requests, appended.subscribe(), LONG));
        stream.next().await.unwrap();
        for (index, pause, update) in [(2, 5 * LONG, Some((2, 0))), (3, 3 * LONG, None)] {
            tokio::time::advance(pause).await;
            leader.lock().last = index;
            assert_eq!(sent(&mut stream), Some((index - 1, 1)));
            leader.lock().committed = index;
            assert_eq!(sent(&mut stream), update);
        }
    }

    #[test(start_paused)]
    async fn commit_index_is_sent_alone_if_no_entries_follow() {
        let leader = Leader::new();
        let shared = leader.clone();
        let requests = poll_fn(move |_| shared.lock().request());
        let appended = watch::Sender::new(1);
        let mut stream = Box::pin(delay_commit_updates(
            requests,
            appended.subscribe(),
            Duration::ZERO,
        ));
        stream.next().await.unwrap();
        leader.lock().last = 2;
        stream.next().await.unwrap();
        leader.lock().committed = 2;
        let request = stream.next().await.unwrap();
        assert_eq!(request.leader_commit, Some(new_log_id(1, 1, 2)));
    }

    #[test]
    async fn empty_request_does_not_delay_the_next() {
        // A new leader probes for the match index with several streams of one request each.
        let Poll::Ready(request) = Leader::new().lock().request() else {
            panic!("there is a request");
        };
        let appended = watch::Sender::new(1);
        let requests = futures::stream::iter(request);
        let mut stream = Box::pin(delay_commit_updates(requests, appended.subscribe(), LONG));
        assert_eq!(sent(&mut stream), Some((1, 0)));
        let next = stream.next().now_or_never().unwrap();
        assert!(next.is_none());
    }
}
