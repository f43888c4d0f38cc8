//! Connects to endpoints and probes them, until [`choose`] selects one.
//!
//! Each endpoint gets a head start over the next, so a search in a healthy cluster contacts only the first.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use pontoon_proto::pb::etcdserverpb::kv_client::KvClient;
use pontoon_proto::probe;
use pontoon_transport::root_cause::root_cause;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Request};

use super::choice::{Choice, Health, Progress, choose};
use super::target::Target;
use super::{Connection, Failure, require_leader, stub};
use crate::{ClientError, Options};

/// How long an endpoint may be silent before the next one is tried, in addition to its round trips.
const HEAD_START: Duration = Duration::from_millis(250);
/// How often the choice is reconsidered, and a rejected probe is repeated.
const TICK: Duration = Duration::from_millis(50);

pub(super) struct Search<'a> {
    pub target: Target,
    pub target_changes: watch::Receiver<Target>,
    pub options: &'a Options,
    /// The index of the endpoint to try first.
    pub start: usize,
    /// The connection to that endpoint, if there is one.
    pub current: Option<Arc<Connection>>,
    pub is_first_search: bool,
}

/// An endpoint that has accepted a connection, or the reason why it is unreachable.
type Finding = Result<(Arc<Connection>, Health), ClientError>;

impl Search<'_> {
    pub async fn run(&self) -> Result<Arc<Connection>, ClientError> {
        let count = self.target.endpoints.len();
        if count == 1 {
            return self.connect(0).await;
        }
        let started = Instant::now();
        // Both are indexed by turn, which counts from `self.start`.
        let mut health = vec![Health::Untried; count];
        let mut connections: Vec<Option<Arc<Connection>>> = vec![None; count];
        let mut last_turn = 0;
        let mut last_tried = started;
        let mut errors = Vec::new();
        let mut steps = FuturesUnordered::new();
        loop {
            let progress = Progress {
                endpoints: &health,
                elapsed: started.elapsed(),
                is_overdue: is_overdue(connections[last_turn].as_deref(), last_tried),
                is_first_search: self.is_first_search,
            };
            match choose(&progress) {
                Choice::Use(turn) => return Ok(connections[turn].take().expect("the choice is connected")),
                Choice::Fail => return Err(prevailing(errors)),
                Choice::Try(turn) => {
                    health[turn] = Health::Dialing;
                    last_turn = turn;
                    last_tried = Instant::now();
                    steps.push(self.step(turn, None));
                }
                Choice::Wait => match timeout(TICK, steps.next()).await.ok().flatten() {
                    Some((turn, Ok((connection, found)))) => {
                        health[turn] = found;
                        connections[turn] = Some(connection.clone());
                        steps.push(self.step(turn, Some((connection, found))));
                    }
                    Some((turn, Err(error))) => {
                        health[turn] = Health::Unreachable;
                        errors.push(error);
                    }
                    None => {}
                },
            }
        }
    }

    /// Connects to an endpoint, or probes it if the `previous` step has connected.
    async fn step(&self, turn: usize, previous: Option<(Arc<Connection>, Health)>) -> (usize, Finding) {
        let Some((connection, health)) = previous else {
            let connected = self.connect(turn).await;
            return (turn, connected.map(|connection| (connection, Health::Silent)));
        };
        if health == Health::Unavailable {
            sleep(TICK).await;
        }
        (turn, self.probe(connection).await)
    }

    async fn connect(&self, turn: usize) -> Result<Arc<Connection>, ClientError> {
        let index = (self.start + turn) % self.target.endpoints.len();
        match &self.current {
            Some(current) if current.index == index => Ok(current.clone()),
            _ => Connection::open(&self.target, self.target_changes.clone(), index, self.options).await,
        }
    }

    /// This needs no token: a member checks credentials only after it has reached a quorum, so a refusal is as
    /// good as a result.
    async fn probe(&self, connection: Arc<Connection>) -> Finding {
        let request = require_leader(Request::new(probe::request()));
        let Err(status) = stub!(KvClient, connection).range(request).await else {
            return Ok((connection, Health::Serving));
        };
        let endpoint = &connection.endpoint;
        match Failure::of(&status) {
            // A peer port, or another service. A member's own errors have a text.
            Failure::Final if status.code() == Code::Unimplemented || status.message().is_empty() => Err(
                ClientError::mismatch(endpoint, &ClientError::from(status).to_string()),
            ),
            Failure::Final => Ok((connection, Health::Serving)),
            Failure::Rejected | Failure::Interrupted | Failure::TimedOut => {
                Ok((connection, Health::Unavailable))
            }
            Failure::Unsent | Failure::Disconnected => {
                let mismatch = connection.find_mismatch(self.options).await;
                Err(mismatch.unwrap_or_else(|| ClientError::unreachable(endpoint, root_cause(&status))))
            }
        }
    }
}

/// A search fails permanently only if most endpoints do. A single one may be a mistake in the list.
fn prevailing(errors: Vec<ClientError>) -> ClientError {
    let (passing, lasting): (Vec<_>, Vec<_>) = errors.into_iter().partition(ClientError::is_retryable);
    let mut most = if lasting.len() > passing.len() {
        lasting
    } else {
        passing
    };
    most.pop().expect("every endpoint has failed")
}

fn is_overdue(connection: Option<&Connection>, tried: Instant) -> bool {
    match connection {
        Some(connection) => {
            connection.silence().min(tried.elapsed()) >= HEAD_START + 2 * connection.dial_time
        }
        None => tried.elapsed() >= HEAD_START,
    }
}
