//! `archive verify --compare-cluster`: extracts the newest restorable revision, and reads the same revision
//! from each endpoint.

use anyhow::{Context as _, Result};
use pontoon_archive::Archive;
use pontoon_archive::backup::Backup;
use pontoon_archive::coverage::Coverage;
use pontoon_archive::location::Location;
use pontoon_archive::names::Selector;
use pontoon_archive::read::verify::{Kind, Problem};
use pontoon_archive::read::{Digests, Request, Target, digest_of, live_keys};
use pontoon_archive::run::cluster::{Cluster, Endpoints};
use pontoon_archive::run::is_error;
use pontoon_cli::terminal::context::Context;
use pontoon_cli::terminal::time::Time;
use pontoon_client::{Client, KeyPager};
use pontoon_proto::error::Error;
use pontoon_proto::message;
use pontoon_proto::pb::etcdserverpb::RangeRequest;

use super::read;

/// Returns a note or a problem for each endpoint.
pub async fn run(
    context: &Context,
    archive: &Archive,
    location: &Location,
    selector: Option<Selector>,
) -> Vec<Result<String, Problem>> {
    let problem = |kind, text| Problem {
        kind,
        text,
        revision: i64::MAX,
    };
    let id = match Endpoints(context.client.clone()).header().await {
        Ok(header) => header.cluster_id,
        Err(error) => {
            return vec![Err(problem(
                Kind::Unreadable,
                message::cannot_reach_cluster(error),
            ))];
        }
    };
    let selector = selector.unwrap_or(Selector::new(id, None));
    let (revision, keys) = match newest_keys(archive, location, selector) {
        Ok(newest) => newest,
        Err(error) => {
            let text = format!("cannot compare cluster {id:016x} with the archive: {error:#}");
            return vec![Err(problem(Kind::Inconsistent, text))];
        }
    };
    let mut results = Vec::new();
    for endpoint in context.client.endpoints() {
        let compared = async { differing_keys(&context.client.of(endpoint)?, revision, &keys).await };
        results.push(match compared.await {
            Ok((0, _)) => Ok(format!("{endpoint} has the same {} keys at revision {revision}", keys.len())),
            Ok((count, example)) => Err(problem(
                Kind::Inconsistent,
                format!("{endpoint} differs from the archive in {count} keys at revision {revision}, such as {example}"),
            )),
            Err(error) if is_error(&error, Error::FutureRevision) => Err(problem(
                Kind::Inconsistent,
                format!("{endpoint} has not reached the archive's revision {revision}, so it was rolled back"),
            )),
            Err(error) => Err(problem(Kind::Unreadable, format!("cannot read revision {revision} from {endpoint}: {error:#}"))),
        });
    }
    results
}

fn newest_keys(archive: &Archive, location: &Location, selector: Selector) -> Result<(i64, Digests)> {
    let timeline = location.select(Some(selector), "--cluster")?;
    let newest = Coverage::of(timeline)
        .periods()
        .pop()
        .context("nothing is restorable")?;
    let request = Request {
        target: Target::Revision(newest.last),
        cluster: Some(selector),
        cluster_flag: "--cluster",
        restore_at: None,
        now_ms: Time::now().millis,
    };
    let keys = read(archive, location, &std::env::temp_dir(), |reader| {
        live_keys(&Backup::from_file(reader.extract(&request)?.database, true)?)
    });
    Ok((newest.last, keys.map_err(|error| anyhow::anyhow!(error.message))?))
}

/// Returns the number of keys that differ or that only one side has, and one of them.
async fn differing_keys(member: &Client, revision: i64, archived: &Digests) -> Result<(usize, String)> {
    let request = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        revision,
        ..RangeRequest::default()
    };
    let mut unseen = archived.clone();
    let mut count = 0;
    let mut example = None;
    let mut pager = KeyPager::open(member, request).await?;
    while let Some(page) = pager.next_page().await? {
        for kv in page
            .iter()
            .filter(|kv| unseen.remove(&kv.key[..]) != Some(digest_of(kv)))
        {
            count += 1;
            example.get_or_insert_with(|| kv.key.to_vec());
        }
    }
    let example = example.or(unseen.keys().min().map(|key| key.to_vec()));
    Ok((
        count + unseen.len(),
        format!("\"{}\"", example.unwrap_or_default().escape_ascii()),
    ))
}
