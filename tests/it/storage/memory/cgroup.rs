//! Three members, each in a cgroup, survive the largest entries and the largest state that they accept.

use super::*;
use crate::storage::reclaim::{await_writes, compact};

const LIMIT_MIB: u64 = 512;

async fn start(limits: [u64; 3]) -> Cluster {
    // The election timeout also sets the timeout of requests, which a debug build needs for these entries.
    let flags = [
        LARGE_TXNS,
        "--election-timeout=5000",
        "--quota-backend-bytes=320MiB",
    ];
    let mut cluster = Cluster::prepare_alone(3, &flags).await;
    for (member, mib) in limits.into_iter().enumerate() {
        cluster.limit_disk(member, 1280);
        cluster.limit_memory(member, mib);
        cluster.spawn(member);
    }
    cluster.await_ready().await;
    await_effect_limits(&cluster).await;
    cluster
}

fn assert_within_limits(cluster: &mut Cluster) {
    for member in 0..3 {
        assert_eq!(cluster.has_ended(member), None);
        println!(
            "member {member} peaked at {} MiB",
            memory_mib(cluster, member, "VmHWM")
        );
        assert!(
            !cluster.members[member]
                .log()
                .contains("memory is nearly exhausted")
        );
    }
}

async fn assert_survives_a_crash(cluster: &mut Cluster) {
    assert_within_limits(cluster);
    crash_all(cluster).await;
    assert_equal_hashes(cluster).await;
    assert_within_limits(cluster);
}

/// Writes batches of a thousand until the memory is full, and returns the number that was attempted.
async fn fill(cluster: &Cluster, write: impl AsyncFn(Range<usize>) -> Result<(), Status>) -> usize {
    let mut count = 0;
    loop {
        count += 1000;
        if let Err(refusal) = write(count - 1000..count).await {
            assert!(refusal.message().contains("space exceeded"), "{refusal}");
            assert!(
                cluster.status(0).await.db_size < 280 << 20,
                "the quota is not the cause"
            );
            println!("refused at {count}");
            return count;
        }
    }
}

/// Fills two thirds of the index with long keys, which is much faster than with small items.
async fn add_ballast(cluster: &Cluster) {
    let ballast = Keys {
        suffix_bytes: 10_000,
        ..Keys::default()
    };
    ballast.put(&mut kv(cluster, 0), 0..11_000).await.unwrap();
}

async fn restart_and_replace_a_member(cluster: &mut Cluster) {
    assert_within_limits(cluster);
    crash_all(cluster).await;
    count(cluster, 0).await;
    cluster.kill(2);
    std::fs::remove_dir_all(cluster.members[2].data_dir().join("member")).unwrap();
    cluster.spawn(2);
    count(cluster, 2).await;
}

async fn assert_compaction_resumes_writes(cluster: &mut Cluster) {
    compact(cluster, 0).await;
    await_writes(cluster, 0).await;
    assert_within_limits(cluster);
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn delete_of_500_000_keys_is_applied_and_replayed() {
    let mut cluster = start([LIMIT_MIB; 3]).await;
    let keys = Keys::default();
    keys.put(&mut kv(&cluster, 0), 0..500_000).await.unwrap();
    assert_eq!(
        keys.delete(&mut kv(&cluster, 0), 0..500_000).await.unwrap(),
        500_000
    );
    assert_survives_a_crash(&mut cluster).await;
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn largest_lease_expires_with_unequal_limits() {
    let mut cluster = start([LIMIT_MIB, 2 * LIMIT_MIB, 2 * LIMIT_MIB]).await;
    let mut leases = Leases::new(&cluster.members[0].client_url);
    let lease = leases.grant(0, 20).await.unwrap().id;
    let keys = Keys {
        lease,
        ..Keys::default()
    };
    let renewals = tokio::spawn(async move {
        loop {
            let _ = leases.keep_alive(&[lease]).await;
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    });
    fill(&cluster, async |numbers| {
        keys.put(&mut kv(&cluster, 1), numbers).await
    })
    .await;
    renewals.abort();
    wait_for(4 * PATIENCE, "the expiry", || async {
        (count(&cluster, 0).await == 0).then_some(())
    })
    .await;
    assert_survives_a_crash(&mut cluster).await;
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn transactions_that_copy_50_mb_are_whole_or_refused() {
    let mut cluster = start([LIMIT_MIB, LIMIT_MIB, 2 * LIMIT_MIB]).await;
    let keys = Keys {
        value_bytes: 500_000,
        ..Keys::default()
    };
    keys.put(&mut kv(&cluster, 0), 0..100).await.unwrap();
    let copy = txn((0..100).map(|number| PutRequest {
        ignore_value: true,
        ..put_request(&keys.key(number), &[])
    }));
    let send = async |number: usize| kv(&cluster, number % 3).txn(copy.clone()).await;
    let results = join_all((0..40).map(send)).await;
    assert_survives_a_crash(&mut cluster).await;

    let applied = results.iter().flatten().count() as i64;
    let errors = results.iter().filter_map(|result| result.as_ref().err());
    let refused = errors
        .filter(|error| error.code() == Code::ResourceExhausted)
        .count() as i64;
    let request = RangeRequest {
        keys_only: true,
        ..everything()
    };
    let pairs = kv(&cluster, 0).range(request).await.unwrap().into_inner().kvs;
    assert!(pairs.iter().all(|pair| pair.version == pairs[0].version));
    assert!((applied.max(1)..=40 - refused).contains(&(pairs[0].version - 1)));
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn memory_full_of_keys_recovers() {
    let mut cluster = start([LIMIT_MIB; 3]).await;
    let keys = Keys {
        suffix_bytes: 1000,
        ..Keys::default()
    };
    let total = fill(&cluster, async |numbers| {
        keys.put(&mut kv(&cluster, 0), numbers).await
    })
    .await;
    restart_and_replace_a_member(&mut cluster).await;
    let mut deleted = 0;
    while deleted < total / 3 {
        let refusal = keys
            .delete(&mut kv(&cluster, 0), deleted..total)
            .await
            .unwrap_err();
        let batch = batch_size(&refusal).unwrap_or_else(|| panic!("{refusal}"));
        deleted += keys
            .delete(&mut kv(&cluster, 0), deleted..deleted + batch)
            .await
            .unwrap() as usize;
    }
    assert_compaction_resumes_writes(&mut cluster).await;
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn memory_full_of_versions_recovers() {
    let mut cluster = start([LIMIT_MIB; 3]).await;
    add_ballast(&cluster).await;
    fill(&cluster, async |_| {
        Keys::default().put(&mut kv(&cluster, 0), 0..1000).await
    })
    .await;
    restart_and_replace_a_member(&mut cluster).await;
    assert_compaction_resumes_writes(&mut cluster).await;
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn memory_full_of_leases_recovers() {
    let mut cluster = start([LIMIT_MIB; 3]).await;
    add_ballast(&cluster).await;
    let leases = Leases::new(&cluster.members[cluster.leader().await].client_url);
    let grant = async |number: usize| leases.clone().grant(number as i64 + 1, 3600).await.map(drop);
    let total = fill(&cluster, async |numbers| {
        join_all(numbers.map(&grant)).await.into_iter().collect()
    })
    .await;
    restart_and_replace_a_member(&mut cluster).await;
    let leases = Leases::new(&cluster.members[0].client_url);
    let revoke = async |number: usize| leases.clone().revoke(number as i64 + 1).await.unwrap();
    for first in (0..total / 2).step_by(1000) {
        join_all((first..first + 1000).map(&revoke)).await;
    }
    assert_compaction_resumes_writes(&mut cluster).await;
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn running_member_follows_a_resize_of_its_cgroup() {
    let mut cluster = Cluster::prepare(1, &[]).await;
    cluster.limit_memory(0, 1024);
    cluster.restart(0).await;
    let id = cluster.members[0].process_id().unwrap();
    let cgroups = std::fs::read_to_string(format!("/proc/{id}/cgroup")).unwrap();
    let file = match cgroups.lines().find_map(|line| line.split_once(":memory:/")) {
        // In a container, the mount may show only the end of the path.
        Some((_, own)) => [own, own.rsplit('/').next().unwrap()]
            .map(|dir| format!("/sys/fs/cgroup/memory/{dir}/memory.limit_in_bytes"))
            .into_iter()
            .find(|file| std::fs::exists(file).unwrap())
            .unwrap(),
        None => format!(
            "/sys/fs/cgroup/{}/memory.max",
            cgroups.trim().trim_start_matches("0::/")
        ),
    };
    assert!(file.contains("pontoon-test-"), "{file}");
    let resize = async |mib: u64| {
        std::fs::write(&file, (mib << 20).to_string()).unwrap();
        cluster
            .await_metric(0, "pontoon_memory_limit_bytes", mib << 20)
            .await;
    };

    resize(256).await;
    let keys = Keys {
        suffix_bytes: 100_000,
        ..Keys::default()
    };
    let refusal = keys.put(&mut kv(&cluster, 0), 0..1500).await.unwrap_err();
    assert!(refusal.message().contains("space exceeded"), "{refusal}");
    cluster.await_logged(0, "raised its NOSPACE alarm").await;
    resize(1024).await;
    await_writes(&cluster, 0).await;
    assert_eq!(cluster.members[0].log().matches("ready to serve").count(), 1);
}
