//! Counts calls by client and method, key or error, and by key alone, in bounded memory. This module has no I/O and
//! no clock.
//!
//! A full table forgets its lighter half. A frequent name stays and is counted in full, whereas the keys that are
//! used once come and go. Each subject has its own table, so that a flood of keys cannot displace a rare error.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::hash::{BuildHasher, Hash};

use foldhash::fast::FixedState;
use pontoon_proto::pb::pontoon::client::CallCount;

use super::client_table::{ClientId, ClientTable, Subject, weight_of};
use super::key_name::KeyName;

const MAX_ROWS: usize = 1024;

/// The client of a call. Its name is needed only for a new row.
#[derive(Clone, Copy)]
pub struct Caller<'a> {
    pub hash: u64,
    pub id: &'a dyn Fn() -> ClientId,
}

/// What a call adds to its rows.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    pub requests: u64,
    pub bytes: u64,
}

#[derive(Default)]
pub struct CallTables {
    methods: Table<ClientId>,
    keys: Table<ClientId>,
    errors: Table<ClientId>,
    hot_keys: Table<()>,
}

impl CallTables {
    pub fn add_call(&mut self, caller: Caller<'_>, method: &str, key: Option<KeyName<'_>>, load: Load) {
        self.methods.add((caller.hash, method), load, || {
            ((caller.id)(), method.to_string())
        });
        let Some(key) = key else { return };
        self.hot_keys.add(key, load, || ((), key.text()));
        for name in key.with_folders() {
            self.keys
                .add((caller.hash, name), load, || ((caller.id)(), name.text()));
        }
    }

    pub fn add_error(&mut self, caller: Caller<'_>, error: &str) {
        let load = Load {
            requests: 1,
            bytes: 0,
        };
        self.errors
            .add((caller.hash, error), load, || ((caller.id)(), error.to_string()));
    }

    pub fn move_into(self, clients: &mut ClientTable) {
        // Errors come first, because they can add a client.
        for (subject, table) in [
            (Subject::Error, self.errors),
            (Subject::Method, self.methods),
            (Subject::Key, self.keys),
        ] {
            for (client, count) in table.0.into_values() {
                clients.add_count(client, subject, count);
            }
        }
        clients.add_hot_keys(self.hot_keys.0.into_values().map(|((), count)| count));
    }
}

/// Rows by the hash of their name, so that counting a known name allocates nothing.
struct Table<Owner>(HashMap<u64, (Owner, CallCount), FixedState>);

impl<Owner> Default for Table<Owner> {
    fn default() -> Self {
        Table(HashMap::default())
    }
}

impl<Owner> Table<Owner> {
    fn add(&mut self, name: impl Hash, load: Load, describe: impl FnOnce() -> (Owner, String)) {
        if self.0.len() == MAX_ROWS {
            self.forget_lighter_half();
        }
        let hash = foldhash::quality::FixedState::default().hash_one(name);
        let (_, count) = self.0.entry(hash).or_insert_with(|| {
            let (owner, name) = describe();
            let count = CallCount {
                name,
                ..CallCount::default()
            };
            (owner, count)
        });
        count.requests += load.requests;
        count.bytes += load.bytes;
    }

    fn forget_lighter_half(&mut self) {
        let mut rows = Vec::from_iter(
            self.0
                .iter()
                .map(|(hash, (_, count))| (Reverse(weight_of(count)), *hash)),
        );
        let (_, &mut median, _) = rows.select_nth_unstable(MAX_ROWS / 2);
        self.0
            .retain(|hash, (_, count)| (Reverse(weight_of(count)), *hash) < median);
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::pb::pontoon::client::ClientActivity;

    use super::*;

    #[test]
    fn hot_key_and_rare_error_outlast_a_flood_of_other_keys() {
        let caller = Caller {
            hash: 1,
            id: &ClientId::default,
        };
        let load = Load {
            requests: 1,
            bytes: 9,
        };
        let mut tables = CallTables::default();
        tables.add_error(caller, "denied");
        for number in 0..100_000 {
            let key = match number % 10 {
                0 => "flags/hot".to_string(),
                _ => format!("users/{number}/name"),
            };
            tables.add_call(caller, "Range", Some(KeyName::of(key.as_bytes(), b"")), load);
            assert!(tables.keys.0.len() <= MAX_ROWS && tables.hot_keys.0.len() <= MAX_ROWS);
        }
        let mut clients = ClientTable::from_iter([ClientActivity::default()]);
        tables.move_into(&mut clients);
        let report = clients.summarize(1);
        let counts = |counts: &[CallCount]| {
            Vec::from_iter(counts.iter().map(|it| format!("{} {}", it.name, it.requests)))
        };
        let client = &report.clients[0];
        assert_eq!(counts(&client.methods), ["Range 100000"]);
        assert_eq!(counts(&client.keys), ["users/* 90000", "flags/hot 10000"]);
        assert_eq!(counts(&client.errors), ["denied 1"]);
        assert_eq!(counts(&report.hot_keys), ["flags/hot 10000"]);
    }
}
