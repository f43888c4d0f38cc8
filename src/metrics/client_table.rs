//! The activity of the heaviest clients, in bounded memory. This module has no I/O and no clock.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use pontoon_proto::pb::pontoon::client::ClientActivity;

/// At this size, a table forgets its lighter half.
const MAX_ROWS: usize = 2048;
/// The bytes whose transfer costs about as much CPU time as one request, and as a microsecond.
const REQUEST_WEIGHT: u64 = 8192;
const MICROSECOND_WEIGHT: u64 = 400;

/// Adds up activity by client.
#[derive(Debug, Default)]
pub struct ClientTable(BTreeMap<[String; 3], ClientActivity>);

impl ClientTable {
    pub fn add(&mut self, row: ClientActivity) {
        let client = [&row.user, &row.address, &row.common_name].map(String::clone);
        if let Some(sum) = self.0.get_mut(&client) {
            sum.requests += row.requests;
            sum.received_bytes += row.received_bytes;
            sum.sent_bytes += row.sent_bytes;
            sum.read_us += row.read_us;
            sum.waits += row.waits;
            sum.refusals += row.refusals;
            sum.connections += row.connections;
            sum.watches += row.watches;
            sum.memory_bytes += row.memory_bytes;
            return;
        }
        if self.0.len() == MAX_ROWS {
            *self = ClientTable::from_iter(std::mem::take(self).heaviest(MAX_ROWS / 2));
        }
        self.0.insert(client, row);
    }

    /// The heaviest clients, in that order.
    pub fn heaviest(self, count: usize) -> Vec<ClientActivity> {
        let mut rows = Vec::from_iter(self.0.into_values());
        rows.sort_by_key(|row| Reverse(weight(row)));
        rows.drain(..).take(count).collect()
    }
}

impl FromIterator<ClientActivity> for ClientTable {
    fn from_iter<I: IntoIterator<Item = ClientActivity>>(rows: I) -> Self {
        let mut table = ClientTable::default();
        rows.into_iter().for_each(|row| table.add(row));
        table
    }
}

fn weight(row: &ClientActivity) -> u64 {
    let bytes = row.received_bytes + row.sent_bytes + row.memory_bytes;
    bytes + row.requests * REQUEST_WEIGHT + row.read_us * MICROSECOND_WEIGHT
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
            assert!(table.0.len() <= MAX_ROWS);
        }
        let heaviest = table.heaviest(1).remove(0);
        assert_eq!(
            (&*heaviest.address, heaviest.requests),
            ("heavy", 5 * MAX_ROWS as u64)
        );
    }
}
