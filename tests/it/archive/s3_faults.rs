//! Reads an archive from a stand-in for S3 that has one fault.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use percent_encoding::percent_decode_str;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::*;

/// The size of a response body that gets through a slow link. The base is about eight times as large.
const PIECE_BYTES: usize = 16 << 10;

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    /// Each response stalls after [`PIECE_BYTES`].
    SlowLink,
    /// The first request for each URL fails with status 400 and `RequestTimeout`.
    RequestTimeout,
    /// Listings have one entry per page, and no continuation token.
    NoToken,
    /// Listings of segments are also truncated, and `start-after` is ignored, as in the first version of the API.
    NoPagination,
    /// The first request for each listing gets an error page with status 200.
    ErrorPage,
    /// Every page of a listing has the same continuation token.
    SameToken,
}

struct Bucket {
    objects: BTreeMap<String, Vec<u8>>,
    fault: Fault,
    requested: Mutex<BTreeSet<String>>,
}

impl Bucket {
    async fn serve(self: Arc<Self>, listener: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            connections.spawn(self.clone().respond(listener.accept().await.unwrap().0));
        }
    }

    async fn respond(self: Arc<Self>, stream: TcpStream) -> std::io::Result<()> {
        let mut stream = BufReader::new(stream);
        let mut request = String::new();
        while stream.read_line(&mut request).await? > 2 {}
        let (status, header, body) = self.response(&request);
        let length = body.len();
        let head = format!(
            "HTTP/1.1 {status} -\r\n{header}etag: \"1\"\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n"
        );
        let sent = match self.fault {
            Fault::SlowLink => length.min(PIECE_BYTES),
            _ => length,
        };
        stream
            .write_all(&[head.as_bytes(), &body[..sent]].concat())
            .await?;
        stream.read_to_end(&mut Vec::new()).await.map(drop)
    }

    /// Returns the status, an optional header line and the body.
    fn response(&self, request: &str) -> (u16, String, Vec<u8>) {
        let url = request.split(' ').nth(1).unwrap_or_default();
        if self.fault == Fault::RequestTimeout && self.requested.lock().unwrap().insert(url.to_string()) {
            return (
                400,
                String::new(),
                "<Error><Code>RequestTimeout</Code></Error>".into(),
            );
        }
        let url = percent_decode_str(url).decode_utf8_lossy();
        if let Some((_, query)) = url.split_once('?') {
            if self.fault == Fault::ErrorPage && self.requested.lock().unwrap().insert(url.to_string()) {
                return (200, String::new(), "<html>Please wait</html>".into());
            }
            return (200, String::new(), self.list(query).into());
        }
        let Some(object) = self.objects.get(url.trim_prefix("/backups/")) else {
            return (404, String::new(), Vec::new());
        };
        let Some(range) = request
            .lines()
            .find_map(|line| line.strip_prefix("range: bytes="))
        else {
            return (200, String::new(), object.clone());
        };
        let start: usize = range.split('-').next().unwrap().parse().unwrap();
        let header = format!(
            "content-range: bytes {start}-{}/{}\r\n",
            object.len() - 1,
            object.len()
        );
        (206, header, object[start..].to_vec())
    }

    fn list(&self, query: &str) -> String {
        let query = BTreeMap::from_iter(query.split('&').filter_map(|pair| pair.split_once('=')));
        let prefix = query["prefix"];
        let (after, limit) = match (self.fault, query.get("start-after").copied().unwrap_or_default()) {
            (Fault::NoToken, after) => (after, 1),
            (Fault::NoPagination, _) if prefix.ends_with("/changes/") => ("", 1),
            (_, after) => (after, usize::MAX),
        };
        let objects = self
            .objects
            .iter()
            .filter(|(key, _)| key.starts_with(prefix) && key.as_str() > after);
        let mut entries = Vec::from_iter(objects.map(|(key, object)| match key[prefix.len()..].split_once('/') {
            Some((name, _)) if query.contains_key("delimiter") => {
                format!("<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>")
            }
            _ => format!(
                "<Contents><Key>{key}</Key><Size>{}</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>",
                object.len()
            ),
        }));
        entries.dedup();
        let is_truncated = entries.len() > limit;
        entries.truncate(limit);
        if self.fault == Fault::SameToken {
            entries.push("<NextContinuationToken>1</NextContinuationToken>".to_string());
        }
        let entries = entries.concat();
        format!("<ListBucketResult><IsTruncated>{is_truncated}</IsTruncated>{entries}</ListBucketResult>")
    }
}

fn add_files(objects: &mut BTreeMap<String, Vec<u8>>, path: &Path, key: &str) {
    if path.is_file() {
        objects.insert(key.to_string(), std::fs::read(path).unwrap());
        return;
    }
    for entry in std::fs::read_dir(path).unwrap() {
        let child = entry.unwrap().path();
        add_files(objects, &child, &format!("{key}/{}", name(&child)));
    }
}

/// A faulty bucket whose archive has a base and three later segments.
struct Site {
    archive: Archive,
    pairs: Vec<KeyValue>,
    _cluster: Cluster,
    _server: JoinSet<()>,
}

impl Site {
    async fn start(fault: Fault) -> Site {
        let cluster = Cluster::start(1).await;
        let mut client = cluster.client(0);
        let noise = (0..PIECE_BYTES).map(|_| format!("{:016x}", rand::random::<u64>()));
        client.put("large", &String::from_iter(noise)).await.unwrap();
        let mut archive = Archive::of(&cluster);
        let archiver = archive.start(&[]);
        archiver.await_logged("stored a base").await;
        for key in ["a", "b", "c"] {
            archive
                .await_revision(client.put(key, "value").await.unwrap())
                .await;
        }
        archiver.terminate().await;

        // Another directory sorts before the timeline, so that the listing of the root has two pages.
        let mut objects = BTreeMap::from([("prod/-/readme".to_string(), Vec::new())]);
        add_files(&mut objects, Path::new(&archive.location), "prod");
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        archive.location = "s3://backups/prod".to_string();
        archive.env.extend([
            (
                "AWS_ENDPOINT_URL",
                format!("http://{}", listener.local_addr().unwrap()),
            ),
            ("AWS_ACCESS_KEY_ID", "test-id".to_string()),
            ("AWS_SECRET_ACCESS_KEY", "test-secret".to_string()),
            ("AWS_TIMEOUT", "500ms".to_string()),
        ]);
        let bucket = Bucket {
            objects,
            fault,
            requested: Mutex::default(),
        };
        let mut server = JoinSet::new();
        server.spawn(Arc::new(bucket).serve(listener));
        Site {
            archive,
            pairs: read_at(&cluster, 0).await,
            _cluster: cluster,
            _server: server,
        }
    }

    async fn assert_extracts_everything(&self) {
        assert!(pairs_in(&self.archive.extract(&[]).await) == self.pairs);
    }
}

#[test]
#[ignore = "gate"]
async fn download_resumes_after_each_request_timeout() {
    Site::start(Fault::SlowLink)
        .await
        .assert_extracts_everything()
        .await;
}

#[test]
#[ignore = "gate"]
async fn status_400_with_request_timeout_is_retried() {
    Site::start(Fault::RequestTimeout)
        .await
        .assert_extracts_everything()
        .await;
}

#[test]
#[ignore = "gate"]
async fn truncated_listing_without_a_token_is_continued() {
    Site::start(Fault::NoToken)
        .await
        .assert_extracts_everything()
        .await;
}

#[test]
#[ignore = "gate"]
async fn listing_that_cannot_be_continued_fails_the_extraction() {
    let site = Site::start(Fault::NoPagination).await;
    let error = site.archive.extract_fails(&[]).await;
    assert!(error.contains("the server truncated a listing"), "{error}");
}

#[test]
#[ignore = "gate"]
async fn error_page_is_not_an_empty_listing() {
    Site::start(Fault::ErrorPage)
        .await
        .assert_extracts_everything()
        .await;
}

#[test]
#[ignore = "gate"]
async fn listing_that_repeats_a_page_fails_the_extraction() {
    let site = Site::start(Fault::SameToken).await;
    let error = site.archive.extract_fails(&[]).await;
    assert!(error.contains("the server repeats a page"), "{error}");
}
