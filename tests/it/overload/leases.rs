//! Renewals and expiry under load.

use std::time::{Duration, Instant};

use futures::future::join_all;
use pontoon::pb::etcdserverpb::compare::CompareResult;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::{Compare, LeaseGrantRequest, LeaseKeepAliveRequest, TxnRequest};

use super::call::{Call, range_of};
use super::flood::{Flood, Outcomes};
use super::site::{fill, unconfined};
use crate::support::cluster::PATIENCE;
use crate::support::leases::{Leases, attach};
use crate::support::process::wait_for;
use crate::support::rpc::{Request, op, put_request};

#[test(multi_thread)]
#[ignore = "slow"]
async fn burst_of_renewals_does_not_close_the_connection() {
    let cluster = unconfined(1, &[]).await;
    let url = &cluster.members[0].client_url;
    Leases::new(url).grant(7, 600).await.unwrap();
    let call = Call::grpc(
        "/etcdserverpb.Lease/LeaseKeepAlive",
        &[LeaseKeepAliveRequest { id: 7 }],
    );
    let flood = Flood {
        limit: 2 * PATIENCE,
        ..Flood::of(1, call.repeated(100_000))
    };
    assert_eq!(flood.run(url).await, Outcomes::from([("ok".to_string(), 1)]));
    assert_eq!(
        cluster.metric(0, "etcd_debugging_lease_renewed_total").await,
        100_000
    );
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn expiry_keeps_up_with_grants() {
    let cluster = unconfined(1, &[]).await;
    let url = &cluster.members[0].client_url;
    let call = Call::grpc(
        "/etcdserverpb.Lease/LeaseGrant",
        &[LeaseGrantRequest { id: 0, ttl: 5 }],
    );
    let grants = Flood {
        total: 60_000,
        connections: 4,
        limit: PATIENCE,
        ..Flood::of(500, call)
    };
    let outcomes = grants.run(url).await;
    // A slow machine does not finish them all, but even this many would take minutes to expire one by one.
    assert!(
        outcomes.len() == 1 && outcomes.get("ok") > Some(&10_000),
        "{outcomes:?}"
    );
    let lease = Leases::new(url).grant(0, 5).await.unwrap().id;
    let mut client = cluster.client(0);
    client.call(Request::Put(attach("lock", lease))).await.unwrap();
    wait_for(Duration::from_secs(5 + 2), "the lease to expire", || async {
        client.clone().get("lock").await.unwrap().is_none().then_some(())
    })
    .await;
}

/// A write whose apply scans all keys under `data/` this many times.
fn slow_txn(scans: usize) -> Request {
    let range = range_of("data/");
    let exists = Compare {
        key: range.key,
        range_end: range.range_end,
        result: CompareResult::Greater.into(),
        ..Compare::default()
    };
    Request::Txn(TxnRequest {
        compare: vec![exists; scans],
        success: vec![op(Op::RequestPut(put_request(b"done", b"")))],
        failure: Vec::new(),
    })
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn renewal_waits_only_for_entries_of_its_own_lease() {
    let cluster = unconfined(1, &["--max-txn-ops", "100000"]).await;
    let leases = Leases::new(&cluster.members[0].client_url);
    let mut client = cluster.client(0);
    fill(&client, "data/", 30_000, 1).await;
    let began = Instant::now();
    client.call(slow_txn(50)).await.unwrap();
    let scans_in_four_seconds = (200.0 / began.elapsed().as_secs_f64()) as usize;
    let [kept, revoked, granted] = [1, 2, 3];
    leases.clone().grant(kept, 600).await.unwrap();
    leases.clone().grant(revoked, 600).await.unwrap();
    leases.clone().keep_alive(&[kept]).await.unwrap();

    let before = cluster.status(0).await.raft_applied_index;
    let committed = async |entries| {
        cluster
            .await_metric(0, "etcd_server_proposals_committed_total", before + entries)
            .await
    };
    // These requests may time out, and are applied regardless.
    let writes = async {
        committed(1).await;
        let [mut revoker, mut granter] = [leases.clone(), leases.clone()];
        let _ = tokio::join!(revoker.revoke(revoked), granter.grant(granted, 500));
    };
    let renew = async |id| {
        committed(3).await;
        let ttl = leases.clone().keep_alive(&[id]).await.unwrap()[0].ttl;
        (ttl, cluster.status(0).await.raft_applied_index > before)
    };
    let renewals = join_all([kept, revoked, granted].map(&renew));
    let (_, (), renewed) = tokio::join!(client.call(slow_txn(scans_in_four_seconds)), writes, renewals);
    assert_eq!(
        renewed,
        [(600, false), (0, true), (500, true)],
        "the TTL, and whether apply had finished"
    );
}
