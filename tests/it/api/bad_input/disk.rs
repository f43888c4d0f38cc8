//! A full or nearly full disk loses no data, and the member reports the cause.

use std::time::Duration;

use pontoon::pb::etcdserverpb::alarm_request::AlarmAction;
use pontoon::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon::pb::etcdserverpb::{AlarmRequest, AlarmType};
use tonic::Code;

use super::delete;
use super::start::Standalone;
use crate::support::cluster::{Cluster, PATIENCE, machine};
use crate::support::process::{await_exit, kill_and_reap, spawn_logged, tail, wait_for};
use crate::support::rpc::{Client, Request, channel};
use crate::support::small_disk::SmallDisk;

async fn await_serving(client: &Client) {
    wait_for(PATIENCE, "the member to serve", || {
        let mut client = client.clone();
        async move { client.get("ready").await.ok() }
    })
    .await;
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn full_disk_loses_no_acknowledged_write() {
    let disk = SmallDisk::new("300m");
    let _machine = machine().await;
    let log = disk.path().with_extension("log");
    let data_dir = disk.path().join("data");
    let member = Standalone::new("n1", &data_dir);
    // Disable the reserve so that the disk really fills up.
    let mut command = member.command();
    command.args(["--disk-reserve-bytes", "0"]);
    let mut process = spawn_logged(&mut command, &log);
    let mut client = Client::new(&member.client_url());
    await_serving(&client).await;
    let value = "v".repeat(1 << 20);
    let mut acknowledged = 0;
    let refusal = loop {
        let key = format!("key {acknowledged}");
        let put = client.put(&key, &value);
        match tokio::time::timeout(Duration::from_secs(15), put).await {
            Ok(Ok(_)) => acknowledged += 1,
            Ok(Err(status)) => break status.to_string(),
            Err(_) => break "no response".to_string(),
        }
        assert!(acknowledged < 1000, "the disk never filled up");
    };
    println!("full after {acknowledged} MiB: {refusal}");
    let ended = tokio::time::timeout(Duration::from_secs(10), await_exit(&mut process)).await;
    println!(
        "the process {}",
        ended.map_or("is still running".to_string(), |status| format!(
            "exited with {status}"
        ))
    );
    kill_and_reap(&mut process);
    let output = std::fs::read_to_string(&log).unwrap();
    assert!(!output.contains("panicked"), "{output}");
    assert!(
        output.contains("No space left on device"),
        "the log does not report the cause: {}",
        tail(&log)
    );
    disk.grow("2g");
    let mut process = spawn_logged(&mut member.command(), &log);
    await_serving(&client).await;
    for number in 0..acknowledged {
        let found = client.get(&format!("key {number}")).await.unwrap();
        assert_eq!(
            found.as_ref(),
            Some(&value),
            "key {number} was acknowledged but is missing"
        );
    }
    kill_and_reap(&mut process);
    let _ = std::fs::remove_file(&log);
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn nearly_full_disk_rejects_writes_but_member_keeps_running() {
    let disk = SmallDisk::new("300m");
    let _machine = machine().await;
    let log = disk.path().with_extension("log");
    let data_dir = disk.path().join("data");
    let member = Standalone::new("n1", &data_dir);
    let mut command = member.command();
    command.args(["--disk-reserve-bytes", "104857600"]);
    let mut process = spawn_logged(&mut command, &log);
    let mut client = Client::new(&member.client_url());
    await_serving(&client).await;
    let value = "v".repeat(1 << 20);
    let mut acknowledged = 0;
    let refused = loop {
        match client.put(&format!("key {acknowledged}"), &value).await {
            Ok(_) => acknowledged += 1,
            Err(refused) => break refused,
        }
        assert!(acknowledged < 1000, "the disk reserve was never reached");
    };
    println!("nearly full after {acknowledged} MiB");
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    // The member keeps running, and serves reads as well as deletes that free space.
    assert_eq!(client.get("key 0").await.unwrap(), Some(value.clone()));
    client.call(Request::Delete(delete("key 0", ""))).await.unwrap();
    let output = std::fs::read_to_string(&log).unwrap();
    assert!(output.contains("the disk is nearly full"), "{}", tail(&log));
    disk.grow("2g");
    let mut maintenance = MaintenanceClient::new(channel(&member.client_url()));
    let what = "writes to resume after the alarm is cleared";
    wait_for(PATIENCE, what, || {
        let mut maintenance = maintenance.clone();
        let mut client = client.clone();
        async move {
            let alarms = maintenance
                .alarm(AlarmRequest::default())
                .await
                .ok()?
                .into_inner()
                .alarms;
            for alarm in alarms {
                assert_eq!(alarm.alarm(), AlarmType::Nospace);
                let clear = AlarmRequest {
                    action: AlarmAction::Deactivate as i32,
                    member_id: alarm.member_id,
                    alarm: alarm.alarm,
                };
                maintenance.alarm(clear).await.ok()?;
            }
            client.put("small", "v").await.ok()
        }
    })
    .await;
    let alarms = maintenance
        .alarm(AlarmRequest::default())
        .await
        .unwrap()
        .into_inner()
        .alarms;
    assert_eq!(alarms, []);
    assert_eq!(client.get("key 1").await.unwrap(), Some(value));
    kill_and_reap(&mut process);
    let _ = std::fs::remove_file(&log);
}

/// The other members keep serving, even if the full member is the leader. It falls behind, and catches up
/// automatically once there is space.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn cluster_keeps_serving_when_one_disk_is_full() {
    const SMALL: usize = 0;
    let reserve = (64 << 20).to_string();
    let mut cluster = Cluster::prepare(3, &["--disk-reserve-bytes", &reserve]).await;
    let disk = SmallDisk::at(&cluster.members[SMALL].data_dir(), "300m");
    cluster.start_all().await;
    let value = "v".repeat(1 << 20);
    let mut client = cluster.client(1);
    for number in 0..300 {
        wait_for(PATIENCE, "a put", || {
            let mut client = client.clone();
            let value = value.clone();
            // The leader may be transferring leadership.
            async move { client.put(&format!("key {number}"), &value).await.ok() }
        })
        .await;
    }
    assert_eq!(cluster.alarms(1).await, []);
    let log = cluster.members[SMALL].log();
    assert!(log.contains("the disk is full"), "the disk never filled up");
    assert_ne!(cluster.leader().await, SMALL);
    disk.grow("3g");
    let lagging = cluster.client(SMALL);
    let what = "the member to catch up";
    let found = wait_for(2 * PATIENCE, what, || {
        let mut lagging = lagging.clone();
        async move { lagging.get("key 299").await.ok().flatten() }
    })
    .await;
    assert_eq!(found, value);
    assert_eq!(client.get("key 0").await.unwrap(), Some(value));
    drop(cluster);
}
