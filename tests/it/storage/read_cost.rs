//! An uncached read costs about as many bytes as it returns.
//!
//! Versions are stored by revision and read by key, so the keys are written in random order. The tests count
//! the bytes that the member's system calls read, which does not depend on the machine's speed or on its page
//! cache.

use futures::future::join_all;
use pontoon::pb::etcdserverpb::kv_client::KvClient;
use pontoon::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::{DeleteRangeRequest, RangeRequest, TxnRequest, WatchCreateRequest};
use pontoon::pb::mvccpb::event::EventType;
use prost::Message;

use crate::overload::connection::{Connection, Dialer};
use crate::overload::dataset::{Dataset, shuffled};
use crate::overload::sort::Sort;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::rpc::op;
use crate::support::watcher::{WatchStream, watch_all};

/// The scrubber's reads would be counted too.
const FLAGS: [&str; 2] = ["--cache-bytes=256KiB", "--scrub-bytes-per-second=0"];
/// More than a member reads in a single pass.
const KEYS: usize = 12_000;
const PAGE_KEYS: usize = 1000;

/// A single member that stores a dataset.
struct Store {
    cluster: Cluster,
    data: Dataset,
}

impl Store {
    async fn empty(keys: usize, value_bytes: usize) -> Store {
        Store {
            cluster: Cluster::start_with(1, &FLAGS).await,
            data: Dataset::new("data/", keys, value_bytes),
        }
    }

    async fn uncached(value_bytes: usize) -> Store {
        let mut store = Store::empty(KEYS, value_bytes).await;
        store.data.store(&store.connect().await).await.unwrap();
        store.restart().await;
        store
    }

    /// Leaves the versions only on disk.
    async fn restart(&mut self) {
        assert!(self.cluster.terminate(0).await.success());
        self.cluster.restart(0).await;
    }

    fn url(&self) -> &str {
        &self.cluster.members[0].client_url
    }

    async fn connect(&self) -> Connection {
        Dialer::new(self.url()).connect().await.unwrap()
    }

    async fn kv(&self) -> KvClient<Connection> {
        self.connect().await.kv()
    }

    /// The size of the values, without their keys.
    fn value_bytes(&self) -> usize {
        self.data.keys * self.data.value_bytes
    }

    /// Returns the bytes that the member reads during `work`, and its result.
    async fn bytes_read<T>(&self, work: impl Future<Output = T>) -> (usize, T) {
        let member = &self.cluster.members[0];
        let before = member.bytes_read();
        let result = work.await;
        ((member.bytes_read() - before) as usize, result)
    }

    /// Asserts that each kind of list reads at most twice what it returns.
    async fn assert_cheap_lists(&self) {
        let data = &self.data;
        let mut kv = self.kv().await;
        let keys = RangeRequest {
            keys_only: true,
            ..data.all()
        };
        let keys = kv.range(keys).await.unwrap().into_inner().kvs;

        let whole = async {
            let response = kv.clone().range(data.all()).await.unwrap().into_inner();
            data.assert_pairs(0..data.keys, &response.kvs);
            response.encoded_len()
        };
        let single_pass = async {
            let response = kv.clone().range(data.range(0..PAGE_KEYS)).await.unwrap();
            data.assert_pairs(0..PAGE_KEYS, &response.get_ref().kvs);
            response.get_ref().encoded_len()
        };
        let pages = async {
            let mut bytes = 0;
            for first in (0..data.keys).step_by(PAGE_KEYS) {
                let page = RangeRequest {
                    limit: PAGE_KEYS as i64,
                    ..data.range(first..data.keys)
                };
                let response = kv.clone().range(page).await.unwrap().into_inner();
                data.assert_pairs(first..first + PAGE_KEYS, &response.kvs);
                bytes += response.encoded_len();
            }
            bytes
        };
        let range_stream = async {
            let mut chunks = kv.clone().range_stream(data.all()).await.unwrap().into_inner();
            let (mut pairs, mut bytes) = (Vec::new(), 0);
            while let Some(chunk) = chunks.message().await.unwrap() {
                bytes += chunk.encoded_len();
                pairs.extend(chunk.range_response.unwrap().kvs);
            }
            data.assert_pairs(0..data.keys, &pairs);
            bytes
        };
        let newest_first = async {
            let sort = Sort {
                target: SortTarget::Mod,
                order: SortOrder::Descend,
                keys_only: false,
                limit: 0,
            };
            let response = kv.clone().range(sort.of(data.all())).await.unwrap().into_inner();
            sort.assert_response(data, &keys, &response);
            response.encoded_len()
        };
        let costs = [
            ("single pass", self.bytes_read(single_pass).await),
            ("whole range", self.bytes_read(whole).await),
            ("pages", self.bytes_read(pages).await),
            ("RangeStream", self.bytes_read(range_stream).await),
            ("sort by mod revision", self.bytes_read(newest_first).await),
        ];
        for (list, (read, returned)) in costs {
            println!("{list}: read {read} bytes to return {returned}");
        }
        let costly = costs.iter().filter(|(_, (read, returned))| *read > 2 * returned);
        let costly = Vec::from_iter(costly.map(|(list, _)| list));
        assert!(
            costly.is_empty(),
            "these read more than twice their size: {costly:?}"
        );
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn uncached_lists_read_at_most_twice_their_size() {
    Store::uncached(500).await.assert_cheap_lists().await;
}

/// Each transaction writes a few listed keys among others, which the next transaction overwrites. A block of
/// about 45 versions keeps between 1 and 12 of them.
#[test(multi_thread)]
#[ignore = "gate"]
async fn lists_of_compacted_small_values_read_at_most_twice_their_size() {
    const PUTS: usize = 128;
    let mut store = Store::empty(4 * PAGE_KEYS, 100).await;
    let overwritten = Dataset::new("overwritten/", PUTS, 100);
    let mut kv = store.kv().await;
    let mut numbers = shuffled(store.data.keys);
    let mut revision = 0;
    for spacing in [4, 8, 16, 32].into_iter().cycle() {
        if numbers.is_empty() {
            break;
        }
        let puts = (0..PUTS).map(|at| match numbers.pop_if(|_| at % spacing == 0) {
            Some(number) => store.data.put(number),
            None => overwritten.put(at),
        });
        let txn = TxnRequest {
            success: puts.map(Op::RequestPut).map(op).collect(),
            ..TxnRequest::default()
        };
        revision = kv.txn(txn).await.unwrap().into_inner().header.unwrap().revision;
    }
    // The restart persists the blocks while they are still full.
    store.restart().await;
    store.cluster.client(0).compact(revision).await.unwrap();
    store.restart().await;
    store.assert_cheap_lists().await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn lists_of_keys_read_no_values_unless_sorted_by_value() {
    let store = Store::uncached(500).await;
    let mut kv = store.kv().await;
    let mut keys = None;
    let mut costly = Vec::new();
    for sort in Sort::all() {
        if !sort.keys_only || sort.target == SortTarget::Value {
            continue;
        }
        let (read, response) = store.bytes_read(kv.range(sort.of(store.data.all()))).await;
        let response = response.unwrap().into_inner();
        // The first list is unsorted and complete.
        let keys = keys.get_or_insert_with(|| response.kvs.clone());
        sort.assert_response(&store.data, keys, &response);
        // The member also reads its own memory usage from `/proc`.
        if read > store.value_bytes() / 100 {
            costly.push(format!("{sort:?} read {read} bytes"));
        }
    }
    assert!(costly.is_empty(), "{}", costly.join("\n"));
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn watch_of_a_narrow_range_reads_little_of_the_history() {
    const WATCHED: usize = 20;
    let store = Store::uncached(500).await;
    let RangeRequest { key, range_end, .. } = store.data.range(0..WATCHED);
    let request = WatchCreateRequest {
        key,
        range_end,
        ..watch_all(1)
    };
    // The watcher has caught up once it receives this put.
    store.kv().await.put(store.data.put(0)).await.unwrap();
    let mut stream = WatchStream::open(store.url()).await.unwrap();
    let catch_up = async {
        stream.create(request).await;
        stream.events(WATCHED + 1).await
    };
    let (read, events) = store.bytes_read(catch_up).await;
    let mut pairs = Vec::from_iter(events.into_iter().map(|event| event.kv.unwrap()));
    assert!(pairs.is_sorted_by_key(|pair| pair.mod_revision));
    store.data.assert_pair(0, &pairs.pop().unwrap());
    pairs.sort_by_key(|pair| pair.key.clone());
    store.data.assert_pairs(0..WATCHED, &pairs);
    let history = store.value_bytes();
    assert!(read < history / 20, "read {read} bytes of a history of {history}");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn watch_of_everything_reads_the_history_less_than_twice() {
    let store = Store::uncached(500).await;
    let mut stream = WatchStream::open(store.url()).await.unwrap();
    let catch_up = async {
        stream.create(watch_all(1)).await;
        stream.events(KEYS).await
    };
    let (read, events) = store.bytes_read(catch_up).await;
    let mut pairs = Vec::from_iter(events.into_iter().map(|event| event.kv.unwrap()));
    assert!(pairs.is_sorted_by_key(|pair| pair.mod_revision));
    pairs.sort_by_key(|pair| pair.key.clone());
    store.data.assert_pairs(0..KEYS, &pairs);
    let history: usize = pairs.iter().map(Message::encoded_len).sum();
    println!("read {read} bytes of a history of {history}");
    assert!(read < 2 * history);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn equal_watchers_of_a_large_delete_share_its_previous_values() {
    const WATCHERS: usize = 20;
    let store = Store::uncached(100).await;
    let mut streams = Vec::new();
    for _ in 0..WATCHERS {
        let mut stream = WatchStream::open(store.url()).await.unwrap();
        // One response has all events of the delete.
        stream.patience = 6 * PATIENCE;
        let request = WatchCreateRequest {
            prev_kv: true,
            ..watch_all(0)
        };
        stream.create(request).await;
        streams.push(stream);
    }
    let RangeRequest { key, range_end, .. } = store.data.all();
    let request = DeleteRangeRequest {
        key,
        range_end,
        prev_kv: false,
    };
    let delete = async {
        let response = store.kv().await.delete_range(request).await.unwrap();
        let received = join_all(streams.iter_mut().map(|stream| stream.events(KEYS))).await;
        (response.into_inner().header.unwrap().revision, received)
    };
    let (read, (revision, received)) = store.bytes_read(delete).await;

    assert_eq!(received[0].len(), KEYS);
    let mut previous = 0;
    for (number, event) in received[0].iter().enumerate() {
        let (pair, prev_kv) = (event.kv.as_ref().unwrap(), event.prev_kv.as_ref().unwrap());
        assert_eq!((event.r#type(), pair.mod_revision), (EventType::Delete, revision));
        assert_eq!(pair.key, prev_kv.key);
        store.data.assert_pair(number, prev_kv);
        previous += prev_kv.encoded_len();
    }
    assert!(received.iter().all(|events| *events == received[0]));
    store.cluster.client(0).put("later", "v").await.unwrap();
    for stream in &mut streams {
        assert_eq!(
            stream.short_events(1).await,
            [format!("+later=v @{}", revision + 1)]
        );
    }
    println!("read {read} bytes for previous values of {previous}");
    assert!(read <= 3 * previous);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn large_lists_pause_only_if_their_cpu_share_is_limited() {
    /// Lists the store alongside puts, until it has paused or has been listed `times` times. Returns the
    /// pauses.
    async fn pauses(flags: &[&str], times: usize) -> u64 {
        let store = Store {
            cluster: Cluster::start_with(1, flags).await,
            data: Dataset::new("data/", KEYS, 100),
        };
        store.data.store(&store.connect().await).await.unwrap();
        let pauses = || store.cluster.metric(0, "pontoon_bulk_read_pauses_total");
        for _ in 0..times {
            store.cluster.client(0).put("other", "v").await.unwrap();
            store.kv().await.range(store.data.all()).await.unwrap();
            if pauses().await > 0 {
                break;
            }
        }
        pauses().await
    }
    assert_eq!(pauses(&[], 30).await, 0);
    assert!(pauses(&["--bulk-read-cpu-percent=1"], 1000).await > 0);
}
