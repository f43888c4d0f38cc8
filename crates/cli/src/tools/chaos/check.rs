//! The final check: every acknowledged write must be on every member, both in the member's own state
//! (serializable reads) and in the cluster's (linearizable reads).

use std::collections::{BTreeMap, BTreeSet};

use pontoon_client::{Client, ClientError, Options};

use super::keys::Keys;
use super::load::{Shared, WRITERS};
use super::members::Members;

/// Lost writes, as writer and number, with the members and kinds of read that miss them.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LostWrites(pub BTreeMap<(usize, u64), BTreeSet<String>>);

impl LostWrites {
    fn add(&mut self, writer: usize, numbers: impl IntoIterator<Item = u64>, location: &str) {
        for number in numbers {
            let locations = self.0.entry((writer, number)).or_default();
            locations.insert(location.to_string());
        }
    }
}

/// All members must have caught up, and the writers must have stopped.
pub async fn find_lost_writes(
    load: &Shared,
    members: &Members,
    options: &Options,
) -> Result<LostWrites, String> {
    let mut lost = LostWrites::default();
    for member in members.all() {
        let error_message = |error: ClientError| format!("cannot read through {}: {error}", member.name);
        let client = Client::with(std::slice::from_ref(&member.url), options.clone())
            .map(Client::fail_fast)
            .map_err(error_message)?;
        // A learner serves only serializable reads.
        let kinds = [(true, "serializable"), (false, "linearizable")];
        for (serializable, kind) in kinds.into_iter().filter(|kind| kind.0 || member.is_voter) {
            let location = format!("{} ({kind})", member.name);
            for writer in 0..WRITERS {
                let writes = read_writes(&client, &load.keys, writer, serializable);
                let (counter, writes) = writes.await.map_err(error_message)?;
                let history = load.history(writer);
                lost.add(writer, history.missing(&writes), &location);
                let highest = history.highest();
                lost.add(writer, (counter < highest).then_some(highest), &location);
            }
        }
    }
    Ok(lost)
}

async fn read_writes(
    client: &Client,
    keys: &Keys,
    writer: usize,
    serializable: bool,
) -> Result<(u64, BTreeSet<u64>), ClientError> {
    let mut request = keys.counter(writer);
    request.serializable = serializable;
    let counter = client.range(request).await?;
    let counter = counter.kvs.first().map_or(0, |kv| Keys::parse_number(&kv.value));
    let mut writes = BTreeSet::new();
    loop {
        let last = writes.last().copied().unwrap_or(0);
        let page = client.range(keys.page(writer, last, serializable)).await?;
        writes.extend(Keys::write_numbers(&page));
        if !page.more || page.kvs.is_empty() {
            return Ok((counter, writes));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_missing_on_several_members_counts_once() {
        let mut lost = LostWrites::default();
        lost.add(1, [7, 9], "node1 (serializable)");
        lost.add(1, [9], "node2 (linearizable)");
        lost.add(2, None, "node2 (linearizable)");
        assert_eq!(lost.0.len(), 2);
        assert_eq!(lost.0[&(1, 9)].len(), 2);
    }
}
