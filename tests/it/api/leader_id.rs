//! Response headers name the leader, as in etcd 3.8.

use pontoon::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon::pb::etcdserverpb::{DefragmentRequest, MoveLeaderRequest, RangeRequest};

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::http;
use crate::support::process::wait_for;
use crate::support::rpc::{Request, channel, everything, put_request};
use crate::support::watcher::{WatchStream, watch_all};

async fn leader_in_response(cluster: &Cluster, member: usize, request: Request) -> u64 {
    let mut response = cluster.client(member).call(request).await.unwrap();
    response.header_mut().unwrap().leader_id
}

#[test]
#[ignore = "gate"]
async fn headers_follow_the_leader() {
    let mut cluster = Cluster::start(3).await;
    let first = cluster.leader().await;
    let [second, observer] = [1, 2].map(|step| (first + step) % 3);
    let url = cluster.members[observer].client_url.clone();
    let first_id = cluster.member_id(first).await;
    let second_id = cluster.member_id(second).await;
    let mut watch = WatchStream::open(&url).await.unwrap();
    assert_eq!(
        watch.create(watch_all(0)).await.header.unwrap().leader_id,
        first_id
    );

    let mut maintenance = MaintenanceClient::new(channel(&cluster.members[first].client_url));
    let defragmented = maintenance.defragment(DefragmentRequest {}).await.unwrap();
    assert_eq!(defragmented.into_inner().header.unwrap().leader_id, first_id);
    let moved = maintenance
        .move_leader(MoveLeaderRequest { target_id: second_id })
        .await;
    assert!(moved.unwrap().into_inner().header.is_some());

    // The range is large enough to be streamed.
    for key in [b"a", b"b", b"c"] {
        let put = Request::Put(put_request(key, &vec![0; 1 << 20]));
        assert_eq!(leader_in_response(&cluster, observer, put).await, second_id);
        assert_eq!(watch.next().await.unwrap().header.unwrap().leader_id, second_id);
    }
    assert_eq!(
        leader_in_response(&cluster, observer, Request::Range(everything())).await,
        second_id
    );
    let json = http::post(&url, "/v3/kv/range", r#"{"key":"eA=="}"#).await.json();
    assert_eq!(json["header"]["leader_id"], second_id.to_string());

    cluster.kill(first);
    cluster.kill(second);
    let local = RangeRequest {
        serializable: true,
        count_only: true,
        ..everything()
    };
    wait_for(PATIENCE, "a header without a leader", || async {
        let mut response = cluster
            .client(observer)
            .call(Request::Range(local.clone()))
            .await
            .ok()?;
        (response.header_mut().unwrap().leader_id == 0).then_some(())
    })
    .await;
}
