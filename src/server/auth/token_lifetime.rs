//! Keeps the [stored tokens](pontoon_store::state::auth) that are in use, and expires the others.
//!
//! Time is divided into *periods* of a tenth of `--auth-token-ttl`. A member renews a token through the log at its
//! first use in each period, together with other tokens. Every member notes its applied index at the end of each
//! period, and the leader removes the tokens that have not been renewed since the index of twelve periods ago.
//!
//! ```text
//! a renewal    a later use      the TTL has passed       the leader removes the token
//!     |------------|-----------------------|----------------------|
//!     under 1 period       10 periods          1 to 3 periods
//! ```
//!
//! No clocks are compared. A period without a leader does not count, because nothing can be renewed during it, and
//! a member that restarts counts from the beginning. So an outage ends no login.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use foldhash::{HashMap, HashSet};
use parking_lot::Mutex;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_proto::pb::pontoon::command::{ExpireTokens, RenewTokens};
use ring::digest::{Context, SHA256};
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::server::Server;
use crate::server::credentials::Caller;

const PERIODS_PER_TTL: u32 = 10;
/// A renewal may be a period older than the last use, and the next one may take a period to commit.
const PERIODS_UNTIL_EXPIRY: usize = PERIODS_PER_TTL as usize + 2;
/// The longest pause between two renewals of one member.
const MAX_BATCH_DELAY: Duration = Duration::from_secs(1);
/// The tokens of one command take 35 KB.
const MAX_BATCH: usize = 1000;
/// Beyond this, tokens are renewed more than once in a period.
const MAX_REMEMBERED: usize = 16_384;

pub(super) type TokenHash = [u8; 32];

/// The hash includes the cluster's ID, so a token is invalid in a cluster that was recovered from this one's data.
pub(super) fn hash(cluster_id: u64, secret: &str) -> TokenHash {
    let mut context = Context::new(&SHA256);
    context.update(&cluster_id.to_be_bytes());
    context.update(secret.as_bytes());
    let digest = context.finish();
    digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// The tokens that clients have presented to this member.
#[derive(Default)]
pub(super) struct TokenUse {
    state: Mutex<State>,
    has_pending: Notify,
}

#[derive(Default)]
struct State {
    /// The tokens that need no further renewal in this period.
    current: HashSet<TokenHash>,
    /// Those that have been used, by their secret, so that further requests need no hash and no lookup. Each
    /// caller has an auth revision at which its token was valid.
    callers: HashMap<String, Caller>,
    /// The tokens to renew. Each was valid, so they are no more than the stored ones.
    pending: HashSet<TokenHash>,
}

impl State {
    /// Returns whether the token is new in this period.
    fn remember(&mut self, hash: TokenHash) -> bool {
        if self.current.len() >= MAX_REMEMBERED {
            self.forget();
        }
        self.current.insert(hash)
    }

    fn forget(&mut self) {
        self.current.clear();
        self.callers.clear();
    }
}

impl TokenUse {
    /// A login counts as a renewal, so a short-lived client adds only one log entry.
    pub fn record_login(&self, hash: TokenHash) {
        self.state.lock().remember(hash);
    }

    /// The caller of a token that has been used in this period. A change of the user may have ended it since.
    pub fn recent_caller(&self, secret: &str) -> Option<Caller> {
        self.state.lock().callers.get(secret).cloned()
    }

    pub fn record_use(&self, secret: &str, hash: TokenHash, caller: Caller) {
        let mut state = self.state.lock();
        if state.remember(hash) {
            state.pending.insert(hash);
            self.has_pending.notify_one();
        }
        state.callers.insert(secret.to_string(), caller);
    }

    fn pending(&self) -> Vec<TokenHash> {
        self.state.lock().pending.iter().copied().collect()
    }
}

/// Runs until it is aborted.
pub async fn run(server: Server, ttl: Duration) {
    let period = (ttl / PERIODS_PER_TTL).max(Duration::from_millis(10));
    tokio::join!(renew(&server, period), expire(&server, period));
}

async fn renew(server: &Server, period: Duration) {
    let used = &server.authenticator.token_use;
    loop {
        used.has_pending.notified().await;
        for batch in used.pending().chunks(MAX_BATCH) {
            let hashes = batch.iter().map(|hash| Bytes::copy_from_slice(hash)).collect();
            if let Err(error) = server.propose(Op::RenewTokens(RenewTokens { hashes })).await {
                tracing::debug!(%error, "cannot renew tokens yet");
                used.has_pending.notify_one();
                break;
            }
            let pending = &mut used.state.lock().pending;
            for hash in batch {
                pending.remove(hash);
            }
        }
        sleep(MAX_BATCH_DELAY.min(period / 2)).await;
    }
}

async fn expire(server: &Server, period: Duration) {
    let replica = server.replica();
    let mut applied_indexes = VecDeque::new();
    loop {
        server.authenticator.token_use.state.lock().forget();
        if replica.health().has_leader() {
            applied_indexes.push_back(*replica.applied().borrow());
        }
        if applied_indexes.len() > PERIODS_UNTIL_EXPIRY
            && let Some(until_index) = applied_indexes.pop_front()
            && replica.is_leader()
            && server.reader().has_token_until(until_index)
            && let Err(error) = server
                .propose(Op::ExpireTokens(ExpireTokens { until_index }))
                .await
        {
            tracing::debug!(%error, "cannot expire tokens yet");
        }
        sleep(period).await;
    }
}
