//! Clients that compete for a lock and an election, and a checker for their history.
//!
//! Each holder writes its key to a log several times, in transactions that are fenced by that key. The
//! checker verifies two properties. Mutual exclusion: the successful writes of each holder are contiguous.
//! Fairness: no waiter lost its queue position, so no waiter's key was created twice before its turn.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pontoon::client::{Client, ClientError, Options, Session};
use pontoon::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::{Compare, RangeRequest, TxnRequest};
use pontoon::pb::mvccpb::Event;
use pontoon::pb::mvccpb::event::EventType;
use pontoon::pb::v3electionpb::CampaignRequest;
use pontoon::pb::v3lockpb::{LockRequest, UnlockRequest};
use tokio::task::JoinHandle;

use super::rpc::{op, put_request};

/// The session TTL in seconds. Some sessions expire while their member is paused.
const TTL: i64 = 5;
/// Timeout for acquiring the lock.
const WAIT: Duration = Duration::from_secs(30);
/// The number of writes per holder.
const WRITES: usize = 4;
const PAUSE: Duration = Duration::from_millis(20);

/// Returns a client of all members that tries `first` before the others.
pub fn client(endpoints: &[String], first: usize, options: Options) -> Arc<Client> {
    let mut endpoints = endpoints.to_vec();
    let first = first % endpoints.len();
    endpoints.rotate_left(first);
    Arc::new(Client::with(&endpoints, options).unwrap().fail_fast())
}

/// Writes the holder's key to the log, fenced by the key's create revision.
async fn write(client: &Client, log: &str, key: &[u8]) -> Result<(), ClientError> {
    let range = RangeRequest {
        key: key.to_vec().into(),
        ..RangeRequest::default()
    };
    let Some(own) = client.range(range).await?.kvs.pop() else {
        return Ok(());
    };
    for _ in 0..WRITES {
        let fence = Compare {
            result: CompareResult::Equal as i32,
            target: CompareTarget::Create as i32,
            key: own.key.clone(),
            target_union: Some(TargetUnion::CreateRevision(own.create_revision)),
            ..Compare::default()
        };
        let txn = TxnRequest {
            compare: vec![fence],
            success: vec![op(Op::RequestPut(put_request(log.as_bytes(), key)))],
            ..TxnRequest::default()
        };
        client.txn(txn).await?;
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// Takes one turn at the lock through the Lock service, with a new session.
async fn hold(client: &Arc<Client>) -> Result<(), ClientError> {
    let session = Session::open(client.clone(), TTL).await?;
    let request = LockRequest {
        name: "job".into(),
        lease: session.lease(),
    };
    if let Ok(locked) = tokio::time::timeout(WAIT, client.lock(request)).await {
        let key = locked?.key;
        write(client, "log/job", &key).await?;
        client.unlock(UnlockRequest { key }).await?;
    }
    session.close().await
}

/// Takes one turn as the leader through the Election service.
async fn lead(client: &Arc<Client>) -> Result<(), ClientError> {
    let session = Session::open(client.clone(), TTL).await?;
    let request = CampaignRequest {
        name: "post".into(),
        lease: session.lease(),
        value: "me".into(),
    };
    if let Ok(elected) = tokio::time::timeout(WAIT, client.campaign(request)).await
        && let Some(leader) = elected?.leader
    {
        write(client, "log/post", &leader.key).await?;
        client.resign(leader).await?;
    }
    session.close().await
}

/// Competes for the lock or the election until aborted, with a pause after each turn. Errors are expected,
/// because members fail.
pub fn take_part(client: Arc<Client>, number: usize, pause: Duration) -> JoinHandle<()> {
    tokio::spawn(async move {
        loop {
            let done = match number % 2 {
                0 => hold(&client).await,
                _ => lead(&client).await,
            };
            let pause = if done.is_err() { PAUSE } else { pause };
            tokio::time::sleep(pause).await;
        }
    })
}

/// The holders' writes and the waiters' keys, in commit order.
#[derive(Default)]
pub struct LockHistory {
    /// For each log, the holder of every write.
    written: BTreeMap<String, Vec<String>>,
    created: Vec<String>,
}

impl LockHistory {
    /// Adds the next event from a watch on all keys.
    pub fn add(&mut self, event: &Event) {
        let kv = event.kv.clone().unwrap_or_default();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let key = text(&kv.key);
        if key.starts_with("log/") {
            self.written.entry(key).or_default().push(text(&kv.value));
        } else if event.r#type == EventType::Put as i32 && kv.version == 1 {
            // An attempt that the client has abandoned can create the key again after its release.
            let has_had_turn = self.written.values().flatten().any(|holder| *holder == key);
            if !has_had_turn {
                self.created.push(key);
            }
        }
    }

    /// Like [`add`](Self::add), for an event while a member shuts down, which deletes the keys of its waiters.
    pub fn add_during_shutdown(&mut self, event: &Event) {
        if let Some(kv) = event.kv.as_ref().filter(|_| event.r#type() == EventType::Delete) {
            self.created.retain(|key| key.as_bytes() != kv.key);
        }
        self.add(event);
    }

    /// Checks both properties, and returns the number of holders for each log.
    pub fn check(&self) -> Result<BTreeMap<&str, usize>, String> {
        let mut waited = BTreeSet::new();
        let own = |key: &&String| key.starts_with("job/") || key.starts_with("post/");
        if let Some(key) = self.created.iter().filter(own).find(|key| !waited.insert(*key)) {
            return Err(format!("{key} lost its place in the queue"));
        }
        let logs = self.written.iter();
        logs.map(|(log, written)| Ok((log.as_str(), holders(log, written)?)))
            .collect()
    }
}

/// Returns the number of holders, or an error if a holder's writes are not contiguous.
fn holders(log: &str, written: &[String]) -> Result<usize, String> {
    let turns: Vec<&String> = written.chunk_by(|a, b| a == b).map(|turn| &turn[0]).collect();
    let mut seen = BTreeSet::new();
    match turns.iter().find(|turn| !seen.insert(**turn)) {
        Some(turn) => Err(format!(
            "{log}: {turn} wrote before and after another holder: {turns:#?}"
        )),
        None => Ok(turns.len()),
    }
}
