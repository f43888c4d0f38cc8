//! The client requests of a written plan. `M` is the number of a member, or a list of endpoints such as `1+2`.

use std::time::Duration;

use pontoon_client::{Client, ClientError};
use pontoon_proto::pb::etcdserverpb::{CompactionRequest, LeaseGrantRequest, MemberAddRequest, RangeRequest};
use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_proto::pb::v3lockpb::{LockRequest, UnlockRequest};
use pontoon_test::script::Args;

use crate::simulation::clients::Clients;
use crate::simulation::support::rpc::put_request;

/// Longer than the server's timeouts, so that the server ends each request.
const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone)]
pub struct Request {
    members: Vec<usize>,
    call: Call,
}

#[derive(Clone)]
enum Call {
    /// `put M NAME…` sets each `/key-NAME` to a value that starts with `value-NAME`.
    Put(Vec<String>),
    /// `get M NAME…` expects those values.
    Get(Vec<String>),
    /// `fill M COUNT` appends this many entries to the log.
    Fill(usize),
    /// `compact M` discards all overwritten versions.
    Compact,
    /// `grant M LEASE` grants a lease that outlasts the plan.
    Grant(i64),
    /// `lock M LEASE` waits for the lock.
    Lock(i64),
    /// `holds M LEASE` expects the lease's key of the lock.
    Holds(i64),
    /// `unlock M LEASE` deletes that key.
    Unlock(i64),
    /// `add_learner M` adds a member that never starts.
    AddLearner,
}

#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("{0} is missing")]
    Missing(String),
    #[error("{0:?} has the wrong value")]
    Wrong(KeyValue),
}

impl Request {
    pub fn parse(command: &str, args: &mut Args) -> Request {
        let members = args
            .word()
            .split('+')
            .map(|member| member.parse().unwrap())
            .collect();
        let call = match command {
            "put" => Call::Put(args.rest()),
            "get" => Call::Get(args.rest()),
            "fill" => Call::Fill(args.number()),
            "compact" => Call::Compact,
            "grant" => Call::Grant(args.number()),
            "lock" => Call::Lock(args.number()),
            "holds" => Call::Holds(args.number()),
            "unlock" => Call::Unlock(args.number()),
            "add_learner" => Call::AddLearner,
            _ => panic!("unknown step {command}"),
        };
        Request { members, call }
    }

    pub fn send(&self, clients: &Clients) -> impl Future<Output = Result<(), Failure>> + use<> {
        let client = clients.client_of(&self.members, TIMEOUT);
        let call = self.call.clone();
        async move { call.send(&client).await }
    }
}

impl Call {
    async fn send(self, client: &Client) -> Result<(), Failure> {
        match self {
            Call::Put(names) => {
                for name in names {
                    put(client, &name).await?;
                }
            }
            Call::Get(names) => {
                for name in names {
                    let found = get(client, key(&name)).await?;
                    if found.value != value(&name) {
                        return Err(Failure::Wrong(found));
                    }
                }
            }
            Call::Fill(count) => {
                for _ in 0..count {
                    put(client, "filler").await?;
                }
            }
            Call::Compact => {
                let revision = put(client, "filler").await?;
                client
                    .compact(CompactionRequest {
                        revision,
                        physical: true,
                    })
                    .await?;
            }
            Call::Grant(id) => {
                client.lease_grant(LeaseGrantRequest { id, ttl: 3600 }).await?;
            }
            Call::Lock(lease) => {
                let name = "lock".into();
                client.lock(LockRequest { name, lease }).await?;
            }
            Call::Holds(lease) => {
                get(client, lock_key(lease)).await?;
            }
            Call::Unlock(lease) => {
                let key = lock_key(lease).into();
                client.unlock(UnlockRequest { key }).await?;
            }
            Call::AddLearner => {
                let request = MemberAddRequest {
                    peer_ur_ls: vec!["unix://learner.peers".to_string()],
                    is_learner: true,
                };
                client.member_add(request).await?;
            }
        }
        Ok(())
    }
}

fn key(name: &str) -> String {
    format!("/key-{name}")
}

/// The value is long enough for a value file, and for a few entries to fill a log segment.
fn value(name: &str) -> String {
    format!("value-{name:.<300}")
}

fn lock_key(lease: i64) -> String {
    format!("lock/{lease:x}")
}

/// Returns the revision of the put.
async fn put(client: &Client, name: &str) -> Result<i64, Failure> {
    let request = put_request(key(name).as_bytes(), value(name).as_bytes());
    Ok(client.put(request).await?.header.unwrap_or_default().revision)
}

async fn get(client: &Client, key: String) -> Result<KeyValue, Failure> {
    let request = RangeRequest {
        key: key.clone().into(),
        ..RangeRequest::default()
    };
    client
        .range(request)
        .await?
        .kvs
        .pop()
        .ok_or(Failure::Missing(key))
}
