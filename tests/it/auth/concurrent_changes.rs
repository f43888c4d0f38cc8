//! Changes of users and roles while authenticated writes are in flight.

use std::cell::Cell;
use std::time::Duration;

use pontoon::client::{Client, Options};
use pontoon::pb::etcdserverpb::auth_client::AuthClient;
use pontoon::pb::etcdserverpb::kv_client::KvClient;
use pontoon::pb::etcdserverpb::{AuthRoleAddRequest, AuthenticateRequest};

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::process::wait_for;
use crate::support::proxy::Link;
use crate::support::rpc::{channel, enable_auth, put_request};

#[test]
#[ignore = "timing"]
async fn unrelated_roles_do_not_starve_logins_and_writes() {
    let cluster = Cluster::start_with(3, &["--bcrypt-cost", "4"]).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let leader_url = cluster.members[leader].client_url.clone();
    enable_auth(&leader_url, "secret").await;
    let options = Options {
        login: Some(("root".to_string(), "secret".to_string())),
        ..Options::default()
    };
    let administrator = Client::with(&[leader_url], options).unwrap();
    // Several roles are created while one command is on its way to the leader.
    cluster.set_link(leader, Link::Late(Duration::from_millis(30)));
    let roles = Cell::new(0);
    let create_roles = async {
        loop {
            let name = format!("tenant{}", roles.get());
            administrator.role_add(AuthRoleAddRequest { name }).await.unwrap();
            roles.set(roles.get() + 1);
        }
    };
    // These clients do not retry.
    let write = async {
        wait_for(PATIENCE, "roles", || async { (roles.get() > 20).then_some(()) }).await;
        let channel = channel(&cluster.members[follower].client_url);
        let login = AuthenticateRequest {
            name: "root".to_string(),
            password: "secret".to_string(),
        };
        let login = AuthClient::new(channel.clone()).authenticate(login).await;
        let token = login.unwrap().into_inner().token;
        for _ in 0..3 {
            let mut put = tonic::Request::new(put_request(b"key", b"value"));
            put.metadata_mut().insert("token", token.parse().unwrap());
            KvClient::new(channel.clone()).put(put).await.unwrap();
        }
    };
    tokio::select! {
        () = write => {}
        () = create_roles => {}
    }
}

#[test]
#[ignore = "timing"]
async fn login_succeeds_on_a_member_that_has_not_applied_auth_enable() {
    let cluster = Cluster::start_with(3, &["--bcrypt-cost", "4"]).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    cluster.set_link(follower, Link::Late(Duration::from_millis(100)));
    enable_auth(&cluster.members[leader].client_url, "secret").await;
    let login = AuthenticateRequest {
        name: "root".to_string(),
        password: "secret".to_string(),
    };
    let mut auth = AuthClient::new(channel(&cluster.members[follower].client_url));
    assert!(
        !auth
            .authenticate(login)
            .await
            .unwrap()
            .into_inner()
            .token
            .is_empty()
    );
}
