//! Random floods from several clients at once. `just stress careless_clients 20` runs them for 20 minutes.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use futures::future::join_all;

use super::bystander::NO_SPACE;
use super::call::shuffled_load;
use super::generator::{DIRECTORIES, Generator, LEASES, SMALL_VALUES};
use super::site::{DEFAULT_MEMORY_MIB, Site, delete, write_all};
use crate::support::leases::Leases;
use crate::support::{from_env, stressed};

const CONCURRENT_FLOODS: usize = 3;
/// Less than the keys under [`SMALL_VALUES`] alone, so that most reads miss.
const SMALL_CACHES: &str = "--cache-bytes=2MiB";

/// Keeps the floods effective: frees space after NOSPACE, and restores the leases that requests refer to.
async fn maintain(site: &Site) -> ! {
    let mut client = site.cluster.client(0);
    let mut leases = Leases::new(site.url(0));
    loop {
        for id in 1..=LEASES {
            let _ = leases.grant(id, 20).await;
        }
        if client
            .put("operator", "")
            .await
            .is_err_and(|status| status.message() == NO_SPACE)
        {
            println!("freeing space");
            for directory in 0..DIRECTORIES {
                let prefix = format!("careless/{directory}/");
                if delete(&mut client, &prefix).await.is_err() {
                    for digit in 0..10 {
                        delete(&mut client, &format!("{prefix}{digit}")).await.unwrap();
                    }
                }
            }
            // The revision may be compacted already.
            let _ = client.compact(revision(site).await).await;
            site.disarm().await;
        }
        tokio::time::sleep(Duration::from_secs(3)).await;
    }
}

async fn revision(site: &Site) -> i64 {
    site.cluster.status(0).await.header.unwrap().revision
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn careless_clients_harm_neither_members_nor_other_clients() {
    let seed = from_env("PONTOON_SEED", 1);
    println!("seed {seed}");
    // Every fourth seed has the default caches, which compete with the floods for memory.
    let flags: &[&str] = if seed.is_multiple_of(4) {
        &[]
    } else {
        &[SMALL_CACHES]
    };
    let mut site = Site::with_flags(3, DEFAULT_MEMORY_MIB, 128, 512, flags).await;
    let client = site.cluster.client(0);
    write_all(&client, shuffled_load(SMALL_VALUES, 50_000, 50, 0)).await;
    for directory in 0..DIRECTORIES {
        let prefix = format!("careless/{directory}/");
        write_all(
            &client,
            shuffled_load(&prefix, 5000 >> directory, 400 << directory, 0),
        )
        .await;
    }
    let generator = RefCell::new(Generator::new(seed));
    let every_route = generator.borrow_mut().every_route();
    let began = Instant::now();
    let flood_repeatedly = |_| async {
        while began.elapsed() < Duration::from_secs(stressed(60)) {
            let revision = revision(&site).await;
            generator.borrow_mut().revision = revision;
            let (flood, member) = generator.borrow_mut().flood();
            println!("{:.1?}: member {member} gets {flood}", began.elapsed());
            flood.run(site.url(member)).await;
        }
    };
    site.withstand(async {
        every_route.run(site.url(0)).await;
        tokio::select! {
            _ = join_all((0..CONCURRENT_FLOODS).map(flood_repeatedly)) => {}
            never = maintain(&site) => never,
        }
    })
    .await;
    site.await_permits_returned().await;
    site.assert_equal_after_restart().await;
}
