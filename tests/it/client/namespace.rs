//! Namespaces and queries.

use std::assert_matches;

use pontoon::client::pb::v3lockpb::{LockRequest, UnlockRequest};
use pontoon::client::{ApiError, Condition, Error, KeyValue, Op, Options, Query, StreamExt, Txn};

use super::{client_with, expect};
use crate::support::cluster::{Cluster, PATIENCE};

fn keys(kvs: &[KeyValue]) -> Vec<&str> {
    kvs.iter()
        .map(|kv| std::str::from_utf8(&kv.key).unwrap())
        .collect()
}

#[test]
async fn namespace_confines_keys_watches_caches_and_locks() {
    let cluster = Cluster::start(1).await;
    let whole = client_with(&cluster, Options::default());
    let app = whole.namespace("a").namespace("pp/");
    let mut watch = app.watch_prefix("").await.unwrap();
    for key in ["app", "app0", "k"] {
        whole.set(key, "outside").await.unwrap();
    }
    let txn = Txn::new()
        .when(Condition::absent("k"))
        .then(Op::put("k", ""))
        .then(Txn::new().then(Op::put("l", "")));
    assert_eq!(
        keys(app.commit(txn.then(Op::get_prefix(""))).await.unwrap().kvs(2)),
        ["k", "l"]
    );
    assert_eq!(
        expect("an event", watch.next()).await.unwrap().unwrap().kv.key,
        "k"
    );
    assert!(app.cache("").await.unwrap().get("l").unwrap().is_some());
    assert_matches!(
        app.delete_prefix("").await,
        Err(Error::Rejected(ApiError::EmptyKey))
    );

    let guard = app.mutex("m").lock().await.unwrap();
    guard.set("guarded", "").await.unwrap();
    assert!(whole.mutex("app/m").try_lock().await.unwrap().is_none());
    guard.unlock().await.unwrap();
    let session = app.session(PATIENCE).await.unwrap();
    let key = app
        .lock(LockRequest {
            name: "m".into(),
            lease: session.lease(),
        })
        .await
        .unwrap()
        .key;
    assert!(app.get(&key).await.unwrap().is_some());
    app.unlock(UnlockRequest { key }).await.unwrap();
    assert_eq!(
        keys(&whole.get_prefix("").await.unwrap()),
        ["app", "app/guarded", "app/k", "app/l", "app0", "k"]
    );
}

#[test]
#[ignore = "gate"]
async fn query_reads_a_limit_a_revision_and_pages_of_one_revision() {
    let cluster = Cluster::start(1).await;
    let client = client_with(&cluster, Options::default()).namespace("app/");
    for key in ["a", "b", "c"] {
        client.set(key, "value").await.unwrap();
    }
    let found = client
        .read(Query::prefix("").revision(3).limit(1).keys_only())
        .await
        .unwrap();
    assert_eq!(
        (keys(&found.kvs), found.count, found.more, found.revision),
        (vec!["a"], 2, true, 3)
    );
    assert!(found.kvs[0].value.is_empty());

    let mut pages = client.list(Query::prefix("").limit(2)).await.unwrap();
    client.delete("c").await.unwrap();
    assert_eq!(keys(&pages.next_page().await.unwrap().unwrap()), ["a", "b"]);
    assert_eq!(keys(&pages.next_page().await.unwrap().unwrap()), ["c"]);
    assert_eq!(pages.next_page().await.unwrap(), None);
}
