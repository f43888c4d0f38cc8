//! `/kv/`: lists in pages, and leases that a client renews.

use crate::support::cluster::Cluster;
use crate::support::http::{ask, get};

#[test]
async fn pages_of_a_list_show_one_revision() {
    let cluster = Cluster::start(1).await;
    let url = &cluster.members[0].client_url;
    // A page of the large values is streamed, and its last key is not known in time for the headers.
    for (prefix, value_bytes) in [("small", 1), ("large", 700_000)] {
        for key in ["a", "a%00", "b%20&", "c%FF", "d"] {
            ask(
                url,
                "PUT",
                &format!("/kv/{prefix}/{key}"),
                &[],
                &vec![b'v'; value_bytes],
            )
            .await;
        }
        let list = format!("/kv/{prefix}/?prefix");
        let whole = get(url, &list).await;
        assert_eq!(whole.header("pontoon-next"), None);
        let mut page = get(url, &format!("{list}&limit=2")).await;
        ask(url, "DELETE", &format!("/kv/{prefix}/d"), &[], b"").await;
        let mut pages = vec![page.text()];
        while let Some(next) = page.header("pontoon-next").map(String::from) {
            for other in ["/kv/other/?prefix", &format!("{list}&rev=1"), "/kv/a?"] {
                assert_eq!(
                    get(url, &format!("{other}&after={next}")).await.status,
                    400,
                    "{other}"
                );
            }
            page = get(url, &format!("{list}&limit=2&after={next}")).await;
            pages.push(page.text());
        }
        assert_eq!(pages.len(), 3);
        assert!(pages.concat() == whole.text(), "{prefix}");
    }
}

#[test]
async fn put_with_a_ttl_returns_a_lease_that_only_its_holder_renews() {
    let cluster = Cluster::start(1).await;
    let url = &cluster.members[0].client_url;
    let put = async || {
        let response = ask(url, "PUT", "/kv/worker?ttl=600", &[], b"up").await;
        response.header("pontoon-lease").unwrap().to_string()
    };
    let renew = async |lease: &str, body: &[u8]| {
        ask(url, "POST", &format!("/kv/worker?renew={lease}"), &[], body).await
    };
    let lease = put().await;
    let renewals = async || {
        let metrics = get(url, "/metrics").await.text();
        metrics.lines().find_map(|line| {
            line.strip_prefix("etcd_debugging_lease_renewed_total ")?
                .parse::<u64>()
                .ok()
        })
    };
    assert_eq!(renewals().await, Some(0));

    let renewed = renew(&lease, b"").await;
    assert_eq!((renewed.status, renewed.text().as_str()), (200, "600\n"));
    assert_eq!(renewals().await, Some(1));
    assert_eq!(renewed.header("pontoon-revision"), Some("2"));
    assert_eq!(renew(&lease, b"value").await.status, 400);
    let successor = put().await;
    assert_eq!(renew(&lease, b"").await.status, 412);
    ask(url, "DELETE", "/kv/worker", &[], b"").await;
    assert_eq!(renew(&successor, b"").await.status, 404);
}
