//! `History.Follow`, and data that exceeds one message or one file.

use pontoon::pb::etcdserverpb::TxnRequest;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::pontoon::client::history_client::HistoryClient;
use pontoon::pb::pontoon::client::{FollowRequest, FollowResponse};
use tonic::{Code, Status, Streaming};

use super::*;
use crate::storage::backup::call;
use crate::support::rpc::{Request, channel, enable_auth, op, put_request};

async fn follow(endpoint: &str, from_revision: i64) -> Result<Streaming<FollowResponse>, Status> {
    let request = tokio_stream::once(FollowRequest {
        from_revision,
        ..Default::default()
    });
    Ok(HistoryClient::new(channel(endpoint))
        .follow(request)
        .await?
        .into_inner())
}

#[test]
#[ignore = "gate"]
async fn huge_revision_is_sent_in_pieces_and_archived_whole() {
    let (cluster, archive, archiver) = archived_member(&[]).await;
    let mut client = cluster.client(0);
    for round in 0..4 {
        let put = |number| {
            op(Op::RequestPut(put_request(
                format!("{round}/{number:03000}").as_bytes(),
                b"",
            )))
        };
        let txn = TxnRequest {
            success: (0..100).map(put).collect(),
            ..Default::default()
        };
        call(&mut client, Request::Txn(txn)).await;
    }
    succeeds(archive.pontoon(&["del", "", "--prefix"])).await;
    let mut stream = follow(&cluster.members[0].client_url, 6).await.unwrap();
    let mut pieces = Vec::new();
    while pieces
        .last()
        .is_none_or(|piece: &FollowResponse| piece.revision < 6)
    {
        pieces.push(stream.message().await.unwrap().unwrap());
    }
    assert!(pieces.iter().filter(|piece| piece.partial).count() >= 2);
    assert_eq!(pieces.iter().map(|piece| piece.changes.len()).sum::<usize>(), 400);
    archiver.terminate().await;
    assert_eq!(pairs_in(&archive.extract(&["--rev", "5"]).await).len(), 400);
    assert_eq!(pairs_in(&archive.extract(&["--rev", "6"]).await), []);
}

#[test]
#[ignore = "gate"]
async fn stream_survives_compaction_and_requires_root() {
    let cluster = Cluster::start(1).await;
    let endpoint = &cluster.members[0].client_url;
    let mut stream = follow(endpoint, 0).await.unwrap();
    let mut client = cluster.client(0);
    for _ in 0..10 {
        let revision = client.put("k", "v").await.unwrap();
        client.compact(revision).await.unwrap();
    }
    let mut changes = 0;
    while changes < 10 {
        changes += stream.message().await.unwrap().unwrap().changes.len();
    }
    for revision in [2, 100] {
        assert_eq!(
            follow(endpoint, revision).await.unwrap_err().code(),
            Code::OutOfRange
        );
    }
    enable_auth(endpoint, "secret").await;
    assert!(follow(endpoint, 0).await.is_err());
    while let Ok(response) = stream.message().await {
        assert!(!response.unwrap().auth.is_some_and(|auth| auth.enabled));
    }
}

#[test]
#[ignore = "slow"]
async fn stream_ends_when_the_member_loses_its_quorum() {
    let mut cluster = Cluster::start(3).await;
    let mut stream = follow(&cluster.members[0].client_url, 0).await.unwrap();
    cluster.kill(1);
    cluster.kill(2);
    let ended = async { while stream.message().await.is_ok_and(|response| response.is_some()) {} };
    tokio::time::timeout(PATIENCE, ended).await.unwrap();
}

#[test]
#[ignore = "slow"]
async fn large_base_is_split_and_its_missing_last_part_is_reported() {
    let cluster = Cluster::start(1).await;
    for key in 0..20 {
        cluster
            .client(0)
            .put(&key.to_string(), &"v".repeat(1 << 20))
            .await
            .unwrap();
    }
    let archive = Archive::of(&cluster);
    archive.start(&[]).await_logged("stored a base").await;
    assert_eq!(pairs_in(&archive.extract(&[]).await).len(), 20);
    let [_, last, _manifest] = &archive.files("base")[..] else {
        panic!("expected two parts")
    };
    std::fs::remove_file(last).unwrap();
    assert!(
        archive
            .extract_fails(&[])
            .await
            .contains(&format!("{} is missing", name(last)))
    );
}
