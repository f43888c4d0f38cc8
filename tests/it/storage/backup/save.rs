//! `pontoon snapshot save` and the snapshot stream.

use std::process::Command;

use pontoon::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon::pb::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use tonic::{Code, Status, Streaming};

use super::{all, call, fill, save, save_under_load, status, text};
use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::process::{kill_and_reap, spawn_logged, wait_for};
use crate::support::proxy::{Link, Proxy};
use crate::support::rpc::{Request, channel, put_request};

#[test(multi_thread)]
#[ignore = "slow"]
async fn backup_under_load_has_the_hash_of_its_member() {
    let cluster = Cluster::start(3).await;
    save_under_load(&cluster, &cluster.dir().join("backup")).await;
}

async fn start_backup(cluster: &Cluster) -> Streaming<SnapshotResponse> {
    let mut maintenance = MaintenanceClient::new(channel(&cluster.members[0].client_url));
    maintenance
        .snapshot(SnapshotRequest {})
        .await
        .unwrap()
        .into_inner()
}

/// Writes 24 MiB, which is more than flow control allows in flight.
async fn overwrite_and_compact(cluster: &Cluster) {
    let mut client = cluster.client(0);
    for key in 0..24 {
        let revision = client.put(&key.to_string(), &"v".repeat(1 << 20)).await.unwrap();
        client.compact(revision).await.unwrap();
    }
}

async fn read_to_end(mut stream: Streaming<SnapshotResponse>) -> Result<Vec<u8>, Status> {
    let mut bytes = Vec::new();
    while let Some(message) = stream.message().await? {
        bytes.extend_from_slice(&message.blob);
    }
    Ok(bytes)
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn stalled_backup_does_not_use_up_the_quota() {
    let cluster = Cluster::start_with(1, &["--quota-backend-bytes=64MiB"]).await;
    overwrite_and_compact(&cluster).await;
    let stream = start_backup(&cluster).await;
    for _ in 0..4 {
        overwrite_and_compact(&cluster).await;
    }
    let file = cluster.dir().join("backup");
    std::fs::write(&file, read_to_end(stream).await.unwrap()).unwrap();
    assert_eq!(status(&file)["revision"], 25);
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn stalled_backup_is_canceled_when_its_files_fill_the_disk() {
    let mut cluster = Cluster::start(1).await;
    overwrite_and_compact(&cluster).await;
    cluster.kill(0);
    cluster.set_flags(&["--disk-reserve-bytes", "9000000000000000"]);
    cluster.restart(0).await;
    let stream = start_backup(&cluster).await;
    cluster.pontoon(0, &["defrag"]).await;
    cluster.await_logged(0, "canceled a slow backup").await;
    let error = read_to_end(stream).await.unwrap_err();
    assert_eq!(error.code(), Code::Aborted);
    assert!(
        error.message().contains("held back garbage collection"),
        "{error}"
    );
}

/// Whenever the command is killed or its connection drops, the file is either absent or complete.
#[test(multi_thread)]
#[ignore = "gate"]
async fn interrupted_save_leaves_no_partial_file() {
    let cluster = Cluster::start(1).await;
    let endpoint = &cluster.members[0].client_url;
    for key in 0..16 {
        let put = put_request(format!("{key}").as_bytes(), &vec![key; 1 << 20]);
        call(&mut cluster.client(0), Request::Put(put)).await;
    }
    let port = endpoint.rsplit_once(':').unwrap().1.parse().unwrap();
    let proxy = Proxy::start(port).await;
    let through = format!("http://127.0.0.1:{}", proxy.port());
    let file = cluster.dir().join("backup");
    let part = cluster.dir().join("backup.pontoon-part");
    let command = || {
        let mut command = Command::new(BINARY);
        command.args(["snapshot", "save", text(&file), "--endpoints", &through]);
        spawn_logged(&mut command, &cluster.dir().join("save.log"))
    };
    for _ in 0..5 {
        let mut saving = command();
        let begun = wait_for(PATIENCE, "the transfer to start", || {
            let length = std::fs::metadata(&part).map_or(0, |meta| meta.len());
            let ended = file.exists();
            async move { (length > 0 || ended).then_some(length) }
        })
        .await;
        proxy.set(Link::Hold);
        kill_and_reap(&mut saving);
        println!("killed after {begun} bytes");
        if file.exists() {
            status(&file);
            std::fs::remove_file(&file).unwrap();
        }
        proxy.set(Link::Up);
    }
    // Losing the server is an error, and leaves no partial file either.
    let _ = std::fs::remove_file(&part);
    let mut saving = command();
    wait_for(PATIENCE, "the transfer to start", || {
        let begun = part.metadata().is_ok_and(|meta| meta.len() > 0) || file.exists();
        async move { begun.then_some(()) }
    })
    .await;
    proxy.set(Link::Cut);
    let ended = saving.wait().unwrap();
    assert_eq!(ended.success(), file.exists());
    if file.exists() {
        status(&file);
    } else {
        let log = std::fs::read_to_string(cluster.dir().join("save.log")).unwrap();
        assert!(log.contains("pontoon explain backup-interrupted"), "{log}");
    }
    assert!(!part.exists(), "the partial file was not removed");
}

#[test]
#[ignore = "gate"]
async fn summary_counts_only_the_versions_of_keys() {
    let cluster = Cluster::start(1).await;
    for key in ["a", "a", "b"] {
        cluster.client(0).put(key, "v").await.unwrap();
    }
    let mut command = tokio::process::Command::new(BINARY);
    command.args(["snapshot", "save", text(&cluster.dir().join("backup"))]);
    command.args(["--endpoints", &cluster.members[0].client_url]);
    let summary = String::from_utf8(command.output().await.unwrap().stderr).unwrap();
    assert!(summary.contains("revision 4, 3 versions, "), "{summary}");
}

/// Only the owner can read a backup file. The member has less free space than its reserve.
#[test(multi_thread)]
#[ignore = "gate"]
async fn backup_is_private_and_needs_no_disk_space() {
    use std::os::unix::fs::PermissionsExt;

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup");
    let cluster = Cluster::start_with(1, &["--disk-reserve-bytes", "9000000000000000"]).await;
    save(&cluster.members[0].client_url, &file);
    let mode = std::fs::metadata(&file).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

/// Clients rely on this order: `remaining_bytes` counts down to zero, and the checksum follows.
#[test(multi_thread)]
async fn snapshot_stream_counts_down_and_ends_with_the_checksum() {
    let cluster = Cluster::start(1).await;
    let endpoint = &cluster.members[0].client_url;
    fill(endpoint).await;
    for key in 0..3 {
        let put = put_request(&[key], &vec![key; 1 << 20]);
        call(&mut cluster.client(0), Request::Put(put)).await;
    }
    let mut client = MaintenanceClient::new(channel(endpoint));
    let stream = client.snapshot(SnapshotRequest {}).await.unwrap();
    let mut stream = stream.into_inner();
    let mut messages = Vec::new();
    while let Some(message) = stream.message().await.unwrap() {
        messages.push(message);
    }
    let checksum = messages.pop().unwrap();
    assert_eq!((checksum.blob.len(), checksum.remaining_bytes), (32, 0));
    let total: u64 = messages.iter().map(|message| message.blob.len() as u64).sum();
    assert_eq!(total % 512, 0);
    assert!(messages.len() > 2);
    let mut sent = 0;
    for message in &messages {
        sent += message.blob.len() as u64;
        assert_eq!(message.remaining_bytes, total - sent);
    }
    let revision = all(&mut cluster.client(0), 0).await.unwrap().1;
    let header = messages[0].header.as_ref().unwrap();
    assert_eq!(header.revision, revision);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn save_keeps_a_users_part_file() {
    let cluster = Cluster::start(1).await;
    let download = cluster.dir().join("backup.part");
    std::fs::write(&download, "mine").unwrap();
    save(&cluster.members[0].client_url, &cluster.dir().join("backup"));
    assert_eq!(std::fs::read(download).unwrap(), b"mine");
}
