//! The tasks that run while a member serves clients.

use std::time::Duration;

use pontoon_proto::error::Error;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_proto::pb::pontoon::command::{MemberRecord, SetMember};
use pontoon_store::threads;
use tokio::task::JoinHandle;

use super::bootstrap::BootstrapConfig;
use super::kubernetes::{scale_down, volume};
use super::wiring;
use crate::admission::{Budget, MemorySource};
use crate::config::Config;
use crate::server::auth::token_lifetime;
use crate::server::maintenance::corruption::{Check, Checker, DIGEST_INTERVAL};
use crate::server::maintenance::{compactor, feature_level, orphaned_alarms};
use crate::server::resources::{memory, memory_plan};
use crate::server::{Server, activity};
use crate::tasks::{erased, tick};

/// Delay between attempts to publish this member's addresses.
const PUBLISH_RETRY: Duration = Duration::from_millis(200);
/// Maximum delay before a leader change is counted.
const LEADER_CHECK: Duration = Duration::from_secs(1);
/// Data that is read less often than this does not earn its memory.
const CACHE_AGING_INTERVAL: Duration = Duration::from_secs(60);

/// Starts the background tasks, which run until they are aborted.
pub fn start(config: &Config, server: &Server, bootstrap: &BootstrapConfig) -> Vec<JoinHandle<()>> {
    let own = wiring::member_record(config, server.member_id());
    let checker = |check| Checker::new(server.clone(), check, config.on_divergence);
    let mut tasks = vec![
        erased::spawn(checker(Check::Digest).run(DIGEST_INTERVAL)),
        erased::spawn(publish(server.clone(), own, bootstrap.peer_info.are_urls_guessed)),
        erased::spawn(server.quota_guard().clone().measure()),
        erased::spawn(server.quota_guard().clone().watch()),
        erased::spawn(server.admission().clone().monitor(server.clone())),
        erased::spawn(token_lifetime::run(server.clone(), config.auth_token_ttl)),
        erased::spawn(age_caches(server.clone())),
        erased::spawn(activity::record(server.clone())),
        erased::spawn(count_leader_changes(server.clone())),
        erased::spawn(feature_level::raise(server.clone(), bootstrap.peer_info.clone())),
    ];
    tasks.extend(
        config
            .auto_compaction
            .map(|retention| erased::spawn(compactor::run(server.clone(), retention))),
    );
    tasks.extend(
        config
            .corrupt_check_time
            .map(|interval| erased::spawn(checker(Check::Checksum).run(interval))),
    );
    if let Some(pod) = &bootstrap.pod {
        let cluster = server.replica().identity().cluster_id();
        tasks.extend([
            erased::spawn(scale_down::reconcile(
                pod.clone(),
                server.clone(),
                bootstrap.peer_info.clone(),
            )),
            erased::spawn(volume::record_cluster(pod.clone(), cluster)),
            erased::spawn(volume::delete_old_data(server.clone(), config.data_dir.clone())),
        ]);
    }
    if config.auto_recover_space {
        tasks.push(erased::spawn(orphaned_alarms::clear(server.clone())));
    }
    if config.scrub_bytes_per_second > 0 {
        let scrubber = server.replica().scrubber().clone();
        tasks.push(erased::spawn(scrubber.run(config.scrub_bytes_per_second)));
    }
    tasks
}

/// Publishes this member's name and addresses, unless the cluster has them already. Peer URLs that are only guessed
/// are not published: the other members may be unable to resolve them.
pub async fn publish(server: Server, own: SetMember, are_urls_guessed: bool) {
    loop {
        match try_publish(&server, own.clone(), are_urls_guessed).await {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => {
                tracing::debug!(%error, "cannot publish this member's addresses yet");
                tokio::time::sleep(PUBLISH_RETRY).await;
            }
        }
    }
}

/// Returns whether the member's record was up to date, and proposes an update otherwise.
async fn try_publish(server: &Server, mut own: SetMember, are_urls_guessed: bool) -> Result<bool, Error> {
    // An outdated record could make this member publish its previous peer URLs again.
    server.barrier().wait_linearizable().await?;
    let mut records = server.reader().members().into_iter();
    let record = records.find(|record| record.id == own.id);
    let record = record.ok_or(Error::MemberNotFound)?;
    let guessed = are_urls_guessed.then(|| std::mem::replace(&mut own.peer_urls, last_report(&record)));
    if record.name != own.name
        || record.told_peer_urls != own.peer_urls
        || record.client_urls != own.client_urls
    {
        server.propose(Op::SetMember(own)).await?;
        return Ok(false);
    }
    if let Some(guessed) = guessed.filter(|guessed| *guessed != record.peer_urls) {
        tracing::warn!(
            stored = record.peer_urls.join(","),
            default = guessed.join(","),
            "kept the stored peer URLs: if this member has moved, set --initial-advertise-peer-urls"
        );
    }
    Ok(true)
}

/// The peer URLs that a member can report without changing its record.
fn last_report(record: &MemberRecord) -> Vec<String> {
    if record.told_peer_urls.is_empty() {
        record.peer_urls.clone()
    } else {
        record.told_peer_urls.clone()
    }
}

impl MemorySource for Server {
    fn budget(&self) -> Budget {
        let plan = self.memory_plan();
        let footprint = self.reader().footprint();
        Budget {
            limit: plan.limit(),
            planned: plan.request_bytes(footprint),
            caches: plan.cache_bytes(),
            entry: plan.entry_bytes(footprint),
            fixed: memory_plan::PROCESS_BYTES + footprint,
        }
    }

    fn resident() -> Option<u64> {
        memory::resident()
    }

    /// On its own, mimalloc does this only after thousands of further allocations. Those never come if all
    /// requests wait for that memory.
    fn release_freed(&self) {
        mimalloc::collect(false);
    }

    fn set_cache_percent(&self, percent: usize) {
        self.reader().store().set_cache_percent(percent);
    }
}

/// Frees the cached data that is no longer read.
async fn age_caches(server: Server) {
    loop {
        tokio::time::sleep(CACHE_AGING_INTERVAL).await;
        let store = server.reader().store();
        let _ = threads::spawn_blocking(move || store.age_caches()).await;
    }
}

/// Counts the leader changes that this member observes, excluding the first leader.
async fn count_leader_changes(server: Server) {
    let mut last = None;
    loop {
        let current = server.replica().status().leader;
        if let (Some(last), Some(current)) = (last, current)
            && last != current
        {
            server.metrics().leader_changes.increment();
        }
        last = current.or(last);
        // The timeout bounds the delay if the leader changes between these two statements.
        let _ =
            tokio::time::timeout_at(tick::next(LEADER_CHECK), server.replica().wait_leader_change()).await;
    }
}
