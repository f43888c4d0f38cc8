//! The activity of the heaviest clients, and the hottest keys, in bounded memory. This module has no I/O and no clock.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use pontoon_proto::pb::pontoon::client::{CallCount, ClientActivity};

use super::key_name::WILDCARD;

/// At this size, a table forgets its lighter half.
const MAX_ROWS: usize = 2048;
/// The counts that are kept of each subject, so that they can be added up over time and members.
const KEPT_COUNTS: usize = 12;
const KEPT_HOT_KEYS: usize = 64;
const SHOWN_COUNTS: usize = 5;
const SHOWN_HOT_KEYS: usize = 10;
/// A key needs this share of the requests or of the bytes. Below it, one sampled call could make a key look hot.
const SIGNIFICANT_PERCENT: u64 = 2;
/// A folder is not shown if a name within it has this share of its weight.
const DOMINANT_PERCENT: u64 = 80;

/// The bytes whose transfer costs about as much CPU time as one request, and as a microsecond.
const REQUEST_WEIGHT: u64 = 8192;
const MICROSECOND_WEIGHT: u64 = 400;
/// A client that keeps failing is of interest at a rate that would otherwise be negligible.
const ERROR_WEIGHT: u64 = 100 * REQUEST_WEIGHT;

/// The user, the address, and the name in the certificate.
pub type ClientId = [String; 3];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    Method,
    Key,
    Error,
}

/// Adds up activity by client.
#[derive(Debug, Default)]
pub struct ClientTable {
    clients: BTreeMap<ClientId, ClientActivity>,
    hot_keys: Vec<CallCount>,
}

/// A part of a table, heaviest first.
#[derive(Debug, Default, Clone)]
pub struct Heaviest {
    pub clients: Vec<ClientActivity>,
    pub hot_keys: Vec<CallCount>,
}

impl ClientTable {
    pub fn add(&mut self, row: ClientActivity) {
        let client = [&row.user, &row.address, &row.common_name].map(String::clone);
        if let Some(sum) = self.clients.get_mut(&client) {
            sum.requests += row.requests;
            sum.received_bytes += row.received_bytes;
            sum.sent_bytes += row.sent_bytes;
            sum.read_us += row.read_us;
            sum.waits += row.waits;
            sum.refusals += row.refusals;
            sum.connections += row.connections;
            sum.watches += row.watches;
            sum.memory_bytes += row.memory_bytes;
            sum.methods.extend(row.methods);
            sum.keys.extend(row.keys);
            sum.errors.extend(row.errors);
            return;
        }
        if self.clients.len() == MAX_ROWS {
            let mut rows = Vec::from_iter(std::mem::take(&mut self.clients));
            rows.sort_by_key(|(_, row)| Reverse(weight(row)));
            self.clients.extend(rows.into_iter().take(MAX_ROWS / 2));
        }
        self.clients.insert(client, row);
    }

    /// Adds a count to its client's row. A connection changes rows when it logs in, so the row may be missing. Only an
    /// error deserves a new one.
    pub fn add_count(&mut self, client: ClientId, subject: Subject, count: CallCount) {
        match (subject, self.clients.get_mut(&client)) {
            (Subject::Method, Some(row)) => row.methods.push(count),
            (Subject::Key, Some(row)) => row.keys.push(count),
            (Subject::Error, Some(row)) => row.errors.push(count),
            (Subject::Method | Subject::Key, None) => {}
            (Subject::Error, None) => {
                let [user, address, common_name] = client;
                self.add(ClientActivity {
                    user,
                    address,
                    common_name,
                    errors: vec![count],
                    ..ClientActivity::default()
                });
            }
        }
    }

    pub fn add_hot_keys(&mut self, counts: impl IntoIterator<Item = CallCount>) {
        self.hot_keys.extend(counts);
    }

    pub fn add_all(&mut self, other: Heaviest) {
        other.clients.into_iter().for_each(|row| self.add(row));
        self.add_hot_keys(other.hot_keys);
    }

    /// The heaviest clients, with enough counts for further sums.
    pub fn heaviest(self, count: usize) -> Heaviest {
        let mut rows = Vec::from_iter(self.clients.into_values());
        rows.sort_by_key(|row| Reverse(weight(row)));
        let mut clients = Vec::from_iter(rows.drain(..).take(count));
        for row in &mut clients {
            for counts in [&mut row.methods, &mut row.keys, &mut row.errors] {
                *counts = sum_by_name(std::mem::take(counts), KEPT_COUNTS);
            }
        }
        Heaviest {
            clients,
            hot_keys: sum_by_name(self.hot_keys, KEPT_HOT_KEYS),
        }
    }

    /// The heaviest clients, with only the counts that a person needs.
    pub fn summarize(self, count: usize) -> Heaviest {
        let mut heaviest = self.heaviest(count);
        let methods = Vec::from_iter(heaviest.clients.iter().flat_map(|row| row.methods.clone()));
        keep_significant(&mut heaviest.hot_keys, &methods, SHOWN_HOT_KEYS);
        for row in &mut heaviest.clients {
            let all = row.keys.clone();
            row.keys
                .retain(|folder| !all.iter().any(|other| dominates(other, folder)));
            keep_significant(&mut row.keys, &row.methods, SHOWN_COUNTS);
            row.methods.truncate(SHOWN_COUNTS);
            row.errors.truncate(SHOWN_COUNTS);
        }
        heaviest
    }
}

impl FromIterator<ClientActivity> for ClientTable {
    fn from_iter<I: IntoIterator<Item = ClientActivity>>(rows: I) -> Self {
        let mut table = ClientTable::default();
        rows.into_iter().for_each(|row| table.add(row));
        table
    }
}

/// Returns the heaviest `limit` sums, in that order.
fn sum_by_name(mut counts: Vec<CallCount>, limit: usize) -> Vec<CallCount> {
    counts.sort_by(|a, b| a.name.cmp(&b.name));
    counts.dedup_by(|count, sum| {
        let is_same = count.name == sum.name;
        if is_same {
            sum.requests += count.requests;
            sum.bytes += count.bytes;
        }
        is_same
    });
    counts.sort_by_key(|count| Reverse(weight_of(count)));
    // A new list, because the capacity of the old one would be kept for a minute.
    Vec::from_iter(counts.drain(..).take(limit))
}

/// Whether `inner` is within `folder`, and explains most of its load.
fn dominates(inner: &CallCount, folder: &CallCount) -> bool {
    let is_within = folder.name.strip_suffix(WILDCARD).is_some_and(|prefix| {
        // Only folders also count the calls for the names within them.
        prefix.ends_with('/') && inner.name.starts_with(prefix) && inner.name != folder.name
    });
    is_within && 100 * weight_of(inner) >= DOMINANT_PERCENT * weight_of(folder)
}

/// `keys` are heaviest first. `methods` count all calls that they are a part of.
fn keep_significant(keys: &mut Vec<CallCount>, methods: &[CallCount], limit: usize) {
    let requests: u64 = methods.iter().map(|method| method.requests).sum();
    let bytes: u64 = methods.iter().map(|method| method.bytes).sum();
    let is_significant = |part: u64, whole: u64| 100 * part >= SIGNIFICANT_PERCENT * whole;
    keys.retain(|key| is_significant(key.requests, requests) || is_significant(key.bytes, bytes));
    keys.truncate(limit);
}

pub(super) fn weight_of(count: &CallCount) -> u64 {
    count.bytes + count.requests * REQUEST_WEIGHT
}

fn weight(row: &ClientActivity) -> u64 {
    let bytes = row.received_bytes + row.sent_bytes + row.memory_bytes;
    let errors: u64 = row.errors.iter().map(|count| count.requests).sum();
    bytes + row.requests * REQUEST_WEIGHT + row.read_us * MICROSECOND_WEIGHT + errors * ERROR_WEIGHT
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_client_is_counted_exactly_among_many_rare_ones() {
        let mut table = ClientTable::default();
        for number in 0..5 * MAX_ROWS {
            for address in [number.to_string(), "heavy".to_string()] {
                table.add(ClientActivity {
                    address,
                    requests: 1,
                    ..ClientActivity::default()
                });
            }
            assert!(table.clients.len() <= MAX_ROWS);
        }
        let heaviest = table.heaviest(1).clients.remove(0);
        assert_eq!(
            (&*heaviest.address, heaviest.requests),
            ("heavy", 5 * MAX_ROWS as u64)
        );
    }
}
