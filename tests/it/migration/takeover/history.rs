//! Builds an etcd cluster from a random history, takes it over, and compares everything that clients can see.
//!
//! `PONTOON_SEED` selects the first history, and `PONTOON_STRESS` the number of histories. Consecutive
//! seeds cycle through the etcd versions on `PATH`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use pontoon::pb::authpb::Permission;
use pontoon::pb::etcdserverpb::auth_client::AuthClient;
use pontoon::pb::etcdserverpb::lease_client::LeaseClient;
use pontoon::pb::etcdserverpb::*;
use pontoon::pb::mvccpb::KeyValue;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::site::{Site, retry};
use crate::support::etcd::Etcd;
use crate::support::rpc::{Client, Request, Response, channel, enable_auth, everything, put_request};
use crate::support::{from_env, stressed};

const STEPS: usize = 12;
const MAX_MEMBERS: usize = 4;

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn random_history_is_taken_over_unchanged() {
    let binaries: Vec<_> = Etcd::binaries_by_version().into_iter().collect();
    let first = from_env("PONTOON_SEED", 1);
    for seed in first..first + stressed(1) {
        let (version, etcd) = &binaries[seed as usize % binaries.len()];
        println!("PONTOON_SEED={seed}, {version}");
        take_over(etcd, seed).await;
    }
}

async fn take_over(etcd: &Path, seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut site = Site::new(etcd.to_path_buf(), rng.random_range(1..=3)).await;
    // The members come from the WAL alone, from a .snap file alone, or from both.
    let snapshot_count = [2, 15, 100_000].choose(&mut rng).unwrap();
    site.etcd_flags = vec![format!("--snapshot-count={snapshot_count}")];
    site.start_all_etcd();
    site.put("k", "etcd").await;
    let mut history = History { site, rng, users: 0 };
    for step in 0..STEPS {
        history.write().await;
        history.step().await;
        history.site.put("step", &step.to_string()).await;
    }
    let History { mut site, users, .. } = history;
    if site.nodes.iter().all(|node| !node.is_learner) && seed.is_multiple_of(4) {
        // Add a member that never starts. In a single-member cluster it must be a learner, or the quorum
        // would be lost.
        site.add(site.nodes.len() == 1 || seed.is_multiple_of(8)).await;
        site.put("k", "etcd").await;
    }

    let expected = Contents::read(site.endpoint()).await;
    // etcd before 3.5.20 can list a promoted member as a learner, so that flag comes from the history.
    let mut members = site.members().await;
    for member in &mut members {
        let node = site
            .nodes
            .iter()
            .find(|node| member.peer_ur_ls == [node.peer_url.clone()]);
        member.is_learner = node.unwrap().is_learner;
    }
    let running = site.running();
    site.stop_all().await;

    for start in ["takeover", "restart"] {
        running.iter().for_each(|at| site.start_pontoon(*at));
        site.all_serve("k", "etcd").await;
        for at in site.running_voters() {
            assert_eq!(
                Contents::read(&site.nodes[at].client_url).await,
                expected,
                "{start}"
            );
        }
        assert_eq!(
            without_ids(site.members().await),
            without_ids(members.clone()),
            "{start}"
        );
        if start == "takeover" {
            site.stop_all().await;
        }
    }
    site.put("k", "pontoon").await;
    let mut auth = enable_auth(site.endpoint(), "secret").await;
    for name in (0..users).map(|user| format!("user{user}")) {
        let password = format!("password of {name}");
        let request = AuthenticateRequest { name, password };
        retry("login", async || auth.authenticate(request.clone()).await).await;
    }
}

fn without_ids(mut members: Vec<Member>) -> Vec<Member> {
    members.iter_mut().for_each(|member| member.id = 0);
    members.sort_by(|a, b| a.peer_ur_ls.cmp(&b.peer_ur_ls));
    members
}

struct History {
    site: Site,
    rng: StdRng,
    users: usize,
}

impl History {
    /// Makes random puts, deletes and lease calls. An error only results in a different history.
    async fn write(&mut self) {
        let mut client = Client::new(self.site.endpoint());
        let mut leases = LeaseClient::new(channel(self.site.endpoint()));
        for _ in 0..self.rng.random_range(0..6) {
            let key = format!("key{}", self.rng.random_range(0..8));
            let id = self.rng.random_range(1..4);
            let put = put_request(key.as_bytes(), &self.rng.random::<[u8; 8]>());
            let delete = DeleteRangeRequest {
                key: key.into(),
                ..DeleteRangeRequest::default()
            };
            match self.rng.random_range(0..8) {
                0 => drop(client.call(Request::Delete(delete)).await),
                1 => drop(leases.lease_revoke(LeaseRevokeRequest { id }).await),
                2 | 3 => {
                    let _ = leases.lease_grant(LeaseGrantRequest { id, ttl: 3600 * id }).await;
                    let _ = client.call(Request::Put(PutRequest { lease: id, ..put })).await;
                }
                _ => drop(client.call(Request::Put(put)).await),
            }
        }
    }

    async fn step(&mut self) {
        let site = &mut self.site;
        let rng = &mut self.rng;
        let size = site.nodes.len();
        let learner = site.nodes.iter().position(|node| node.is_learner);
        let voter = *site.running_voters().choose(rng).unwrap();
        match (rng.random_range(0..12), learner) {
            (0..=3, None) if size < MAX_MEMBERS => {
                let is_learner = rng.random_bool(0.6);
                println!("  add, learner: {is_learner}");
                let at = site.add(is_learner).await;
                site.start_etcd(at);
            }
            (0..=2, Some(at)) => {
                println!("  promote {}", site.nodes[at].name);
                site.promote(at).await;
            }
            (3, Some(at)) => println!("  remove learner {}", site.remove(at).await.name),
            (4 | 5, _) if site.running_voters().len() > 1 => {
                println!("  remove {}", site.remove(voter).await.name);
            }
            (6, _) => {
                println!("  update {}", site.nodes[voter].name);
                site.update(voter).await;
            }
            (7, _) => self.restore().await,
            (8, _) => {
                // etcd appends the change to its log before it rejects it.
                println!("  add with a URL that is in use");
                let request = MemberAddRequest {
                    peer_ur_ls: vec![site.nodes[voter].peer_url.clone()],
                    is_learner: false,
                };
                site.cluster().member_add(request).await.unwrap_err();
            }
            (9, _) => self.compact().await,
            _ => self.add_user().await,
        }
    }

    async fn restore(&mut self) {
        let site = &mut self.site;
        let size = self.rng.random_range(1..=3);
        println!("  restore to {size} members");
        let file = site.save();
        site.replace_nodes(size);
        for at in 0..size {
            site.restore(&site.etcdutl(), &file, at, &site.nodes[at].data_dir);
        }
        site.start_all_etcd();
    }

    async fn compact(&mut self) {
        let mut client = Client::new(self.site.endpoint());
        let newest = retry("put", async || client.put("k", "etcd").await).await;
        let revision = self.rng.random_range(-newest / 2..=newest).max(0);
        println!("  compact {revision}");
        let physical = self.rng.random();
        // This fails if a later revision is already compacted.
        let _ = client
            .call(Request::Compact(CompactionRequest { revision, physical }))
            .await;
    }

    async fn add_user(&mut self) {
        let name = format!("user{}", self.users);
        self.users += 1;
        println!("  add {name}");
        let mut auth = AuthClient::new(channel(self.site.endpoint()));
        let user = AuthUserAddRequest {
            name: name.clone(),
            password: format!("password of {name}"),
            ..AuthUserAddRequest::default()
        };
        let permission = AuthRoleGrantPermissionRequest {
            name: name.clone(),
            perm: Some(Permission {
                perm_type: self.rng.random_range(0..3),
                key: name.clone().into(),
                ..Permission::default()
            }),
        };
        let grant = AuthUserGrantRoleRequest {
            user: name.clone(),
            role: name.clone(),
        };
        retry("a user with a role", async || {
            // Ignore errors here, because the grants fail if the user or the role is missing.
            let _ = auth.user_add(user.clone()).await;
            let _ = auth.role_add(AuthRoleAddRequest { name: name.clone() }).await;
            auth.role_grant_permission(permission.clone()).await?;
            auth.user_grant_role(grant.clone()).await
        })
        .await;
    }
}

/// Everything that a client can read, apart from the members.
#[derive(Debug, Default, PartialEq)]
struct Contents {
    /// The keys at each revision that is not compacted.
    revisions: BTreeMap<i64, Vec<KeyValue>>,
    /// The granted TTL and the keys, by lease ID.
    leases: BTreeMap<i64, (i64, BTreeSet<Vec<u8>>)>,
    users: BTreeMap<String, Vec<String>>,
    roles: BTreeMap<String, Vec<Permission>>,
}

impl Contents {
    async fn read(endpoint: &str) -> Contents {
        retry("the contents", async || Contents::try_read(endpoint).await).await
    }

    async fn try_read(endpoint: &str) -> Result<Contents, tonic::Status> {
        let mut contents = Contents::default();
        let mut client = Client::new(endpoint);
        let newest = client.call(Request::Range(everything())).await?.revision();
        for revision in 1..=newest {
            match client
                .call(Request::Range(RangeRequest {
                    revision,
                    // The first read was linearizable, so this member has the revision.
                    serializable: true,
                    ..everything()
                }))
                .await
            {
                Ok(Response::Range(range)) => drop(contents.revisions.insert(revision, range.kvs)),
                Ok(other) => panic!("a range returned {other:?}"),
                Err(status) if status.message().contains("compacted") => {}
                Err(status) => return Err(status),
            }
        }
        let mut leases = LeaseClient::new(channel(endpoint));
        for LeaseStatus { id } in leases
            .lease_leases(LeaseLeasesRequest {})
            .await?
            .into_inner()
            .leases
        {
            let request = LeaseTimeToLiveRequest { id, keys: true };
            let lease = leases.lease_time_to_live(request).await?.into_inner();
            let keys = lease.keys.iter().map(|key| key.to_vec()).collect();
            contents.leases.insert(id, (lease.granted_ttl, keys));
        }
        let mut auth = AuthClient::new(channel(endpoint));
        for name in auth.user_list(AuthUserListRequest {}).await?.into_inner().users {
            let user = auth.user_get(AuthUserGetRequest { name: name.clone() }).await?;
            contents.users.insert(name, user.into_inner().roles);
        }
        for role in auth.role_list(AuthRoleListRequest {}).await?.into_inner().roles {
            let found = auth.role_get(AuthRoleGetRequest { role: role.clone() }).await?;
            contents.roles.insert(role, found.into_inner().perm);
        }
        Ok(contents)
    }
}
