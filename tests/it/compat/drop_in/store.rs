//! A server with known contents, for one side of the comparison of commands.

use std::time::Duration;

use pontoon::client::{Client, Op, Options, Query, Txn};
use pontoon::pb::authpb::Permission;
use pontoon::pb::etcdserverpb::*;
use tempfile::TempDir;

use super::{Programs, await_start, client_of, free_url, start, url_flags};
use crate::support::memory::memory_dir;
use crate::support::tls::Running;

pub struct Store {
    pub url: String,
    pub client: Client,
    /// The revision that created the keys.
    pub revision: i64,
    initial: String,
    _server: Running,
    dir: TempDir,
}

impl Store {
    pub async fn start(programs: &Programs) -> Store {
        let (dir, url, peer) = (memory_dir(), free_url(), free_url());
        let mut command = programs.command("etcd", dir.path());
        command
            .args(url_flags(&url, &peer))
            .arg(format!("--initial-cluster=default={peer}"));
        command.args([
            "--bcrypt-cost=4",
            "--heartbeat-interval=20",
            "--election-timeout=200",
        ]);
        let mut server = start(command.env("PONTOON_FOUNDING_WAIT", "0"));
        let client = log_in(&url, "root", "secret");
        await_start(&mut server, &client).await.unwrap();
        let mut store = Store {
            url,
            client,
            revision: 0,
            initial: String::new(),
            _server: server,
            dir,
        };
        store.reset().await;
        store
    }

    /// Whether a command has left the contents as they were. `contents` is the result of [`Self::contents`].
    pub fn is_unchanged(&self, contents: &str) -> bool {
        contents == self.initial
    }

    pub async fn reset(&mut self) {
        let client = &self.client;
        client.auth_disable(AuthDisableRequest {}).await.unwrap();
        for name in client.user_list(AuthUserListRequest {}).await.unwrap().users {
            client.user_delete(AuthUserDeleteRequest { name }).await.unwrap();
        }
        for role in client.role_list(AuthRoleListRequest {}).await.unwrap().roles {
            client.role_delete(AuthRoleDeleteRequest { role }).await.unwrap();
        }
        for Member { id, is_learner, .. } in client.member_list().await.unwrap().members {
            if is_learner {
                client.member_remove(MemberRemoveRequest { id }).await.unwrap();
            }
        }
        let all = DeleteRangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            prev_kv: false,
        };
        client.delete_range(all).await.unwrap();
        for lease in client.lease_leases(LeaseLeasesRequest {}).await.unwrap().leases {
            client.ensure_revoked(lease.id).await.unwrap();
        }

        client
            .lease_grant(LeaseGrantRequest {
                id: 0x1f,
                ttl: 100_000,
            })
            .await
            .unwrap();
        let pairs = [("a", "1"), ("-dash", "2"), ("dir/a", "z"), ("dir/b", "<y>")];
        let txn = pairs
            .iter()
            .fold(Txn::new(), |txn, (key, value)| txn.then(Op::put(key, value)));
        self.revision = client
            .commit(txn.then(Op::put_with_lease("dir/c", "x", 0x1f)))
            .await
            .unwrap()
            .revision;
        for (user, role) in [("root", "other"), ("alice", "reader")] {
            let add = AuthUserAddRequest {
                name: user.into(),
                password: "secret".into(),
                ..Default::default()
            };
            client.user_add(add).await.unwrap();
            client
                .role_add(AuthRoleAddRequest { name: role.into() })
                .await
                .unwrap();
        }
        self.grant("alice", "reader").await;
        for (key, end) in [("a", ""), ("dir/", "dir0")] {
            let perm = Some(Permission {
                perm_type: 0,
                key: key.into(),
                range_end: end.into(),
            });
            let grant = AuthRoleGrantPermissionRequest {
                name: "reader".into(),
                perm,
            };
            client.role_grant_permission(grant).await.unwrap();
        }
        self.initial = self.contents().await;
    }

    async fn grant(&self, user: &str, role: &str) {
        let grant = AuthUserGrantRoleRequest {
            user: user.into(),
            role: role.into(),
        };
        self.client.user_grant_role(grant).await.unwrap();
    }

    pub async fn enable_auth(&self) {
        // The role may exist already.
        let _ = self
            .client
            .role_add(AuthRoleAddRequest { name: "root".into() })
            .await;
        self.grant("root", "root").await;
        self.client.auth_enable(AuthEnableRequest {}).await.unwrap();
    }

    /// Adds a learner that never starts, and returns its ID.
    pub async fn add_learner(&self, peer_url: &str) -> u64 {
        let add = MemberAddRequest {
            peer_ur_ls: vec![peer_url.into()],
            is_learner: true,
        };
        self.client.member_add(add).await.unwrap().member.unwrap().id
    }

    /// Describes the keys, leases, users, roles and added members.
    pub async fn contents(&self) -> String {
        let client = &self.client;
        let found = client.read(Query::prefix("")).await;
        let found = found.unwrap_or_else(|error| panic!("{}: {error:?}", self.dir.path().display()));
        let is_compacted = client
            .read(Query::key("a").revision((self.revision - 1).max(1)))
            .await
            .is_err();
        let mut lines = vec![format!("revision {}, compacted: {is_compacted}", found.revision)];
        lines.extend(found.kvs.iter().map(|kv| format!("{kv:?}")));
        for LeaseStatus { id } in client.lease_leases(LeaseLeasesRequest {}).await.unwrap().leases {
            let lease = client
                .lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false })
                .await
                .unwrap();
            lines.push(format!("lease of {} s", lease.granted_ttl));
        }
        let is_enabled = client.auth_status(AuthStatusRequest {}).await.unwrap().enabled;
        lines.push(format!("authentication: {is_enabled}"));
        for name in client.user_list(AuthUserListRequest {}).await.unwrap().users {
            let user = client
                .user_get(AuthUserGetRequest { name: name.clone() })
                .await
                .unwrap();
            lines.push(format!("user {name}: {:?}", user.roles));
        }
        for role in client.role_list(AuthRoleListRequest {}).await.unwrap().roles {
            let found = client
                .role_get(AuthRoleGetRequest { role: role.clone() })
                .await
                .unwrap();
            lines.push(format!(
                "role {role}: {:?}",
                found.perm.iter().filter(|_| role != "root").collect::<Vec<_>>()
            ));
        }
        let members = client.member_list().await.unwrap().members;
        lines.extend(
            members
                .iter()
                .filter(|it| it.name.is_empty())
                .map(|it| format!("added member {:?}", it.peer_ur_ls)),
        );
        lines.sort();
        lines.join("\n")
    }

    /// Describes which of the generator's passwords each user has. This enables authentication.
    pub async fn passwords(&self) -> String {
        self.enable_auth().await;
        let mut accepted = String::new();
        for user in ["alice", "new"] {
            for password in ["secret", "two", "two words", "-Xy7"] {
                if log_in(&self.url, user, password).token_to_lend().await.is_ok() {
                    accepted += &format!("\npassword of {user}: {password}");
                }
            }
        }
        accepted
    }
}

fn log_in(url: &str, user: &str, password: &str) -> Client {
    let options = Options {
        login: Some((user.into(), password.into())),
        dial_timeout: Duration::from_secs(10),
        ..Options::default()
    };
    client_of(url, options)
}
