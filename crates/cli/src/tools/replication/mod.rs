//! The copy machinery that `import` and `make-mirror` share.
//!
//! Both read a key range at one revision ([`read_prefix`]), then watch it ([`read_ahead`]), and pack the
//! changes into transactions ([`batch`]). They differ in how they write: `import` owns its target and
//! pipelines conditional transactions. `make-mirror` needs only write access to one prefix, so it sends
//! unconditional transactions, one at a time.

pub mod batch;
pub mod read_ahead;

use bytes::Bytes;
use pontoon_client::{Client, ClientError, KeyPager};
use pontoon_proto::pb::mvccpb::{Event, KeyValue};

use self::batch::Change;
use self::read_ahead::revision_of;
use crate::terminal::output;
use crate::terminal::requests::get_prefix;

/// Starts to read the keys with this prefix, or all keys if it is empty.
pub async fn read_prefix(client: &Client, prefix: Bytes) -> Result<KeyPager<'_>, ClientError> {
    KeyPager::open(client, get_prefix(prefix)).await
}

#[derive(clap::Args)]
#[group(skip)]
pub struct TxnLimit {
    /// Maximum number of writes per transaction
    #[arg(long, value_name = "N", default_value_t = 128, allow_negative_numbers = true)]
    max_txn_ops: i64,
}

impl TxnLimit {
    pub fn max_ops(&self) -> usize {
        usize::try_from(self.max_txn_ops).unwrap_or(1).max(1)
    }
}

/// Groups watch events into the changes of each revision. `map` converts a source key to the target's.
pub fn changes_by_revision(
    events: &[Event],
    map: impl Fn(KeyValue) -> KeyValue,
) -> impl Iterator<Item = Vec<Change>> {
    let change =
        move |event: &Event| Change::from_event(event.r#type(), map(event.kv.clone().unwrap_or_default()));
    let revisions = events.chunk_by(|a, b| revision_of(a) == revision_of(b));
    revisions.map(move |events| events.iter().map(&change).collect())
}

/// Reports an error that is about to be retried.
pub fn report_retry(error: &ClientError) {
    output::error_line(format!("retrying: {error}"));
}

/// Splits a comma-separated list of endpoints. The client ignores empty ones.
pub fn split_endpoints(list: &str) -> Vec<String> {
    list.split(',').map(str::to_string).collect()
}
