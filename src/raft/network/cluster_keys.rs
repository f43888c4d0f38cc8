//! The cluster keys that this member holds, and the calls that pass one between members.
//! `lifecycle::cluster_key` explains the protocol, and decides when to use it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_proto::pb::pontoon::peer;
use pontoon_proto::pb::pontoon::peer::cluster_keys_client::ClusterKeysClient;
use pontoon_store::state::Reader;
use pontoon_store::storage::keys;
use pontoon_store::threads;
use pontoon_transport::peer_channel::PeerChannel;
use pontoon_transport::tls::ClusterKey;
use pontoon_transport::tls::keyring::{Keyring, Security, Trust};
use tokio::sync::Notify;
use tonic::Status;

use super::{ChannelKind, Peers, with_timeout};

/// The number of keys that a member accepts at once. More than two occur only if several members create one.
const MAX_KEYS: usize = 4;
/// How many earlier keys a new one can prove that it replaces.
const MAX_LINEAGE: usize = 256;
/// The timeout of a call that needs a new connection.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of a request for the key, which allows for deliveries to URLs that do not respond.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Orders the keys of a cluster. The members converge on the greatest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyVersion {
    pub removals: u64,
    pub term: u64,
    pub id: u64,
}

impl KeyVersion {
    /// The version of the newest key in `status`, if there is one.
    pub fn reported(status: &peer::KeyStatus) -> Option<KeyVersion> {
        let peer::KeyStatus {
            removals, term, id, ..
        } = *status;
        (id != 0).then_some(KeyVersion { removals, term, id })
    }

    fn of(key: &ClusterKey) -> KeyVersion {
        KeyVersion {
            removals: key.record().removals,
            term: key.record().term,
            id: key.id(),
        }
    }
}

/// The number of members that the cluster has removed. Each removal makes the key obsolete.
pub fn removals(reader: &Reader) -> u64 {
    reader.store().records(keys::removed_members()).len() as u64
}

/// Writes the keys durably.
pub type SaveKeys = Arc<dyn Fn(&Trust) -> io::Result<()> + Send + Sync>;

/// This member's cluster keys.
pub struct ClusterKeys {
    keyring: Arc<Keyring>,
    /// Whether this member's settings make its clients authenticate, whatever the state says.
    is_required: bool,
    save: SaveKeys,
    /// Whether the last save failed. The lock also orders the changes.
    is_unsaved: tokio::sync::Mutex<bool>,
    /// The nonce of the request in progress, and the key that was delivered for it.
    awaited: Mutex<Option<peer::KeyDelivery>>,
    /// The URL of the last peer that announced this cluster, but is not in this member's state.
    unknown_peer: Mutex<Option<String>>,
    is_check_requested: AtomicBool,
    check_requested: Notify,
    open_port: Mutex<Option<String>>,
}

impl ClusterKeys {
    pub fn new(keyring: Keyring, is_required: bool, save: SaveKeys) -> ClusterKeys {
        ClusterKeys {
            keyring: Arc::new(keyring),
            is_required,
            save,
            is_unsaved: Default::default(),
            awaited: Mutex::default(),
            unknown_peer: Mutex::default(),
            is_check_requested: AtomicBool::default(),
            check_requested: Notify::new(),
            open_port: Mutex::default(),
        }
    }

    pub fn keyring(&self) -> &Arc<Keyring> {
        &self.keyring
    }

    /// Whether the settings make clients authenticate, so that even an empty store needs a key.
    pub fn are_required(&self) -> bool {
        self.is_required
    }

    /// Whether clients need credentials, so that peers must need them too.
    pub fn are_needed(&self, reader: &Reader) -> bool {
        self.is_required || reader.is_auth_enabled()
    }

    pub fn newest(&self) -> Option<Arc<ClusterKey>> {
        self.keyring.trust().keys.into_iter().next()
    }

    pub fn status(&self) -> peer::KeyStatus {
        let trust = self.keyring.trust();
        let newest = trust.keys.first().map(|key| KeyVersion::of(key));
        peer::KeyStatus {
            removals: newest.map_or(0, |key| key.removals),
            term: newest.map_or(0, |key| key.term),
            id: newest.map_or(0, |key| key.id),
            has_earlier_keys: trust.keys.len() > 1,
            is_closed: trust.is_closed,
        }
    }

    /// The lineage for a key that replaces those of this member.
    pub fn lineage_of_successor(&self) -> Vec<Bytes> {
        let mut lineage = Vec::new();
        for key in self.keyring.trust().keys {
            let missing = Vec::from_iter(key.lineage_of_successor().filter(|code| !lineage.contains(code)));
            lineage.extend(missing);
        }
        lineage.truncate(MAX_LINEAGE);
        lineage
    }

    /// Whether a key from an unknown URL is acceptable. A member that is open and has no key trusts every peer.
    fn accepts_from_anywhere(&self, key: &peer::ClusterKey) -> bool {
        let trust = self.keyring.trust();
        trust
            .keys
            .first()
            .map_or(!trust.is_closed, |own| own.is_replaced_by(key))
    }

    pub fn record_unknown_peer(&self, url: &str) {
        *self.unknown_peer.lock() = Some(url.to_string());
    }

    pub fn take_unknown_peer(&self) -> Option<String> {
        self.unknown_peer.lock().take()
    }

    /// Makes `key` the newest one, unless there is a newer one. The earlier keys remain valid.
    pub async fn add(&self, key: ClusterKey) {
        self.update(|trust| {
            if trust.keys.first().map(|own| KeyVersion::of(own)) < Some(KeyVersion::of(&key)) {
                trust.keys.insert(0, Arc::new(key));
            }
            if trust.keys.len() > MAX_KEYS {
                // The oldest is the one that the members last agreed on.
                trust.keys.remove(MAX_KEYS - 1);
            }
        })
        .await;
    }

    /// Drops the earlier keys. With `close`, also refuses peers without a key from now on.
    pub async fn settle(&self, close: bool) {
        self.update(|trust| {
            trust.keys.truncate(1);
            trust.is_closed |= close;
        })
        .await;
    }

    /// Accepts peers without a key again.
    pub async fn reopen(&self) {
        self.update(|trust| trust.is_closed = false).await;
    }

    /// Drops the keys of a cluster that this member did not join after all.
    pub async fn forget(&self) {
        self.update(|trust| *trust = Trust::default()).await;
    }

    /// Repeats a save that failed.
    pub async fn retry_save(&self) {
        if *self.is_unsaved.lock().await {
            self.update(|_| {}).await;
        }
    }

    /// A change takes effect even if it cannot be saved, so that a full disk does not cost the quorum. After
    /// a crash, the member would then request the key again.
    async fn update(&self, change: impl FnOnce(&mut Trust)) {
        let mut is_unsaved = self.is_unsaved.lock().await;
        let mut trust = self.keyring.trust();
        change(&mut trust);
        let (save, saved) = (self.save.clone(), trust.clone());
        let result = threads::spawn_blocking(move || save(&saved)).await;
        let result = result.unwrap_or_else(|error| Err(error.into()));
        // The save is retried, so only the first failure is logged.
        if let Err(error) = &result
            && !*is_unsaved
        {
            tracing::warn!(%error, "cannot save the cluster key in --data-dir; retrying");
        }
        *is_unsaved = result.is_err();
        self.keyring.set_trust(trust);
    }

    /// Keeps a delivered key for [`Peers::fetch_key`], if that has requested it.
    pub fn receive(&self, delivery: peer::KeyDelivery) -> Result<(), Status> {
        match &mut *self.awaited.lock() {
            Some(awaited) if awaited.nonce == delivery.nonce => {
                *awaited = delivery;
                Ok(())
            }
            _ => Err(Status::permission_denied(
                "the process there did not request the key",
            )),
        }
    }

    /// Makes this member compare its keys with those of its peers soon.
    pub fn request_check(&self) {
        self.is_check_requested.store(true, Ordering::Relaxed);
        self.check_requested.notify_one();
    }

    /// Waits for [`ClusterKeys::request_check`].
    pub async fn check_requested(&self) {
        self.check_requested.notified().await;
    }

    /// Whether a check was requested since the last call.
    pub fn take_check_request(&self) -> bool {
        self.is_check_requested.swap(false, Ordering::Relaxed)
    }

    /// Why the peer port is open although clients need credentials.
    pub fn open_port(&self) -> Option<String> {
        self.open_port.lock().clone()
    }

    /// Sets [`ClusterKeys::open_port`], and returns whether it changed.
    pub fn set_open_port(&self, reason: Option<String>) -> bool {
        std::mem::replace(&mut *self.open_port.lock(), reason.clone()) != reason
    }
}

/// Where the URL of a key's sender comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UrlOrigin {
    /// The state or the settings. The member there is trusted with the choice of the key.
    Trusted,
    /// Anybody may have named it, so the key must prove that it replaces this member's.
    Announced,
}

impl Peers {
    /// Requests the newest key of the member at `url`, and adds it. Only one call may be in progress.
    pub async fn fetch_key(
        &self,
        keys: &ClusterKeys,
        url: &str,
        origin: UrlOrigin,
        request: peer::KeyRequest,
    ) -> Result<(), Status> {
        let nonce = Bytes::from(rand::random::<[u8; 16]>().to_vec());
        *keys.awaited.lock() = Some(peer::KeyDelivery {
            nonce: nonce.clone(),
            key: None,
        });
        let cluster_id = request.cluster_id;
        let request = peer::KeyRequest { nonce, ..request };
        let reply = with_timeout(REQUEST_TIMEOUT, self.key_client(keys, url)?.request(request)).await;
        let delivered = keys.awaited.lock().take().and_then(|delivery| delivery.key);
        let Some(key) = delivered.filter(|key| [0, key.cluster_id].contains(&cluster_id)) else {
            // The key arrives in a separate call, so the reply matters only if there is no key.
            reply?;
            return Err(Status::internal("the member delivered no key of this cluster"));
        };
        if origin == UrlOrigin::Announced && !keys.accepts_from_anywhere(&key) {
            return Err(Status::permission_denied(
                "its key does not replace that of this member",
            ));
        }
        keys.add(ClusterKey::new(key)?).await;
        Ok(())
    }

    /// Sends a key to whichever process is at `url`.
    pub async fn deliver_key(
        &self,
        keys: &ClusterKeys,
        url: &str,
        delivery: peer::KeyDelivery,
    ) -> Result<(), Status> {
        let mut client = self.key_client(keys, url)?;
        with_timeout(CALL_TIMEOUT, client.deliver(delivery))
            .await
            .map(drop)
    }

    /// Identifies the member at `url`, on a connection that shows that it works with the newest key.
    pub async fn identify_by_key(
        &self,
        keys: &ClusterKeys,
        url: &str,
    ) -> Result<peer::IdentifyReply, Status> {
        let request = peer::IdentifyRequest {
            cluster_id: self.identity().cluster_id(),
            ..Default::default()
        };
        let mut client = self.client_over(self.new_channel(keys, url, Security::NewestKey)?, None);
        with_timeout(CALL_TIMEOUT, client.identify(request)).await
    }

    fn key_client(&self, keys: &ClusterKeys, url: &str) -> Result<ClusterKeysClient<PeerChannel>, Status> {
        let channel = self.new_channel(keys, url, Security::Encrypted)?;
        let origin = channel.origin();
        Ok(ClusterKeysClient::with_origin(channel, origin))
    }

    /// A channel for one call.
    fn new_channel(&self, keys: &ClusterKeys, url: &str, security: Security) -> Result<PeerChannel, Status> {
        let channel = self.channel_at(url, ChannelKind::Public)?;
        Ok(channel.duplicate_with_keyring(Some((keys.keyring.clone(), security))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holder(keys: &[&peer::ClusterKey], is_closed: bool) -> ClusterKeys {
        let key = |record: &&peer::ClusterKey| Arc::new(ClusterKey::new((*record).clone()).unwrap());
        let keys = keys.iter().map(key).collect();
        let keyring = Keyring::new(Trust { keys, is_closed }, false, false);
        ClusterKeys::new(keyring, false, Arc::new(|_| Ok(())))
    }

    fn successor(keys: &[&peer::ClusterKey]) -> peer::ClusterKey {
        let record = peer::ClusterKey {
            lineage: holder(keys, true).lineage_of_successor(),
            ..Default::default()
        };
        ClusterKey::generate(record).unwrap().record().clone()
    }

    #[test]
    fn unknown_peer_can_replace_only_a_key_that_it_has_held() {
        let first = successor(&[]);
        let second = successor(&[&first]);
        let third = successor(&[&second]);
        let [of_outsider, of_removed_member] = [successor(&[]), successor(&[&first])];
        assert!(holder(&[&first], true).accepts_from_anywhere(&third));
        assert!(!holder(&[&first], true).accepts_from_anywhere(&of_outsider));
        assert!(!holder(&[&second, &first], true).accepts_from_anywhere(&of_removed_member));
        assert!(!holder(&[], true).accepts_from_anywhere(&third));
        assert!(holder(&[], false).accepts_from_anywhere(&third));
    }
}
