//! Shares a capacity among clients. This module has no I/O and no clock.
//!
//! **Most of it is shared.** When that part runs out, clients take [turns](super::turns), and so do the
//! connections of each client. A demand that exceeds the shared part is granted alone.
//!
//! **The rest is a reserve** for demands that would otherwise wait, and half of it is for small ones and for probes. A
//! connection may hold a quarter of what its client has left there, and a client no more than remains free. Each
//! flood therefore takes only a fraction of the rest. (Switches share their buffers this way: Choudhury and
//! Hahne, "Dynamic queue length thresholds", 1998.)
//!
//! **Headroom** keeps slow uploads from blocking everything else. While there is any, all demands except large uploads
//! may use it out of turn.
//!
//! **The queue is bounded** by what its demands occupy while they wait, but always has room for one. When it is
//! full, it drops the newest demand of the heaviest connection of the heaviest client.
//!
//! Clients choose every amount, so the invariants are asserted only in debug builds.

use std::collections::BTreeMap;

use super::turns::Turns;
use crate::fraction::Fraction;

/// The capacity of a new pool. Sums of such amounts do not overflow.
pub const UNLIMITED: u64 = 1 << 56;
/// The weight of a demand that all others pass. Once it is granted, it counts with its cost.
pub const LAST: u64 = UNLIMITED;
/// The largest demand that may use all of the reserve.
pub const SMALL_COST: u64 = 16 << 10;

/// The shares of the capacity for the fields of [`Limits`].
const RESERVE: Fraction = Fraction(1, 8);
const SLACK: Fraction = Fraction(1, 16);
/// A client that holds no more of the reserve than this may use three quarters of it. That is enough for the TLS
/// handshake and the connection of a probe.
const NEW_CLIENT_COST: u64 = 256 << 10;

/// A client and one of its connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    pub client: u64,
    pub connection: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Demand {
    /// The part of the capacity that it needs.
    pub cost: u64,
    /// How much it counts toward its owner's turns.
    pub weight: u64,
    /// The part of the capacity that it already occupies without a grant, such as a received request.
    pub parked: u64,
    pub need: Need,
    /// Whether the memory is allocated only some time after it is granted.
    pub is_promise: bool,
    /// Whether it is for a message that its client is still sending, which may take minutes.
    pub is_arriving: bool,
}

/// What a demand is for, which determines how much of the reserve it may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// A connection, a watch or another stream, which might never return it.
    Lasting,
    Request,
    /// A request that holds memory already, and frees it only by finishing.
    Finishing,
}

impl Demand {
    pub fn of(cost: u64) -> Demand {
        Demand::new(Need::Request, cost)
    }

    pub fn new(need: Need, cost: u64) -> Demand {
        Demand {
            cost,
            weight: if need == Need::Finishing { 0 } else { cost },
            parked: 0,
            need,
            is_promise: false,
            is_arriving: false,
        }
    }

    pub fn parked(self, parked: u64) -> Demand {
        Demand { parked, ..self }
    }

    pub fn promise(self, is_promise: bool) -> Demand {
        Demand { is_promise, ..self }
    }

    pub fn arriving(self, is_arriving: bool) -> Demand {
        Demand { is_arriving, ..self }.promise(is_arriving)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Limits {
    pub shared: u64,
    /// How far demands other than large uploads may exceed the shared part.
    pub headroom: u64,
    pub reserve: u64,
    /// How much waiting demands may occupy, and how far an overdraft may exceed the headroom.
    pub slack: u64,
}

impl Limits {
    pub fn of(capacity: u64) -> Limits {
        Limits {
            shared: capacity - RESERVE.of(capacity),
            headroom: 0,
            reserve: RESERVE.of(capacity),
            slack: SLACK.of(capacity),
        }
    }
}

/// Capacity that is in use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Grant {
    pub shared: u64,
    pub reserved: u64,
    /// The part of the total that is not allocated yet.
    pub promised: u64,
}

impl Grant {
    pub fn total(self) -> u64 {
        self.shared + self.reserved
    }

    pub fn add(&mut self, other: Grant) {
        self.shared += other.shared;
        self.reserved += other.reserved;
        self.promised += other.promised;
    }

    pub fn subtract(&mut self, other: Grant) {
        self.shared -= other.shared;
        self.reserved -= other.reserved;
        self.promised -= other.promised;
    }
}

/// Identifies a waiting demand.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Place {
    pub owner: Owner,
    pub number: u64,
}

#[derive(Default)]
pub struct FairQueue {
    /// Existing grants stay if these change.
    pub limits: Limits,
    used: Grant,
    /// The use of the reserve by each client.
    reserved_by_client: BTreeMap<u64, u64>,
    /// The same for each connection, with the client that is charged for it.
    reserved_by_connection: BTreeMap<u64, (u64, u64)>,
    clients: BTreeMap<u64, WaitingClient>,
    turns: Turns,
    parked: u64,
    last_number: u64,
}

#[derive(Default)]
struct WaitingClient {
    connections: BTreeMap<u64, WaitingConnection>,
    turns: Turns,
    parked: u64,
}

#[derive(Default)]
struct WaitingConnection {
    demands: BTreeMap<u64, Demand>,
    parked: u64,
}

impl WaitingClient {
    /// The connection whose turn it is, and the number and demand at its front.
    fn front(&self) -> Option<(u64, u64, Demand)> {
        let connection = self.turns.next()?;
        let (number, demand) = self.connections.get(&connection)?.demands.first_key_value()?;
        Some((connection, *number, *demand))
    }
}

impl FairQueue {
    pub fn used(&self) -> Grant {
        self.used
    }

    /// What the waiting demands may occupy without a grant.
    pub fn parked(&self) -> u64 {
        self.parked
    }

    /// Whether any demand is waiting.
    pub fn has_waiting(&self) -> bool {
        !self.clients.is_empty()
    }

    /// Grants a demand if it need not wait.
    #[inline]
    pub fn try_acquire(&mut self, owner: Owner, demand: Demand) -> Option<Grant> {
        if self.fits(demand.cost) && (self.clients.is_empty() || self.take_turn(owner, demand)) {
            return Some(self.grant(demand, 0));
        }
        if self.fits_headroom(demand) {
            return Some(self.grant(demand, 0));
        }
        self.try_reserve(owner, demand)
    }

    /// Grants a demand that cannot wait, out of turn.
    pub fn try_overdraw(&mut self, owner: Owner, demand: Demand) -> Option<Grant> {
        let Limits { headroom, slack, .. } = self.limits;
        // The largest uploads would fill the headroom, and then exhaust the memory.
        let is_excluded = headroom > 0 && demand.is_arriving && demand.cost >= NEW_CLIENT_COST;
        let excess = if is_excluded { 0 } else { headroom + slack };
        if self.used.shared + demand.cost <= self.limits.shared + excess {
            return Some(self.grant(demand, 0));
        }
        self.try_reserve(owner, demand)
    }

    /// Makes a demand wait, until [`poll`](Self::poll) returns its place.
    pub fn enqueue(&mut self, owner: Owner, demand: Demand) -> Place {
        self.last_number += 1;
        let client = self.clients.entry(owner.client).or_default();
        let connection = client.connections.entry(owner.connection).or_default();
        connection.demands.insert(self.last_number, demand);
        connection.parked += demand.parked;
        client.parked += demand.parked;
        self.parked += demand.parked;
        self.update_turns(owner, 0);
        Place {
            owner,
            number: self.last_number,
        }
    }

    /// Removes a demand, if it is still waiting.
    pub fn cancel(&mut self, place: Place) {
        self.remove(place, 0);
    }

    #[inline]
    pub fn release(&mut self, connection: u64, grant: Grant) {
        self.used.subtract(grant);
        if grant.reserved > 0 {
            self.release_reserved(connection, grant.reserved);
        }
    }

    /// Returns a demand whose wait is over, with its grant, or with `None` if it is refused. Call this after
    /// every change, until it returns `None`.
    pub fn poll(&mut self) -> Option<(Place, Option<Grant>)> {
        let (place, demand) = self.front()?;
        if self.fits(demand.cost) || self.used.shared == 0 {
            self.remove(
                place,
                if demand.weight == LAST {
                    demand.cost
                } else {
                    demand.weight
                },
            );
            return Some((place, Some(self.grant(demand, 0))));
        }
        if self.parked <= self.limits.slack {
            return None;
        }
        let (place, demand) = self.newest_of_heaviest()?;
        if demand.parked == self.parked {
            return None;
        }
        self.cancel(place);
        Some((place, None))
    }

    fn fits(&self, cost: u64) -> bool {
        self.used.shared + cost <= self.limits.shared
    }

    fn fits_headroom(&self, demand: Demand) -> bool {
        let is_large_upload = demand.is_arriving && demand.cost > SMALL_COST;
        let Limits { shared, headroom, .. } = self.limits;
        headroom > 0 && !is_large_upload && self.used.shared + demand.cost <= shared + headroom
    }

    /// Grants a demand without checking any limit.
    pub fn grant(&mut self, demand: Demand, reserved: u64) -> Grant {
        let grant = Grant {
            shared: demand.cost - reserved,
            reserved,
            promised: if demand.is_promise { demand.cost } else { 0 },
        };
        self.used.add(grant);
        grant
    }

    /// Uses up a turn if the demand would be at the front of the queue.
    fn take_turn(&mut self, owner: Owner, demand: Demand) -> bool {
        let place = self.enqueue(owner, demand);
        let is_next = self.front().is_some_and(|(front, _)| front == place);
        self.remove(place, if is_next { demand.weight } else { 0 });
        is_next
    }

    fn try_reserve(&mut self, owner: Owner, demand: Demand) -> Option<Grant> {
        let cost = demand.cost;
        if cost == 0 {
            return Some(Grant::default());
        }
        let held = self.reserved_by_connection.get(&owner.connection);
        let (client, by_connection) = held.copied().unwrap_or((owner.client, 0));
        let by_client = self.reserved_by_client.get(&client).copied().unwrap_or(0);
        let free = self.limits.reserve.saturating_sub(self.used.reserved);
        let is_within_share = 4 * (by_connection + cost) + by_client <= free;
        let leaves = |share| cost + self.limits.reserve / share <= free;
        let is_new_client = by_client + cost <= NEW_CLIENT_COST;
        let is_allowed = match demand.need {
            Need::Lasting => false,
            Need::Request => {
                is_within_share && (cost <= SMALL_COST || leaves(2) || (is_new_client && leaves(4)))
            }
            Need::Finishing => leaves(2),
        };
        is_allowed.then(|| {
            self.reserved_by_connection
                .insert(owner.connection, (client, by_connection + cost));
            self.reserved_by_client.insert(client, by_client + cost);
            self.grant(demand, cost)
        })
    }

    fn release_reserved(&mut self, connection: u64, cost: u64) {
        let reserved = self.reserved_by_connection.remove(&connection);
        debug_assert!(
            reserved.is_some_and(|(_, held)| held >= cost),
            "a connection must release only what it was granted"
        );
        let Some((client, held)) = reserved else { return };
        if held > cost {
            self.reserved_by_connection
                .insert(connection, (client, held - cost));
        }
        if let Some(held) = self
            .reserved_by_client
            .remove(&client)
            .filter(|held| *held > cost)
        {
            self.reserved_by_client.insert(client, held - cost);
        }
    }

    fn front(&self) -> Option<(Place, Demand)> {
        let client = self.turns.next()?;
        let (connection, number, demand) = self.clients.get(&client)?.front()?;
        let owner = Owner { client, connection };
        Some((Place { owner, number }, demand))
    }

    fn newest_of_heaviest(&self) -> Option<(Place, Demand)> {
        let (&client, waiting) = self.clients.iter().max_by_key(|(_, client)| client.parked)?;
        let (&connection, waiting) = waiting.connections.iter().max_by_key(|(_, one)| one.parked)?;
        let (&number, &demand) = waiting.demands.iter().rfind(|(_, demand)| demand.parked > 0)?;
        let owner = Owner { client, connection };
        Some((Place { owner, number }, demand))
    }

    fn remove(&mut self, Place { owner, number }: Place, served: u64) {
        if let Some(client) = self.clients.get_mut(&owner.client)
            && let Some(connection) = client.connections.get_mut(&owner.connection)
            && let Some(demand) = connection.demands.remove(&number)
        {
            connection.parked -= demand.parked;
            client.parked -= demand.parked;
            self.parked -= demand.parked;
            self.update_turns(owner, served);
            debug_assert!(
                self.has_waiting() || self.parked == 0,
                "an empty queue must have no demands"
            );
        }
    }

    /// Reorders an owner that was served or whose demands have changed, and forgets it if it has none left.
    pub fn update_turns(&mut self, owner: Owner, served: u64) {
        let Some(client) = self.clients.get_mut(&owner.client) else {
            return self.turns.update(owner.client, served, None);
        };
        let connection = client.connections.get(&owner.connection);
        let next = connection.and_then(|one| Some(one.demands.values().next()?.weight));
        client.turns.update(owner.connection, served, next);
        if next.is_none() {
            client.connections.remove(&owner.connection);
        }
        let next = client.front().map(|(_, _, demand)| demand.weight);
        self.turns.update(owner.client, served, next);
        if next.is_none() {
            self.clients.remove(&owner.client);
        }
    }

    /// Whether nothing is left of any earlier demand.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.used == Grant::default()
            && self.parked == 0
            && self.clients.is_empty()
            && self.reserved_by_client.is_empty()
            && self.reserved_by_connection.is_empty()
    }
}
