//! Password hashing under load.

use pontoon::pb::etcdserverpb::AuthenticateRequest;

use super::call::Call;
use super::flood::Flood;
use super::site::unconfined;
use crate::support::cluster::PATIENCE;
use crate::support::process::wait_for;
use crate::support::rpc::enable_auth;

#[test(multi_thread)]
#[ignore = "timing"]
async fn login_overtakes_the_queued_logins_of_another_client() {
    let cluster = unconfined(1, &[]).await;
    let url = &cluster.members[0].client_url;
    let mut auth = enable_auth(url, "secret").await;
    let login = || AuthenticateRequest {
        name: "root".to_string(),
        password: "secret".to_string(),
    };
    let call = Call::grpc("/etcdserverpb.Auth/Authenticate", &[login()]);
    let flood = Flood {
        connections: 1,
        ..Flood::of(1000, call)
    };
    let waiting = || cluster.metric(0, "pontoon_admission_waiting{pool=\"passwords\"}");
    tokio::join!(flood.run(url), async {
        wait_for(PATIENCE, "queued logins", || async {
            (waiting().await > 700).then_some(())
        })
        .await;
        auth.authenticate(login()).await.unwrap();
        assert!(waiting().await > 300);
    });
}
