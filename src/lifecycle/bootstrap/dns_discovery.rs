//! DNS discovery (`--discovery-srv`): reads the members' peer URLs from SRV records.
//!
//! The records contain no member names. Until a member has reported its name, all members use its URL as its
//! name. The records must list all initial members before the first of them starts, because a member can't
//! wait for peers that no record mentions yet.
//!
//! A member without a cluster waits until the records exist. A member that already belongs to a cluster needs
//! them only to find its peers if they have all moved. It tries one lookup, and continues if that fails.

use std::collections::BTreeMap;
use std::time::Duration;

use pontoon_transport::dns::Resolver;

use super::status::StartupReporter;
use crate::config::Discovery;
use crate::server::StartupStatus;

/// The SRV service name that etcd uses for peers.
const SERVICE: &str = "etcd-server";
/// The interval between lookups while a member waits for records.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a member that belongs to a cluster waits for the lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the peer URLs of all members, with each URL also serving as the name. Returns an empty map if the
/// lookup fails for a member that already belongs to a cluster.
pub async fn members(
    discovery: &Discovery,
    is_member: bool,
    status: &StartupStatus,
) -> BTreeMap<String, Vec<String>> {
    let found = if !is_member {
        wait_for_records(discovery, status).await
    } else {
        match tokio::time::timeout(LOOKUP_TIMEOUT, urls(discovery)).await {
            Ok(Ok(urls)) => urls,
            Ok(Err(problem)) => continue_without_dns(&problem),
            Err(_) => continue_without_dns(&format!("no response within {LOOKUP_TIMEOUT:?}")),
        }
    };
    found.into_iter().map(|url| (url.clone(), vec![url])).collect()
}

async fn wait_for_records(discovery: &Discovery, status: &StartupStatus) -> Vec<String> {
    let mut reporter = StartupReporter::new(status);
    loop {
        match urls(discovery).await {
            Ok(urls) => {
                tracing::info!(
                    domain = discovery.domain,
                    urls = urls.join(","),
                    "discovered members through DNS"
                );
                return urls;
            }
            Err(problem) => reporter.report(&problem),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn continue_without_dns(problem: &str) -> Vec<String> {
    tracing::warn!(
        problem,
        "skipped --discovery-srv: this member already belongs to a cluster"
    );
    Vec::new()
}

async fn urls(discovery: &Discovery) -> Result<Vec<String>, String> {
    let Discovery { domain, name, .. } = discovery;
    let found = Resolver::new(&discovery.servers)
        .urls(SERVICE, name, domain)
        .await;
    let urls = found.map_err(|error| format!("--discovery-srv: {error}"))?;
    if !urls.is_empty() {
        Ok(urls)
    } else {
        let suffix = if name.is_empty() {
            String::new()
        } else {
            format!("-{name}")
        };
        Err(format!(
            "--discovery-srv: DNS has no SRV record for _{SERVICE}-ssl{suffix}._tcp.{domain} or \
             _{SERVICE}{suffix}._tcp.{domain}"
        ))
    }
}
