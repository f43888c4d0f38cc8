//! The members: their IDs, endpoints and applied indexes, and the current leader.

use std::time::{Duration, Instant};

use pontoon_client::{Client, ClientError, Options};
use pontoon_proto::pb::etcdserverpb::StatusResponse;

const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_millis(1);

pub struct Member {
    pub name: String,
    pub id: u64,
    pub url: String,
    pub is_voter: bool,
    /// Connected to this member only, for its status.
    client: Client,
}

/// All members, voters first.
pub struct Members(Vec<Member>);

#[derive(Debug, Clone, Copy)]
pub struct Leader {
    /// Its index among the members.
    pub index: usize,
    pub term: u64,
}

/// The result of probing a member.
pub struct Liveness {
    /// When the last successful probe was sent. The time of its response would prove nothing, as the response
    /// may have been delayed.
    pub last_seen: Instant,
    /// Whether the last completed probe succeeded.
    pub is_alive: bool,
}

impl Members {
    /// Finds all members of the cluster behind these endpoints. Each must be reachable at one of them or at
    /// an advertised URL.
    pub async fn find(given: &[String], options: &Options) -> Result<Members, String> {
        let list = Client::with(given, options.clone())
            .map(Client::fail_fast)
            .map_err(|error| error.to_string())?;
        let list = list.members(false);
        let list = list.await.map_err(|error| error.to_string())?.members;
        let options = Options {
            timeout: options.timeout.min(STATUS_TIMEOUT),
            ..options.clone()
        };
        let advertised = list.iter().flat_map(|member| &member.client_ur_ls);
        let mut reached: Vec<(u64, String, Client)> = Vec::new();
        for url in given.iter().chain(advertised) {
            if let Ok((id, client)) = identify(url, &options).await
                && reached.iter().all(|(known, ..)| *known != id)
            {
                reached.push((id, url.clone(), client));
            }
        }
        let mut members = Vec::new();
        for listed in list {
            let index = reached.iter().position(|(id, ..)| *id == listed.id);
            let (id, url, client) = index.map(|index| reached.swap_remove(index)).ok_or_else(|| {
                format!(
                    "{} is unreachable at {}: start it, or list all members in --endpoints",
                    listed.name,
                    listed.client_ur_ls.join(",")
                )
            })?;
            members.push(Member {
                name: listed.name,
                id,
                url,
                is_voter: !listed.is_learner,
                client,
            });
        }
        members.sort_by_key(|member| (!member.is_voter, member.name.clone()));
        Ok(Members(members))
    }

    pub fn all(&self) -> &[Member] {
        &self.0
    }

    pub fn voters(&self) -> &[Member] {
        let count = self.0.iter().filter(|member| member.is_voter).count();
        &self.0[..count]
    }

    pub fn urls(&self) -> Vec<String> {
        self.voters().iter().map(|member| member.url.clone()).collect()
    }

    async fn statuses(&self) -> Vec<Option<StatusResponse>> {
        let requests = self.0.iter().map(|member| member.client.status());
        let responses = futures::future::join_all(requests).await;
        responses.into_iter().map(Result::ok).collect()
    }

    /// The leader, provided that all members respond, agree on it, and have applied what it had applied.
    pub async fn healthy_leader(&self) -> Option<Leader> {
        let before = self.statuses().await;
        let leader = before.first()?.as_ref()?.leader;
        let index = self.0.iter().position(|member| member.id == leader)?;
        let before = before[index].as_ref()?;
        let is_caught_up = |status: Option<StatusResponse>| {
            status.is_some_and(|status| {
                status.leader == leader && status.raft_applied_index >= before.raft_applied_index
            })
        };
        let all_caught_up = self.statuses().await.into_iter().all(is_caught_up);
        all_caught_up.then_some(Leader {
            index,
            term: before.raft_term,
        })
    }

    /// Whether the member has applied all that the leader has. The leader's status is read first.
    pub async fn has_caught_up(&self, member: usize) -> bool {
        let statuses = self.statuses().await;
        let leaders = statuses
            .iter()
            .zip(&self.0)
            .filter_map(|(status, member)| status.as_ref().filter(|status| status.leader == member.id));
        let Some(leader) = leaders.max_by_key(|status| status.raft_term) else {
            return false;
        };
        self.0[member].client.status().await.is_ok_and(|now| {
            let follows = now.leader == leader.leader && now.raft_term == leader.raft_term;
            follows && now.raft_applied_index >= leader.raft_applied_index
        })
    }
}

impl Member {
    /// Runs `during` and probes the member meanwhile. `before_probe` is called before each probe that may
    /// turn out to be the first unsuccessful one.
    pub async fn probe_during<T>(
        &self,
        during: impl Future<Output = T>,
        before_probe: impl Fn(),
    ) -> (T, Liveness) {
        let mut liveness = Liveness {
            last_seen: Instant::now(),
            is_alive: true,
        };
        let probing = async {
            loop {
                let sent_at = Instant::now();
                if liveness.is_alive {
                    before_probe();
                }
                liveness.is_alive = self.client.status().await.is_ok();
                if liveness.is_alive {
                    liveness.last_seen = sent_at;
                }
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
        };
        let done = tokio::select! {
            // The first probe must start even if `during` is ready at once.
            biased;
            done = probing => done,
            done = during => done,
        };
        (done, liveness)
    }
}

async fn identify(url: &str, options: &Options) -> Result<(u64, Client), ClientError> {
    let client = Client::with(&[url.to_string()], options.clone()).map(Client::fail_fast)?;
    let status = client.status().await?;
    Ok((status.header.map_or(0, |header| header.member_id), client))
}
