//! The clients that fill the disks, and the check of their outcomes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pontoon_client::Client;
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::TxnRequest;
use pontoon_proto::pb::etcdserverpb::request_op::Request;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinHandle;

use super::RETRY_INTERVAL;
use crate::simulation::ledger::Ledger;
use crate::simulation::support::rpc::{op, put_request};

const PREFIX: &str = "fill/";
/// Consecutive keys are this many percent of the key range apart, so that a delete leaves live values in every file.
const STRIDE: u64 = 61;

#[derive(Debug, Clone, Copy)]
pub struct Load {
    /// The concurrent writers of each member.
    pub writers: usize,
    /// The puts of each transaction.
    pub puts: usize,
    /// At least the eight bytes that identify the transaction.
    pub value_bytes: usize,
    /// Whether a transaction may have any number of puts up to `puts`, and values down to a quarter of the size.
    pub varies: bool,
    /// Whether a quarter of the transactions overwrite earlier keys.
    pub overwrites: bool,
    /// The pause after each transaction.
    pub pause: Duration,
}

impl Load {
    /// The same load with transactions of a third of the size.
    fn smaller(self) -> Load {
        if self.puts >= 3 {
            Load {
                puts: self.puts / 3,
                ..self
            }
        } else {
            Load {
                value_bytes: self.value_bytes / 3,
                ..self
            }
        }
    }
}

pub struct Writers {
    history: Arc<Mutex<History>>,
    tasks: Vec<JoinHandle<()>>,
}

/// Transactions are identified by their numbers, with which their values begin.
struct History {
    rng: StdRng,
    transactions: u64,
    keys: u64,
    acknowledged: Vec<u64>,
    /// Refused with `database space exceeded`.
    refused: Vec<u64>,
}

impl Writers {
    pub fn new(seed: u64) -> Writers {
        let history = History {
            rng: StdRng::seed_from_u64(seed),
            transactions: 0,
            keys: 0,
            acknowledged: Vec::new(),
            refused: Vec::new(),
        };
        Writers {
            history: Arc::new(Mutex::new(history)),
            tasks: Vec::new(),
        }
    }

    /// A large write may be refused before the disks are full, so the writer then continues with smaller ones.
    pub fn write_until_full(&self, client: Arc<Client>, load: Load) -> impl Future<Output = ()> + use<> {
        let history = self.history.clone();
        async move {
            write_until_refused(&client, load, &history).await;
            tokio::time::sleep(RETRY_INTERVAL).await;
            write_until_refused(&client, load.smaller(), &history).await;
        }
    }

    /// Registers a writer, so that [`Writers::stop`] cancels it.
    pub fn add(&mut self, task: JoinHandle<()>) {
        self.tasks.push(task);
    }

    pub fn stop(&mut self) {
        self.tasks.drain(..).for_each(|task| task.abort());
    }

    /// Whether a writer has given up for lack of space.
    pub fn has_filled_disks(&self) -> bool {
        self.tasks.iter().any(JoinHandle::is_finished)
    }

    /// Checks that the members applied every acknowledged transaction, and no refused one.
    pub fn check(&self, ledger: &Ledger) -> Result<(), String> {
        let pairs = ledger.events().filter_map(|(_, event)| event.kv.as_ref());
        let applied: BTreeSet<u64> = pairs
            .filter(|pair| pair.key.starts_with(PREFIX.as_bytes()))
            .filter_map(|pair| pair.value.first_chunk().copied().map(u64::from_be_bytes))
            .collect();
        let history = self.history.lock();
        if let Some(number) = history.refused.iter().find(|number| applied.contains(number)) {
            return Err(format!(
                "transaction {number} was refused for lack of space, but applied"
            ));
        }
        if let Some(number) = history
            .acknowledged
            .iter()
            .find(|number| !applied.contains(number))
        {
            return Err(format!("transaction {number} was acknowledged, but not applied"));
        }
        Ok(())
    }
}

async fn write_until_refused(client: &Client, load: Load, history: &Mutex<History>) {
    loop {
        let (number, request) = history.lock().next_transaction(load);
        match client.txn(request).await {
            Ok(_) => history.lock().acknowledged.push(number),
            Err(error) if error.api_error() == Some(Error::NoSpace) => {
                return history.lock().refused.push(number);
            }
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
        tokio::time::sleep(load.pause).await;
    }
}

impl History {
    fn next_transaction(&mut self, load: Load) -> (u64, TxnRequest) {
        self.transactions += 1;
        let (mut puts, mut value_bytes) = (load.puts as u64, load.value_bytes);
        if load.varies {
            puts = self.rng.random_range(1..=puts);
            value_bytes = self.rng.random_range(value_bytes / 4..=value_bytes);
        }
        let first = if load.overwrites && self.rng.random_ratio(1, 4) {
            self.rng.random_range(0..=self.keys)
        } else {
            self.keys
        };
        self.keys = self.keys.max(first + puts);
        let mut value = vec![b'v'; value_bytes];
        value[..size_of::<u64>()].copy_from_slice(&self.transactions.to_be_bytes());
        let put = |number: u64| {
            let key = format!("{PREFIX}{:03}/{number}", number * STRIDE % 100);
            op(Request::RequestPut(put_request(key.as_bytes(), &value)))
        };
        let request = TxnRequest {
            success: (first..first + puts).map(put).collect(),
            ..TxnRequest::default()
        };
        (self.transactions, request)
    }
}

/// The range that contains this share of the writers' keys.
pub fn key_range(percent: u32) -> (String, String) {
    (PREFIX.to_string(), format!("{PREFIX}{percent:03}"))
}
