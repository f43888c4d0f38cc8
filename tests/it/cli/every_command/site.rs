//! The clusters and files that the commands work on, and the check that all of it is still there.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use futures::future::join_all;
use pontoon::client::{Client, KeyValue};
use pontoon::pb::etcdserverpb::{
    AuthRoleGetRequest, AuthRoleListRequest, AuthUserGetRequest, AuthUserListRequest, LeaseGrantRequest,
    LeaseLeasesRequest, RangeRequest,
};

use crate::archive::Archive;
use crate::cli::kubernetes::delete_namespace;
use crate::support::cluster::{BINARY, Cluster};
use crate::support::playground::Playground;
use crate::support::process::free_port;
use crate::support::rpc::everything;

/// Sets a terminal's title, clears its screen and reverses the text. Scripts have it as `$X`.
pub const CONTROLS: &str = "\x1b]0;owned\x07\u{9b}2J\u{202e}";
/// `$NAME`, the member's name. It can only have characters that reverse the text.
const NAME: &str = "n]0;owned\u{202e}";

/// The first revisions, up to 19, delete a namespace, and only the row of `compaction` may discard some of them.
const SET_UP: &str = r#"
pontoon put "app/$X" first
pontoon put "app/$X" "$X"
pontoon put "leased/$X" v --lease 7
pontoon put "vote/7" "$X" --lease 7
pontoon put /bench/notes mine
pontoon put pontoon/chaos/notes mine
pontoon user add root:secret
pontoon user add "u$X" --no-password
pontoon role add "r$X"
pontoon role grant-permission "r$X" read "app/$X"
pontoon user grant-role "u$X" "r$X"
echo "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIGxWHjYVkwBv2yc5WdDE+SOImJKQN1aUj0LwIFt8GZSa $X" > key.pub
pontoon user add-key "u$X" key.pub
pontoon snapshot save backup.db
printf '\nget app/ --prefix\n\n\n' > txn.txt
echo secret > password.txt
mkdir occupied && echo mine > occupied/notes
pontoon put pontoon/chaos/notes first --endpoints $OTHER
pontoon put pontoon/chaos/notes mine --endpoints $OTHER
pontoon snapshot save other.db --endpoints $OTHER
"#;
const LEASE: i64 = 7;
const FILES: [&str; 4] = ["backup.db", "other.db", "key.pub", "occupied/notes"];

pub struct Site {
    /// The default endpoint, and `$SELF`.
    cluster: Cluster,
    /// `$OTHER`, with the directory `$OTHER_DIR`.
    other: Playground,
    /// `$N`, which is different in each run.
    runs: u32,
    /// `$PORT` and `$BASE_PORT`, which are free.
    ports: (u16, u16),
    inventory: BTreeSet<String>,
}

impl Site {
    pub async fn start() -> Site {
        let mut cluster = Cluster::prepare(1, &["--bcrypt-cost=4"]).await;
        cluster.members[0].name = NAME.to_string();
        let initial_cluster = cluster.initial_cluster();
        cluster.set_bootstrap_flags(0, &["--initial-cluster", &initial_cluster]);
        cluster.restart(0).await;
        delete_namespace(&cluster).await;
        cluster.terminate(0).await;
        let mut copy = Command::new("cp");
        copy.arg("-R").arg(cluster.members[0].data_dir());
        assert!(
            copy.arg(cluster.dir().join("stopped"))
                .status()
                .unwrap()
                .success()
        );
        cluster.restart(0).await;

        let archive = Archive::of(&cluster);
        let _archiver = archive.start(&[]);
        let mut site = Site {
            cluster,
            other: tokio::task::block_in_place(Playground::start),
            runs: 0,
            ports: (free_port(), Playground::free_base()),
            inventory: BTreeSet::new(),
        };
        let [client, _] = site.clients();
        client
            .lease_grant(LeaseGrantRequest { id: LEASE, ttl: 7200 })
            .await
            .unwrap();
        archive.await_revision(19).await;
        site.script(SET_UP).await;
        archive.await_revision(25).await;
        site.inventory = site.take_inventory().await;
        site
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.cluster.dir().join(name)
    }

    pub fn begin_run(&mut self) {
        self.runs += 1;
    }

    /// Gives a command the site's directory and variables.
    pub fn prepare(&self, mut command: Command) -> Command {
        let programs = Path::new(BINARY).parent().unwrap().display();
        let other = Vec::from_iter((1..=3).map(|member| self.other.url(member)));
        command
            .current_dir(self.cluster.dir())
            .stdin(Stdio::null())
            .env_clear()
            .env("PATH", format!("{programs}:/usr/bin:/bin"))
            .env("HOME", self.cluster.dir())
            .env("SHELL", "/bin/sh")
            .env("PONTOONCTL_ENDPOINTS", &self.cluster.members[0].client_url)
            .env("SELF", &self.cluster.members[0].client_url)
            .env("OTHER", other.join(","))
            .env("OTHER_DIR", self.other.data_dir())
            .env("PORT", self.ports.0.to_string())
            .env("BASE_PORT", self.ports.1.to_string())
            .env("N", self.runs.to_string())
            .env("NAME", NAME)
            .env("X", CONTROLS);
        command
    }

    pub fn shell(&self, script: &str) -> Command {
        let mut command = self.prepare(Command::new("/bin/sh"));
        command.args(["-ec", script]);
        command
    }

    /// Runs a script that must succeed.
    pub async fn script(&self, script: &str) {
        let output = tokio::process::Command::from(self.shell(script))
            .output()
            .await
            .unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
    }

    fn clients(&self) -> [Client; 2] {
        [self.cluster.members[0].client_url.clone(), self.other.url(1)].map(|url| url.parse().unwrap())
    }

    pub async fn assert_intact(&self) {
        let current = self.take_inventory().await;
        assert_eq!(
            Vec::from_iter(self.inventory.difference(&current)),
            [""; 0],
            "lost"
        );
    }

    /// One line for each key, old version, lease, user, role, member and file.
    async fn take_inventory(&self) -> BTreeSet<String> {
        let [own, other] = self.clients();
        // The revisions of the first values in the set-up.
        let (own, other) = tokio::join!(contents(&own, 20), contents(&other, 2));
        let files = FILES.map(|name| {
            let content = std::fs::read(self.path(name)).unwrap_or_default();
            format!("{name}: {:08x}", crc32c::crc32c(&content))
        });
        own.into_iter().chain(other).chain(files).collect()
    }
}

async fn contents(client: &Client, old_revision: i64) -> Vec<String> {
    let keys = async |revision| {
        let request = RangeRequest {
            revision,
            ..everything()
        };
        let kvs = client.range(request).await.expect("the history is compacted").kvs;
        let line = |kv: KeyValue| format!("{:?} = {:?} at {revision}, lease {}", kv.key, kv.value, kv.lease);
        Vec::from_iter(kvs.into_iter().map(line))
    };
    let users = async {
        let names = client.user_list(AuthUserListRequest {}).await.unwrap().users;
        let users = names.into_iter().map(async |name| {
            let user = client.user_get(AuthUserGetRequest { name: name.clone() }).await;
            // `auth enable` grants the role root.
            let roles = Vec::from_iter(user.unwrap().roles.into_iter().filter(|role| role != "root"));
            format!("user {name:?}: {roles:?}")
        });
        join_all(users).await
    };
    let roles = async {
        let names = client.role_list(AuthRoleListRequest {}).await.unwrap().roles;
        let roles = names.into_iter().map(async |role| {
            let found = client.role_get(AuthRoleGetRequest { role: role.clone() }).await;
            format!("role {role:?}: {:?}", found.unwrap().perm)
        });
        join_all(roles).await
    };
    let leases = client.lease_leases(LeaseLeasesRequest {});
    let (old, current, users, roles, leases, members) = tokio::join!(
        keys(old_revision),
        keys(0),
        users,
        roles,
        leases,
        client.member_list()
    );
    // The archiver's lease expires during the test.
    let leases = leases
        .unwrap()
        .leases
        .into_iter()
        .filter(|lease| lease.id == LEASE);
    let leases = leases.map(|lease| format!("{lease:?}"));
    let members = members
        .unwrap()
        .members
        .into_iter()
        .map(|member| format!("{member:?}"));
    let lines = [old, current, users, roles]
        .concat()
        .into_iter()
        .chain(leases)
        .chain(members);
    lines
        .map(|line| format!("{:?}: {line}", client.endpoints()))
        .collect()
}
