//! Basic authentication, and the commands of a user with few permissions.

use base64::prelude::{BASE64_STANDARD, Engine};

use crate::support::cluster::Cluster;
use crate::support::http::{self, Answer, ask};
use crate::support::rpc::enable_auth;

async fn get_as(url: &str, login: &str, headers: &[(&str, &str)]) -> Answer {
    let basic = format!("Basic {}", BASE64_STANDARD.encode(login));
    let headers = [&[("authorization", &basic[..])], headers].concat();
    ask(url, "GET", "/kv/a", &headers, b"").await
}

#[test(multi_thread)]
async fn basic_authentication_works_without_a_challenge() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost=4", "--cors=*"]).await;
    let url = &cluster.members[0].client_url;
    cluster.client(0).put("a", "secret").await.unwrap();
    enable_auth(url, "wo:rd").await;
    assert_eq!(get_as(url, "root:wo:rd", &[]).await.text(), "secret");
    for login in ["root:wrong", "nobody:wo:rd", "hunter2"] {
        let refused = get_as(url, login, &[]).await;
        assert_eq!((refused.status, refused.header("www-authenticate")), (401, None));
    }
    let foreign = get_as(url, "root:wo:rd", &[("origin", "http://other.example")]).await;
    assert_eq!(foreign.status, 401);

    let change = ["--user=root:wo:rd", "user", "delete", "nobody"];
    cluster.try_pontoon(0, &change).await.unwrap_err();
    cluster.await_logged(0, "Auth.UserDelete").await;
    assert!(!cluster.members[0].log().contains("hunter2"));
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn permitted_commands_cause_no_denial() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
    let url = &cluster.members[0].client_url;
    cluster
        .pontoon(0, &["user", "add", "ann:word", "--grant-prefix=app/"])
        .await;
    enable_auth(url, "word").await;
    for command in [
        "put app/a 1",
        "get app/a",
        "del app/a",
        "history app/a",
        "lease grant 9",
        "endpoint health",
    ] {
        let words = Vec::from_iter(command.split(' ').chain(["--user=ann:word"]));
        cluster.pontoon(0, &words).await;
    }
    let denials = async || {
        let metrics = http::get(url, "/metrics").await.text();
        let lines = metrics
            .lines()
            .filter(|line| line.contains("PermissionDenied") && !line.ends_with(" 0"));
        lines.count()
    };
    assert_eq!(denials().await, 0);

    cluster
        .try_pontoon(0, &["get", "other", "--user=ann:word"])
        .await
        .unwrap_err();
    assert_eq!(denials().await, 1);
    cluster.await_logged(0, r#""denied""#).await;
    assert_eq!(cluster.members[0].log().matches(r#""denied""#).count(), 1);
}
