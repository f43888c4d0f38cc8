//! The operations of the lease service. Each checks its caller's permissions first.

use std::time::Duration;

use bytes::Bytes;
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse,
};
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_proto::pb::pontoon::command::reply::Response;
use pontoon_store::state::auth::{Access, Auth, Principal};
use pontoon_store::state::{ReadSize, Reader};

use super::reply::UNDECIDED;
use super::{LeaseQuery, LeaseTtl};
use crate::admission::Ticket;
use crate::server::Server;
use crate::server::credentials::Credentials;

/// How often an undecided renewal is retried.
const RENEWAL_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum number of attempts to find an unused lease id. In practice the first one succeeds.
const MAX_ID_ATTEMPTS: usize = 8;
/// The memory of a lease in a list, and of a key in a lookup excluding its bytes, while they are encoded.
const LISTED_LEASE_BYTES: u64 = 32;
const LISTED_KEY_BYTES: u64 = 48;

impl Server {
    /// Grants a lease of `ttl` seconds, or of the minimum TTL if that is longer. If `id` is 0, the id is
    /// random.
    pub async fn grant_lease(
        &self,
        credentials: &Credentials,
        id: i64,
        ttl: i64,
    ) -> Result<LeaseGrantResponse, Error> {
        let ttl = ttl.max(min_ttl(self.replica.timing().election));
        let is_random = id == 0;
        let mut attempts = 0;
        loop {
            attempts += 1;
            let id = if is_random { random_lease_id() } else { id };
            let op = Op::LeaseGrant(LeaseGrantRequest { ttl, id });
            match self.write_as(credentials, op).await {
                Ok(Response::LeaseGrant(response)) => return Ok(response),
                Ok(other) => return unexpected(&other),
                Err(Error::LeaseExists) if is_random && attempts < MAX_ID_ATTEMPTS => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Revokes a lease and deletes its keys.
    pub async fn revoke_lease(
        &self,
        credentials: &Credentials,
        id: i64,
    ) -> Result<LeaseRevokeResponse, Error> {
        let op = Op::LeaseRevoke(LeaseRevokeRequest { id });
        match self.write_as(credentials, op).await? {
            Response::LeaseRevoke(response) => Ok(response),
            other => unexpected(&other),
        }
    }

    /// Renews a lease and returns its TTL, 0 if there is no such lease. If it has expired, this waits until
    /// it is revoked.
    pub async fn keep_lease_alive(&self, credentials: &Credentials, id: i64) -> Result<i64, Error> {
        // A renewal must not wait for a long command. At worst, a part of that command lets one renewal
        // through.
        let leased = |id, from: &[u8]| self.reader().next_lease_key(id, from);
        self.permit(credentials, |auth, principal| {
            auth.permit_lease_keys(principal, id, &leased)
        })
        .await?;
        loop {
            match self.lessor.query(|tx| LeaseQuery::Renew(id, tx)).await? {
                UNDECIDED => tokio::time::sleep(RENEWAL_RETRY_INTERVAL).await,
                ttl => return Ok(ttl),
            }
        }
    }

    /// Returns a lease's TTL to any user. If the lease was just granted or revoked, reads on this member
    /// reflect that by the time this returns.
    pub async fn lease_time_to_live(&self, credentials: &Credentials, id: i64) -> Result<LeaseTtl, Error> {
        self.permit_user(credentials).await?;
        let (ttl, index) = self.lessor.query(|tx| LeaseQuery::LookUp(id, tx)).await?;
        self.lessor.wait_applied(|applied| applied >= index).await?;
        Ok(ttl)
    }

    /// The ids of all leases that the caller may see, ordered by expiry.
    pub async fn list_leases(&self, credentials: &Credentials) -> Result<Vec<i64>, Error> {
        self.permit_user(credentials).await?;
        let (ids, index) = self.lessor.query(LeaseQuery::List).await?;
        self.lessor.wait_applied(|applied| applied >= index).await?;
        credentials
            .ticket
            .reserve_response(ids.len() as u64 * LISTED_LEASE_BYTES)
            .await?;
        self.visible_leases(credentials, ids.to_vec()).await
    }

    /// Filters out leases whose keys are hidden from the caller.
    async fn visible_leases(&self, credentials: &Credentials, ids: Vec<i64>) -> Result<Vec<i64>, Error> {
        if !self.reader().auth().enabled() {
            return Ok(ids);
        }
        let caller = self.authenticator.identify(credentials).await?;
        let auth = self.reader().auth();
        if auth.permit_root(&caller.principal()).is_ok() {
            return Ok(ids);
        }
        let mut rest = ids.into_iter();
        let mut visible = Vec::new();
        while !rest.as_slice().is_empty() {
            self.wait_between_commands().await?;
            let (reader, auth, caller) = (self.reader().clone(), auth.clone(), caller.clone());
            let filter = async move {
                while let Some((keys, _)) = rest.as_slice().first().and_then(|id| reader.lease_keys(*id)) {
                    visible.extend(
                        rest.next()
                            .filter(|_| auth.may_see_lease(&caller.principal(), &keys)),
                    );
                }
                (rest, visible)
            };
            // There may be many leases, each with many keys.
            (rest, visible) = self
                .long_work
                .read(credentials.ticket.account(), ReadSize::Long, filter)
                .await?;
        }
        Ok(visible)
    }

    /// Waits until the keys of leases can be listed. A long command ends with a change of the applied index.
    async fn wait_between_commands(&self) -> Result<(), Error> {
        self.lessor
            .wait_applied(|_| !self.reader().store().has_unfinished_command())
            .await
    }

    /// The keys attached to a lease, in order. They are visible to reads on this member by the time this
    /// returns.
    pub async fn lease_keys(&self, credentials: &Credentials, id: i64) -> Result<Vec<Bytes>, Error> {
        let (keys, revision) = self.read_lease_keys(credentials, id).await?;
        self.permit(credentials, |auth, principal| {
            let readable = |key| auth.permit_keys(principal, Access::Read, key, &Bytes::new());
            keys.iter().try_for_each(readable)
        })
        .await?;
        let reached = |_| self.reader().revision() >= revision;
        self.lessor.wait_applied(reached).await?;
        Ok(keys)
    }

    /// Reserves the memory for a lease's keys, and then reads them. A lease with many keys is a long read.
    async fn read_lease_keys(&self, credentials: &Credentials, id: i64) -> Result<(Vec<Bytes>, i64), Error> {
        let ticket = &credentials.ticket;
        let account = ticket.account();
        let reader = self.reader().clone();
        self.wait_between_commands().await?;
        if listed_key_bytes(&reader, id, Ticket::SMALL_BYTES).is_some()
            && let Some(keys) = reader.lease_keys(id)
        {
            return Ok(keys);
        }
        let bytes = {
            let reader = reader.clone();
            let max = account.max_memory();
            let measure = async move { listed_key_bytes(&reader, id, max) };
            self.long_work.read(account, ReadSize::Long, measure).await?
        };
        ticket
            .reserve_response(bytes.ok_or(Error::ResponseExceedsMemory)?)
            .await?;
        loop {
            let reader = reader.clone();
            let read = async move { reader.lease_keys(id) };
            if let Some(keys) = self.long_work.read(account, ReadSize::Long, read).await? {
                return Ok(keys);
            }
            self.wait_between_commands().await?;
        }
    }

    /// Whether the member is shutting down, so that clients should use other members.
    pub fn is_stopping(&self) -> bool {
        self.lessor.is_closed()
    }

    /// Waits until the member shuts down. Used by streams that never end by themselves.
    pub async fn wait_stopping(&self) {
        self.lessor.wait_closed().await;
    }

    async fn permit(
        &self,
        credentials: &Credentials,
        permit: impl Fn(&Auth, &Principal<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.read_as(credentials, permit, |_| Ok(())).await
    }
}

/// The memory for listing a lease's keys, unless it exceeds `max`.
fn listed_key_bytes(reader: &Reader, id: i64, max: u64) -> Option<u64> {
    let after = |key: &Bytes| reader.next_lease_key(id, &[&key[..], &[0]].concat());
    let mut keys = std::iter::successors(reader.next_lease_key(id, &[]), after);
    keys.try_fold(0, |sum, key| {
        Some(sum + LISTED_KEY_BYTES + 2 * key.len() as u64).filter(|sum| *sum <= max)
    })
}

/// Only a leader of a newer version could send a different kind of reply. The request's outcome is then
/// unknown.
fn unexpected<T>(reply: &Response) -> Result<T, Error> {
    tracing::warn!(?reply, "the leader sent an unexpected reply");
    Err(Error::LeaderChanged)
}

/// etcd's rule: one and a half election timeouts, in whole seconds.
fn min_ttl(election: Duration) -> i64 {
    (election.as_millis() * 3).div_ceil(2000) as i64
}

/// Lease ids are positive, as clients expect.
fn random_lease_id() -> i64 {
    rand::random_range(1..=i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minimum_ttl_exceeds_the_election_timeout() {
        let minimum = |millis| min_ttl(Duration::from_millis(millis));
        assert_eq!([minimum(1000), minimum(1500), minimum(100)], [2, 3, 1]);
    }
}
