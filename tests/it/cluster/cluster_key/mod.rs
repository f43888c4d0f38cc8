//! Once clients need credentials, the members authenticate each other by a key, without a peer CA.

mod changes;
mod joining;
mod outsiders;
mod recovery;
mod upgrade;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use pontoon::client::{Client, Options};
use pontoon::pb::pontoon::peer::peer_client::PeerClient;
use pontoon::pb::pontoon::peer::{ClusterKey, ConfirmVoteRequest, StoredKeys};
use pontoon_transport::peer_channel::PeerChannel;
use pontoon_transport::tls::keyring::{Keyring, Security, Trust};
use pontoon_transport::tls::{ClientTls, Files};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tonic::Code;

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::process::{free_listener, wait_for};
use crate::support::rpc::put_request;

const PASSWORD: &str = "secret";
pub const VALUE: &str = "the password of the database";

fn client_at(url: &str) -> Client {
    let options = Options {
        login: Some(("root".to_string(), PASSWORD.to_string())),
        timeout: PATIENCE / 3,
        ..Options::default()
    };
    Client::with(&[url.to_string()], options).unwrap()
}

fn root(cluster: &Cluster, member: usize) -> Client {
    client_at(&cluster.members[member].client_url)
}

async fn as_root(cluster: &Cluster, member: usize, args: &[&str]) -> String {
    let login = format!("--user=root:{PASSWORD}");
    cluster.pontoon(member, &[args, &[&login]].concat()).await
}

/// The flag that enables authentication from the first start on.
pub fn password_flag(cluster: &Cluster) -> String {
    let file = cluster.dir().join("password");
    std::fs::write(&file, PASSWORD).unwrap();
    format!("--root-password-file={}", file.display())
}

/// Runs `auth enable`, and returns its output.
async fn enable(cluster: &Cluster, member: usize) -> String {
    cluster
        .pontoon(member, &["user", "add", &format!("root:{PASSWORD}")])
        .await;
    cluster.pontoon(member, &["auth", "enable"]).await
}

/// Starts a cluster that has [`VALUE`], and enables authentication.
async fn start(size: usize) -> Cluster {
    let cluster = Cluster::start_with(size, &["--bcrypt-cost=4"]).await;
    assert_eq!(enable(&cluster, 0).await, "Authentication Enabled\n");
    put_value(&cluster, 0).await;
    cluster
}

pub async fn put_value(cluster: &Cluster, member: usize) {
    wait_for(PATIENCE, "a write", || async {
        root(cluster, member)
            .put(put_request(b"key", VALUE.as_bytes()))
            .await
            .ok()
    })
    .await;
}

/// Waits until a member serves a linearizable read of [`VALUE`].
async fn await_value(cluster: &Cluster, member: usize) {
    let what = format!("{} to serve the value", cluster.members[member].name);
    let found = wait_for(PATIENCE, &what, || async {
        root(cluster, member).get("key").await.ok()
    })
    .await;
    assert_eq!(found.unwrap().value, VALUE);
}

/// Waits until a member serves [`VALUE`] to root, and refuses peers without a key.
pub async fn await_protected(cluster: &Cluster, member: usize) {
    await_value(cluster, member).await;
    wait_for(PATIENCE, "a closed peer port", || async {
        is_closed(cluster, member).await.then_some(())
    })
    .await;
}

/// A channel to a member's peer port that has no credentials, or only `key`.
fn peer_channel(cluster: &Cluster, member: usize, key: Option<&ClusterKey>) -> PeerChannel {
    let url = &cluster.members[member].listen_peer_url;
    let tls = Arc::new(ClientTls::trusting_anybody(Files::default()).unwrap());
    let channel = PeerChannel::new(url, Some(tls), PATIENCE, tokio::runtime::Handle::current()).unwrap();
    let keyring = key.map(|key| {
        let trust = Trust {
            keys: vec![Arc::new(pontoon::tls::ClusterKey::new(key.clone()).unwrap())],
            is_closed: true,
        };
        (Arc::new(Keyring::new(trust, false, false)), Security::Member)
    });
    channel.duplicate_with_keyring(keyring)
}

fn peer_client(channel: PeerChannel) -> PeerClient<PeerChannel> {
    let origin = channel.origin();
    PeerClient::with_origin(channel, origin)
}

/// Calls a private method without a target. A member that admits the caller reports that invalid argument.
async fn call_private_method(channel: PeerChannel) -> Code {
    let reply = peer_client(channel)
        .confirm_vote(ConfirmVoteRequest::default())
        .await;
    reply.unwrap_err().code()
}

pub async fn is_closed(cluster: &Cluster, member: usize) -> bool {
    call_private_method(peer_channel(cluster, member, None)).await == Code::Unauthenticated
}

async fn accepts_key(cluster: &Cluster, member: usize, key: &ClusterKey) -> bool {
    call_private_method(peer_channel(cluster, member, Some(key))).await == Code::InvalidArgument
}

/// The newest key in a member's directory.
fn stored_key(cluster: &Cluster, member: usize) -> ClusterKey {
    let file = std::fs::read(cluster.members[member].own_path("cluster-keys")).unwrap();
    StoredKeys::decode(&file[4..]).unwrap().keys.remove(0)
}

/// Changes the key, by removing a learner that never starts.
async fn change_key(cluster: &Cluster, member: usize) {
    let old = stored_key(cluster, member);
    let url = format!("--peer-urls=unix://{}/unused.sock", cluster.dir().display());
    let added = as_root(cluster, member, &["member", "add", "unused", "--learner", &url]).await;
    let id = added.split_whitespace().nth(1).unwrap();
    as_root(cluster, member, &["member", "remove", id]).await;
    wait_for(PATIENCE, "a new key", || async {
        (!accepts_key(cluster, member, &old).await).then_some(())
    })
    .await;
}

fn contains(bytes: &[u8], needle: &[u8]) -> bool {
    bytes.windows(needle.len()).any(|window| window == needle)
}

/// A record of all bytes between the members.
struct Capture {
    /// One entry for each direction of each connection.
    streams: Arc<parking_lot::Mutex<Vec<Vec<u8>>>>,
    proxies: JoinSet<()>,
}

impl Capture {
    /// Makes each member advertise a recording proxy. No member may have started.
    fn install(cluster: &mut Cluster) -> Capture {
        let mut capture = Capture {
            streams: Arc::default(),
            proxies: JoinSet::new(),
        };
        for member in &mut cluster.members {
            let listener = free_listener();
            listener.set_nonblocking(true).unwrap();
            member.peer_url = format!("http://{}", listener.local_addr().unwrap());
            let target = member.listen_peer_url.replace("http://", "");
            capture.add_proxy(TcpListener::from_std(listener).unwrap(), target);
        }
        let all = cluster.initial_cluster();
        for member in 0..cluster.members.len() {
            cluster.set_bootstrap_flags(member, &["--initial-cluster", &all]);
        }
        capture
    }

    fn add_proxy(&mut self, listener: TcpListener, target: String) {
        let streams = self.streams.clone();
        self.proxies.spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let Ok(mut server) = TcpStream::connect(&target).await else {
                    continue;
                };
                let streams = streams.clone();
                tokio::spawn(async move {
                    let ((from_client, to_client), (from_server, to_server)) =
                        (client.split(), server.split());
                    tokio::select! {
                        () = record(from_client, to_server, &streams) => {}
                        () = record(from_server, to_client, &streams) => {}
                    }
                });
            }
        });
    }

    fn contains(&self, needle: impl AsRef<[u8]>) -> bool {
        self.streams
            .lock()
            .iter()
            .any(|stream| contains(stream, needle.as_ref()))
    }
}

async fn record(
    mut from: impl AsyncReadExt + Unpin,
    mut to: impl AsyncWriteExt + Unpin,
    streams: &parking_lot::Mutex<Vec<Vec<u8>>>,
) {
    let index = {
        let mut streams = streams.lock();
        streams.push(Vec::new());
        streams.len() - 1
    };
    let mut buffer = vec![0; 64 << 10];
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        streams.lock()[index].extend(&buffer[..length]);
        if to.write_all(&buffer[..length]).await.is_err() {
            return;
        }
    }
}

/// One client for each member, which writes and reads as root.
struct Load {
    stop: Arc<AtomicBool>,
    writes: Arc<AtomicU64>,
    clients: JoinSet<Outcome>,
}

#[derive(Default)]
struct Outcome {
    acknowledged: Vec<String>,
    errors: Vec<String>,
}

impl Load {
    fn start(cluster: &Cluster, members: impl IntoIterator<Item = usize>) -> Load {
        let mut load = Load {
            stop: Arc::default(),
            writes: Arc::default(),
            clients: JoinSet::new(),
        };
        for member in members {
            let (client, stop, writes) = (root(cluster, member), load.stop.clone(), load.writes.clone());
            load.clients.spawn(async move {
                let mut outcome = Outcome::default();
                for number in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                    let key = format!("load/{member}/{number}");
                    let written = client.put(put_request(key.as_bytes(), b"v")).await;
                    outcome
                        .errors
                        .extend(client.get(&key).await.err().map(|error| error.to_string()));
                    match written {
                        Ok(_) => {
                            outcome.acknowledged.push(key);
                            writes.fetch_add(1, Ordering::Relaxed);
                        }
                        Err(error) => outcome.errors.push(error.to_string()),
                    }
                }
                outcome
            });
        }
        load
    }

    async fn await_progress(&self) {
        let goal = self.writes.load(Ordering::Relaxed) + 30;
        wait_for(PATIENCE, "more writes", || async {
            (self.writes.load(Ordering::Relaxed) >= goal).then_some(())
        })
        .await;
    }

    /// Checks that the first member has every acknowledged write, and returns the errors.
    async fn finish(self, cluster: &Cluster) -> Vec<String> {
        self.stop.store(true, Ordering::Relaxed);
        let outcomes = self.clients.join_all().await;
        let stored = root(cluster, 0).get_prefix("load/").await.unwrap();
        let stored = std::collections::BTreeSet::from_iter(stored.iter().map(|pair| &pair.key[..]));
        for key in outcomes.iter().flat_map(|outcome| &outcome.acknowledged) {
            assert!(stored.contains(key.as_bytes()), "{key} is lost");
        }
        outcomes.into_iter().flat_map(|outcome| outcome.errors).collect()
    }
}
