//! The load during a run: writers and readers, spread over all members.
//!
//! Each client starts every round at its assigned member and fails over to the next one on errors. So there
//! are always clients at both the faulty member and the healthy ones.
//!
//! A request that hangs does not hold up its client for long: the client starts the next one soon, as a new
//! client would. If a write arrives after its successor, it has no effect (see [`super::write_history`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use pontoon_client::{Client, ClientError, Options};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::Code;

use super::keys::Keys;
use super::write_history::{ReadFloors, StaleRead, WriteHistory};

pub const WRITERS: usize = 8;
const READERS: usize = 4;
/// The interval between two requests of a client. The writers are staggered, so together they send about one
/// write a millisecond. That is the resolution of the measurements, and it leaves most of the CPU to the
/// members.
const CALL_INTERVAL: Duration = Duration::from_millis(10);
/// Longer than a failover. It limits the time that a client spends on a hanging member.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// A client does not wait longer than this before its next request. So at most thirty of its requests are
/// pending.
const NEXT_CALL_AFTER: Duration = Duration::from_millis(100);
/// Acknowledged writes at the start of a round that are not measured.
const WARM_UP_WRITES: usize = 4 * WRITERS;
/// Stale reads that the report lists individually.
const MAX_EXAMPLES: usize = 10;

pub struct Load {
    shared: Arc<Shared>,
    tasks: JoinSet<()>,
    phase: watch::Sender<Phase>,
}

pub struct Shared {
    pub keys: Keys,
    endpoints: Vec<String>,
    options: Options,
    histories: Vec<Mutex<WriteHistory>>,
    floors: ReadFloors,
    write_gap: Mutex<WriteGap>,
    reads: AtomicU64,
    stale: Mutex<(u64, Vec<StaleRead>)>,
    last_error: Mutex<Option<String>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Phase {
    round: u64,
    is_over: bool,
}

/// Times of acknowledgements within a round.
#[derive(Debug, Default)]
struct WriteGap {
    /// The first write is one that started after this...
    from: Option<Instant>,
    /// ...and was acknowledged in a later term than this.
    term: u64,
    /// When the first write was acknowledged.
    first_write: Option<Instant>,
    /// The last acknowledgement of any write.
    last: Option<Instant>,
    /// The longest time between two acknowledgements.
    longest: Duration,
    /// How many more acknowledgements belong to the warm-up.
    warm_up: usize,
}

impl WriteGap {
    fn begin(&mut self) -> Instant {
        let now = Instant::now();
        (self.from, self.first_write) = (Some(now), None);
        now
    }

    fn acknowledge(&mut self, started: Instant, now: Instant, term: u64) {
        if self.from.is_some_and(|from| started >= from) && term > self.term {
            self.first_write.get_or_insert(now);
        }
        if let Some(last) = self.last.replace(now) {
            self.longest = self.longest.max(now.saturating_duration_since(last));
        }
        if self.warm_up > 0 {
            self.warm_up -= 1;
            self.longest = Duration::ZERO;
        }
    }
}

impl Load {
    /// Creates the counters and starts all clients.
    pub async fn start(keys: Keys, endpoints: Vec<String>, options: &Options) -> Result<Load, ClientError> {
        let client = Client::with(&endpoints, options.clone()).map(Client::fail_fast)?;
        for writer in 0..WRITERS {
            client.put(keys.initial_counter(writer)).await?;
        }
        let shared = Arc::new(Shared {
            keys,
            endpoints,
            options: Options {
                timeout: options.timeout.min(CALL_TIMEOUT),
                ..options.clone()
            },
            histories: (0..WRITERS).map(|_| Mutex::default()).collect(),
            floors: ReadFloors::new(WRITERS),
            write_gap: Mutex::default(),
            reads: AtomicU64::new(0),
            stale: Mutex::default(),
            last_error: Mutex::default(),
        });
        let (phase, _) = watch::channel(Phase {
            round: 0,
            is_over: false,
        });
        let mut tasks = JoinSet::new();
        for writer in 0..WRITERS {
            let write = move |shared: Arc<Shared>, client| shared.write(writer, client);
            tasks.spawn(shared.clone().run_client(writer, phase.subscribe(), write));
        }
        for reader in 0..READERS {
            tasks.spawn(shared.clone().run_client(reader, phase.subscribe(), Shared::read));
        }
        Ok(Load { shared, tasks, phase })
    }

    pub fn have_all_written(&self) -> bool {
        (0..WRITERS).all(|writer| self.shared.history(writer).acknowledged() > 0)
    }

    /// Starts a round: all clients return to their first members. If the fault targets the leader, `term` is
    /// its term, else 0. The first write must be acknowledged in a later term.
    pub fn begin_round(&self, term: u64) {
        *self.shared.write_gap.lock() = WriteGap {
            term,
            last: Some(Instant::now()),
            warm_up: WARM_UP_WRITES,
            ..WriteGap::default()
        };
        self.phase.send_modify(|phase| phase.round += 1);
    }

    /// Whether writes are flowing steadily since `begin_round`.
    pub fn is_warmed_up(&self) -> bool {
        self.shared.write_gap.lock().warm_up == 0
    }

    /// The first write must start after this call. Recording an acknowledgement takes the same lock, so none
    /// that starts later is missed.
    pub fn expect_first_write(&self) -> Instant {
        self.shared.write_gap.lock().begin()
    }

    /// When the first write since `expect_first_write` was acknowledged.
    pub fn first_write(&self) -> Option<Instant> {
        self.shared.write_gap.lock().first_write
    }

    pub fn longest_gap(&self) -> Duration {
        let write_gap = self.shared.write_gap.lock();
        write_gap
            .longest
            .max(write_gap.last.map_or(Duration::ZERO, |last| last.elapsed()))
    }

    pub fn last_error(&self) -> Option<String> {
        self.shared.last_error.lock().clone()
    }

    /// Stops all clients and waits for their pending requests.
    pub async fn end(mut self) -> Arc<Shared> {
        self.phase.send_modify(|phase| phase.is_over = true);
        while self.tasks.join_next().await.is_some() {}
        self.shared
    }
}

impl Shared {
    pub fn history(&self, writer: usize) -> MutexGuard<'_, WriteHistory> {
        self.histories[writer].lock()
    }

    pub fn reads(&self) -> u64 {
        self.reads.load(Ordering::Relaxed)
    }

    /// The number of stale reads, and some examples.
    pub fn stale(&self) -> (u64, Vec<StaleRead>) {
        self.stale.lock().clone()
    }

    /// A client that tries the member with this index first.
    fn client(&self, first_member: usize) -> Option<Arc<Client>> {
        let mut endpoints = self.endpoints.clone();
        let first_member = first_member % endpoints.len().max(1);
        endpoints.rotate_left(first_member);
        Client::with(&endpoints, self.options.clone())
            .map(Client::fail_fast)
            .ok()
            .map(Arc::new)
    }

    /// Abandons a member that does not respond, so that the next request goes to another one.
    fn handle_error(&self, client: &Client, error: &ClientError) {
        *self.last_error.lock() = Some(error.to_string());
        // If the member is unreachable, the client has switched already.
        if !matches!(error.code(), None | Some(Code::Unavailable)) {
            client.leave_endpoint();
        }
    }

    /// Sends requests until the run is over.
    async fn run_client<F>(
        self: Arc<Self>,
        first_member: usize,
        phase: watch::Receiver<Phase>,
        call: impl Fn(Arc<Self>, Arc<Client>) -> F,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut schedule = CallSchedule::of(phase, first_member);
        let mut client = self.client(first_member);
        let mut pending = JoinSet::new();
        while let Some(new_round) = schedule.next().await {
            if new_round {
                client = self.client(first_member);
            }
            let Some(client) = client.clone() else { return };
            while pending.try_join_next().is_some() {}
            pending.spawn(call(self.clone(), client));
            // After this time the next request starts anyway.
            let _ = tokio::time::timeout(NEXT_CALL_AFTER, pending.join_next()).await;
        }
        while pending.join_next().await.is_some() {}
    }

    async fn write(self: Arc<Self>, writer: usize, client: Arc<Client>) {
        let number = self.history(writer).begin();
        let started = Instant::now();
        match client.txn(self.keys.write(writer, number)).await {
            Ok(response) if response.succeeded => {
                self.history(writer).acknowledge(number);
                self.floors.raise(writer, number);
                let term = response.header.map_or(0, |header| header.raft_term);
                self.write_gap.lock().acknowledge(started, Instant::now(), term);
            }
            Ok(_) => {
                let reason = "a write arrived after its successor, or another program changed the counters";
                *self.last_error.lock() = Some(reason.to_string());
            }
            Err(error) => self.handle_error(&client, &error),
        }
    }

    async fn read(self: Arc<Self>, client: Arc<Client>) {
        let counter = rand::random_range(0..WRITERS);
        let known = self.floors.minimum(counter);
        match client.range(self.keys.counter(counter)).await {
            Ok(response) => {
                let value = response.kvs.first().map(|kv| kv.value.clone());
                self.check_read(counter, known, &value.unwrap_or_default());
            }
            Err(error) => self.handle_error(&client, &error),
        }
    }

    fn check_read(&self, counter: usize, known: u64, value: &Bytes) {
        self.reads.fetch_add(1, Ordering::Relaxed);
        if let Some(found) = self.floors.check_read(counter, known, Keys::parse_number(value)) {
            let mut stale = self.stale.lock();
            stale.0 += 1;
            if stale.1.len() < MAX_EXAMPLES {
                stale.1.push(found);
            }
        }
    }
}

/// When a client may send its next request.
struct CallSchedule {
    phase: watch::Receiver<Phase>,
    round: u64,
    interval: tokio::time::Interval,
}

impl CallSchedule {
    fn of(phase: watch::Receiver<Phase>, client: usize) -> CallSchedule {
        let offset = CALL_INTERVAL.mul_f64(client as f64 / WRITERS as f64);
        let mut interval = tokio::time::interval_at(tokio::time::Instant::now() + offset, CALL_INTERVAL);
        // Skipping keeps the clients staggered after a pause.
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        let round = phase.borrow().round;
        CallSchedule {
            phase,
            round,
            interval,
        }
    }

    /// Waits for the next turn. True if a new round has started; None once the run is over.
    async fn next(&mut self) -> Option<bool> {
        self.interval.tick().await;
        let phase = *self.phase.borrow();
        let new_round = phase.round != self.round;
        self.round = phase.round;
        (!phase.is_over).then_some(new_round)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_write_is_one_that_started_after_the_fault() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut write_gap = WriteGap {
            term: 3,
            last: Some(start),
            ..WriteGap::default()
        };
        write_gap.acknowledge(at(1), at(2), 3);
        write_gap.from = Some(at(10));
        write_gap.acknowledge(at(9), at(1000), 4);
        assert_eq!(write_gap.first_write, None, "the write started before the fault");
        write_gap.acknowledge(at(10), at(1000), 3);
        assert_eq!(write_gap.first_write, None, "the old leader acknowledged it");
        write_gap.acknowledge(at(10), at(1001), 4);
        write_gap.acknowledge(at(11), at(1002), 4);
        assert_eq!(write_gap.first_write, Some(at(1001)));
        write_gap.begin();
        assert_eq!(write_gap.first_write, None, "the fault had not happened yet");
        assert_eq!(write_gap.longest, Duration::from_millis(998));
    }
}
