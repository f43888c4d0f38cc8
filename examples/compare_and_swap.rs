//! Increments a counter from three concurrent workers, without a lock and without losing an update.
//!
//! Usage: `cargo run --example compare_and_swap [ENDPOINTS]`

use std::error::Error;

use pontoon_client::Client;
use pontoon_client::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use pontoon_client::pb::etcdserverpb::request_op::Request;
use pontoon_client::pb::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest};

const KEY: &str = "examples/counter";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints = std::env::args().nth(1).unwrap_or("127.0.0.1:2379".into());
    let client: Client = endpoints.parse()?;
    println!("the counter starts at {}", read(&client).await?.0);
    tokio::try_join!(work(&client, 1), work(&client, 2), work(&client, 3))?;
    println!("the counter ends at {}", read(&client).await?.0);
    Ok(())
}

/// Increments the counter ten times.
async fn work(client: &Client, worker: u32) -> Result<(), Box<dyn Error>> {
    let mut conflicts = 0;
    for _ in 0..10 {
        while !try_increment(client).await? {
            conflicts += 1;
        }
    }
    println!("worker {worker} added 10, after {conflicts} conflicts");
    Ok(())
}

/// Returns false if another worker changed the counter between the read and the write.
async fn try_increment(client: &Client) -> Result<bool, Box<dyn Error>> {
    let (value, mod_revision) = read(client).await?;
    let unchanged = Compare {
        key: KEY.into(),
        target: CompareTarget::Mod.into(),
        result: CompareResult::Equal.into(),
        target_union: Some(TargetUnion::ModRevision(mod_revision)),
        ..Default::default()
    };
    let put = PutRequest {
        key: KEY.into(),
        value: (value + 1).to_string().into(),
        ..Default::default()
    };
    let txn = TxnRequest {
        compare: vec![unchanged],
        success: vec![RequestOp {
            request: Some(Request::RequestPut(put)),
        }],
        failure: vec![],
    };
    Ok(client.txn(txn).await?.succeeded)
}

/// Returns the counter and its mod revision. A missing key compares as revision 0.
async fn read(client: &Client) -> Result<(u64, i64), Box<dyn Error>> {
    let request = RangeRequest {
        key: KEY.into(),
        ..Default::default()
    };
    match client.range(request).await?.kvs.first() {
        Some(kv) => Ok((str::from_utf8(&kv.value)?.parse()?, kv.mod_revision)),
        None => Ok((0, 0)),
    }
}
