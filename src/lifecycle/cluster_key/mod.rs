//! Makes the members authenticate each other, once their clients need credentials.
//!
//! The members share a random key, which gives them mutual TLS on the peer port
//! ([`keyring`](pontoon_transport::tls::keyring)). The key is not replicated, so no log, snapshot or backup has
//! it. Each member keeps it in a [`file`](mod@file), and runs the same task ([`keeper`], [`policy`]):
//!
//! 1. **Create.** The leader creates a key when there is none, and after each removal of a member. Any other
//!    member does so if that takes too long. If there are several keys, the greatest version wins.
//! 2. **Fetch.** A member that sees a newer key in a peer's `Identify` reply requests it ([`service`]).
//! 3. **Settle.** Once a quorum works with its newest key, a member drops the earlier ones and *closes*: it
//!    refuses peers without a key. Until then it accepts both, so a change never costs the quorum.
//!
//! A fetch trusts nothing but the routing to stored URLs, in both directions:
//!
//! ```text
//!   B, without the key                              A, with the key
//!   dials A's stored URL  ── Request(nonce) ──►
//!                         ◄── Deliver(nonce, key) ── dials B's stored URL
//! ```
//!
//! An outsider's request sends the key to the member's URL, not to the outsider. An outsider's delivery lacks the
//! nonce. No earlier key is involved, so a removed member has no advantage.
//!
//! The peers that a member stores may all have left while it was down. If it stays without a leader, it therefore
//! also fetches from a peer that announces itself, provided that the new key descends from its own. That trusts
//! only those that could connect to this member anyway.
//!
//! **Joining** needs the key, which a new process fetches in the same way. Its URL must be stored already, as
//! after `member add` or a lost disk, or be that of a StatefulSet's pod. Otherwise it needs a
//! [join token](crate::server::members::join_token).
//!
//! **A new cluster** that needs a key gets it before it has any data ([`first_key`]). After `auth disable`, the
//! members reopen, but keep encrypting their own traffic.

mod file;
pub mod first_key;
pub mod keeper;
mod policy;
pub mod service;

use std::sync::Arc;
use std::time::Duration;

use pontoon_proto::pb::pontoon::peer;
use pontoon_store::state::feature_level::PEER_AUTH_LEVEL;
use pontoon_store::threads;
use pontoon_transport::address::is_encrypted;
use pontoon_transport::tls::ClusterKey;
use pontoon_transport::tls::keyring::{Keyring, Trust};

use super::data_dir::DataDir;
use crate::config::{Config, Tls};
use crate::raft::network::Peers;
use crate::raft::network::cluster_keys::{ClusterKeys, KeyVersion, UrlOrigin, removals};
use crate::raft::replica::Replica;
use crate::tasks::erased;

/// How long a new member waits to close before it serves clients anyway, and reports the open port.
const FIRST_START_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The error of a member that repairs itself at startup. It reports no key, but delivers one on request.
pub const REPAIRING: &str = "it is repairing damaged data";
/// The remedy that needs neither a quorum nor a stored URL.
const COPY_KEY: &str = "stop this member, and replace member/pontoon/cluster-keys in its --data-dir with the file of a \
                        running member";

/// Loads this member's keys. Returns `None` if the operator's CA protects every peer listener.
pub fn open(config: &Config, data_dir: &DataDir) -> anyhow::Result<Option<Arc<ClusterKeys>>> {
    let has_peer_ca = verifies_certificates(&config.peer_tls);
    if has_peer_ca && config.listen_peer_urls.iter().all(|url| is_encrypted(url)) {
        return Ok(None);
    }
    let trust = file::load(data_dir.path(), data_dir.cluster_id()?);
    let keyring = Keyring::new(trust, has_peer_ca, !threads::is_single_threaded());
    let is_required = verifies_certificates(&config.client_tls) || config.root_password_file.is_some();
    let save = file::saver(data_dir.path().to_path_buf());
    Ok(Some(Arc::new(ClusterKeys::new(keyring, is_required, save))))
}

fn verifies_certificates(tls: &Tls) -> bool {
    let Tls::On(options) = tls else {
        return false;
    };
    !options.files.ca.is_empty() && !options.files.cert.is_empty()
}

/// Closes a member that should have a key and has none, before it serves its peers. It has no connections to
/// lose, and its task fetches or creates the key.
pub fn close_if_key_is_missing(replica: &Replica) {
    if let Some(keys) = replica.identity().cluster_keys()
        && keys.newest().is_none()
        && keys.are_needed(replica.reader())
        && replica.reader().feature_level() >= PEER_AUTH_LEVEL
    {
        keys.keyring().set_trust(Trust {
            keys: Vec::new(),
            is_closed: true,
        });
    }
}

/// Waits until a new member refuses peers without the key, if it must and can.
pub async fn wait_until_closed(replica: &Replica) {
    let Some(keys) = replica.identity().cluster_keys() else {
        return;
    };
    let reader = replica.reader();
    if keys.are_needed(reader) && (keys.newest().is_some() || reader.feature_level() >= PEER_AUTH_LEVEL) {
        closes_within(keys, FIRST_START_TIMEOUT).await;
    }
}

async fn closes_within(keys: &ClusterKeys, limit: Duration) -> bool {
    keys.request_check();
    let closed = async {
        while !keys.status().is_closed {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(limit, closed).await.is_ok()
}

/// Fetches a newer key for a member that cannot open its replica, if a member at `urls` has one.
pub async fn catch_up(peers: &Peers, urls: &[String]) {
    let identity = peers.identity();
    let Some(keys) = identity.cluster_keys() else {
        return;
    };
    let cluster_id = identity.cluster_id();
    let request = peer::IdentifyRequest {
        cluster_id,
        ..Default::default()
    };
    let members = keys.newest().map_or_default(|key| key.record().members.clone());
    let recorded = Vec::from_iter(members.into_iter().flat_map(|member| member.peer_urls));
    let urls = [urls, &recorded].concat();
    let identify = |url| peers.identify_publicly(url, request.clone(), RESPONSE_TIMEOUT);
    let replies = erased::join_all(urls.iter().map(String::as_str).map(identify)).await;
    for (url, reply) in urls.iter().zip(replies) {
        let is_repairing = reply.as_ref().is_err_and(|error| error.message() == REPAIRING);
        let status = reply.ok().filter(|reply| reply.cluster_id == cluster_id);
        let status = status.and_then(|reply| reply.key).unwrap_or_default();
        if !is_repairing && KeyVersion::reported(&status) <= KeyVersion::reported(&keys.status()) {
            continue;
        }
        let request = peer::KeyRequest {
            cluster_id,
            member_id: identity.member_id(),
            ..Default::default()
        };
        match peers.fetch_key(keys, url, UrlOrigin::Trusted, request).await {
            Ok(()) if status.is_closed && !status.has_earlier_keys => keys.settle(true).await,
            Ok(()) => {}
            Err(error) => tracing::debug!(%error, url, "cannot fetch the cluster key yet"),
        }
    }
}

/// The members whose URLs count as stored, for a member that has `key`.
fn stored_members(replica: &Replica, key: Option<&ClusterKey>) -> Vec<peer::Node> {
    // Read in this order, a concurrent removal cannot pair its new count with the old records.
    let removals = removals(replica.reader());
    let records = replica.reader().members().into_iter().map(|record| peer::Node {
        id: record.id,
        name: record.name,
        peer_urls: record.peer_urls,
        ..Default::default()
    });
    policy::stored_members(records.collect(), removals, key.map(ClusterKey::record))
}
