//! An archive in an S3-compatible bucket, configured by the usual `AWS_*` variables.
//!
//! Without credentials, `object_store` would contact the instance metadata service. Outside a cloud that
//! address may hang or belong to someone else, so it is used only on request.

mod download;
mod listing;
mod responses;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use bytes::Bytes;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Setting, Checksum};
use object_store::list::PaginatedListOptions;
use object_store::path::Path;
use object_store::{Certificate, ClientConfigKey, ClientOptions, ObjectStoreExt, RetryConfig};
use pontoon_transport::tls::system_certificates;

use super::{ListedFile, Storage, Transient};

/// How long a request or a stalled download is retried. `object_store`'s default of three minutes would hide an outage
/// from the callers, which have their own retries.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Bucket {
    store: AmazonS3,
    /// Object Lock requires a checksum header, which some compatible servers reject.
    with_checksums: AmazonS3,
    needs_checksums: AtomicBool,
    /// S3 Express does not.
    supports_start_after: bool,
    prefix: Path,
}

impl Bucket {
    /// Opens `BUCKET/PREFIX`.
    pub fn open(address: &str, instance_credentials: bool) -> Result<Bucket> {
        Bucket::open_with(builder_from_env()?, address, instance_credentials)
    }

    fn open_with(builder: AmazonS3Builder, address: &str, instance_credentials: bool) -> Result<Bucket> {
        let (bucket, prefix) = address.split_once('/').unwrap_or((address, ""));
        let is_valid = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        ensure!(
            !bucket.is_empty() && bucket.chars().all(is_valid),
            "the bucket name is invalid: expected s3://BUCKET/PREFIX"
        );
        let mut builder = builder.with_bucket_name(bucket);
        let setting = |key| builder.get_config_value(&key).filter(|value| !value.is_empty());
        let has = |keys: [Setting; 2]| keys.into_iter().all(|key| setting(key).is_some());
        ensure!(
            instance_credentials
                || has([Setting::AccessKeyId, Setting::SecretAccessKey])
                || has([Setting::WebIdentityTokenFile, Setting::RoleArn]),
            "no S3 credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or pass \
             --instance-credentials to use the role of this instance or container"
        );
        let is_express = setting(Setting::S3Express).is_some_and(|value| value != "false");
        // An explicit http:// endpoint needs no second setting to disable TLS.
        let endpoint = setting(Setting::S3Endpoint).or_else(|| setting(Setting::Endpoint));
        if endpoint.is_some_and(|endpoint| endpoint.starts_with("http://")) {
            builder = builder.with_config(Setting::Client(ClientConfigKey::AllowHttp), "true");
        }
        let retry = RetryConfig {
            max_retries: 3,
            retry_timeout: RETRY_TIMEOUT,
            ..RetryConfig::default()
        };
        // reqwest uses the process-wide provider. An error means that it is already installed.
        #[expect(
            deprecated,
            reason = "ring has no post-quantum key exchange, but the alternative needs AWS-LC"
        )]
        let _ = rustls::crypto::ring::default_provider().install_default();
        // Not every compatible server implements bulk deletes.
        let builder = builder.with_retry(retry).with_disable_bulk_delete(true);
        let builder = builder.with_http_connector(responses::Connector);
        Ok(Bucket {
            store: builder.clone().build().map_err(describe)?,
            with_checksums: builder
                .with_checksum_algorithm(Checksum::SHA256)
                .build()
                .map_err(describe)?,
            needs_checksums: AtomicBool::new(false),
            supports_start_after: !is_express,
            prefix: Path::parse(prefix)?,
        })
    }

    fn path(&self, path: &str) -> Path {
        self.prefix.parts().chain(Path::from(path).parts()).collect()
    }
}

#[tonic::async_trait]
impl Storage for Bucket {
    async fn put(&self, path: &str, contents: Bytes) -> Result<()> {
        let path = self.path(path);
        if !self.needs_checksums.load(Ordering::Relaxed) {
            match self.store.put(&path, contents.clone().into()).await {
                Err(error) if error.to_string().contains("status code: 400") => {}
                stored => return stored.map(drop).map_err(describe),
            }
        }
        self.with_checksums
            .put(&path, contents.into())
            .await
            .map_err(describe)?;
        self.needs_checksums.store(true, Ordering::Relaxed);
        Ok(())
    }

    async fn get(&self, path: &str) -> Result<Option<Bytes>> {
        download::download(&self.store, &self.path(path)).await
    }

    async fn list(&self, directory: &str, after: &str) -> Result<Vec<ListedFile>> {
        let start = self.path(&format!("{directory}/{after}"));
        let options = PaginatedListOptions {
            offset: (self.supports_start_after && !after.is_empty()).then(|| start.to_string()),
            ..PaginatedListOptions::default()
        };
        let pages = listing::pages(&self.store, &self.path(directory), options).await?;
        let objects = pages.into_iter().flat_map(|page| page.objects);
        let sizes = BTreeMap::from_iter(objects.map(|object| (object.location, object.size)));
        let later = sizes.into_iter().filter(|(path, _)| *path > start);
        let files = later.map(|(path, bytes)| ListedFile {
            name: path.filename().unwrap_or_default().to_string(),
            bytes,
        });
        Ok(files.collect())
    }

    async fn directories(&self) -> Result<Vec<String>> {
        let options = PaginatedListOptions {
            delimiter: Some("/".into()),
            ..PaginatedListOptions::default()
        };
        let pages = listing::pages(&self.store, &self.prefix, options).await?;
        let paths = BTreeSet::from_iter(pages.into_iter().flat_map(|page| page.common_prefixes));
        let names = paths.iter().filter_map(Path::filename);
        Ok(names.map(str::to_string).collect())
    }

    async fn delete(&self, path: &str) -> Result<()> {
        match self.store.delete(&self.path(path)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(describe(error)),
        }
    }
}

/// Like `AmazonS3Builder::from_env`, but trusts the same CAs as the other commands. Its default would fail in
/// the container image, which has no CA files.
fn builder_from_env() -> Result<AmazonS3Builder> {
    let certificates = system_certificates();
    let roots = certificates
        .iter()
        .filter(|der| rustls::RootCertStore::empty().add((*der).clone()).is_ok());
    let roots = roots.filter_map(|der| Certificate::from_der(der).ok());
    let options = ClientOptions::new().with_no_system_certificates(true);
    let mut builder =
        AmazonS3Builder::new().with_client_options(roots.fold(options, ClientOptions::with_root_certificate));
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy();
        let value = value.to_string_lossy();
        // Secret stores and editors often add a final newline.
        let value = value.trim();
        if let Ok(key) = name.to_ascii_lowercase().parse()
            && name.starts_with("AWS_")
            && !value.is_empty()
        {
            check_setting(&name, value)
                .map_err(|expected| anyhow!("{name} is invalid: expected {expected}"))?;
            builder = builder.with_config(key, value);
        }
    }
    Ok(builder)
}

/// Returns what was expected. `object_store` panics on a value that is not valid in a URL or a header.
fn check_setting(name: &str, value: &str) -> Result<(), &'static str> {
    let is_url = || {
        let has_scheme = value.starts_with("http://") || value.starts_with("https://");
        let is_plain = value.is_ascii() && !value.contains(['?', '#']);
        has_scheme && is_plain && value.parse::<http::Uri>().is_ok() && reqwest::Url::parse(value).is_ok()
    };
    let is_word = || {
        value
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    };
    let needs_url = name.contains("ENDPOINT") || name.ends_with("_URL") || name.ends_with("FULL_URI");
    match name {
        _ if name.ends_with("_FILE") || name.ends_with("CERTIFICATE") => Ok(()),
        _ if needs_url && !is_url() => Err("a URL such as https://s3.example.com:9000"),
        _ if name.ends_with("REGION") && !is_word() => Err("a region such as us-east-1"),
        _ if !value.bytes().all(|byte| (b' '..=b'~').contains(&byte)) => Err("one line of ASCII characters"),
        _ => Ok(()),
    }
}

/// Converts an error to one line without secrets. An error response can repeat the request with its session
/// token, and a request for credentials has a token in its query, so both are left out.
fn describe(error: object_store::Error) -> anyhow::Error {
    let full = error.to_string();
    let (summary, response) = full.split_once('<').unwrap_or((&full, ""));
    let words = summary
        .split_whitespace()
        .filter_map(|word| word.split('?').next());
    let mut text = words.collect::<Vec<_>>().join(" ");
    let code = response
        .split_once("Code>")
        .and_then(|(_, rest)| rest.split('<').next());
    let cause = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
    let io_error = cause
        .filter_map(|error| error.downcast_ref::<std::io::Error>())
        .last();
    if let Some(detail) = code.map(str::to_string).or(io_error.map(ToString::to_string)) {
        text = format!("{}: {detail}", text.trim_end_matches(':'));
    }
    let text = text
        .replace('µ', "u")
        .replace(|c: char| !c.is_ascii() || c.is_control(), "?");
    // `object_store` does not expose the status of a failed listing.
    let status = summary
        .split_once("status code: ")
        .and_then(|(_, rest)| rest.get(..3)?.parse().ok());
    let is_refusal = status.is_some_and(|status: u16| status < 500 && ![408, 429].contains(&status));
    if matches!(error, object_store::Error::Generic { .. }) && !is_refusal && !summary.contains("redirect") {
        Transient(text).into()
    } else {
        anyhow!(text)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

    use super::*;

    #[test]
    async fn bucket_with_object_lock_gets_checksums() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let builder = AmazonS3Builder::new()
            .with_endpoint(format!("http://{}", listener.local_addr().unwrap()))
            .with_access_key_id("id")
            .with_secret_access_key("secret");
        let bucket = Bucket::open_with(builder, "bucket", false).unwrap();
        let serve = async {
            for status in [400, 200, 200] {
                let mut stream = BufReader::new(listener.accept().await.unwrap().0);
                let mut head = String::new();
                while stream.read_line(&mut head).await.unwrap() > 2 {}
                assert_eq!(head.contains("x-amz-checksum-sha256:"), status == 200);
                let response = format!("HTTP/1.1 {status} -\r\netag: 1\r\nconnection: close\r\n\r\n");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        };
        let upload = async {
            bucket.put("first", Bytes::new()).await.unwrap();
            bucket.put("second", Bytes::new()).await.unwrap();
        };
        tokio::join!(serve, upload);
    }

    #[test]
    fn settings_that_would_panic_are_rejected() {
        for url in [
            "127.0.0.1:9000",
            "http://",
            "http://a b",
            "http://a:99999",
            "http://a?b",
            "htp://a",
        ] {
            assert!(check_setting("AWS_ENDPOINT_URL", url).is_err(), "{url}");
        }
        assert!(check_setting("AWS_REGION", "eu west").is_err());
        assert!(check_setting("AWS_ACCESS_KEY_ID", "a\nb").is_err());
        assert_eq!(check_setting("AWS_ENDPOINT_URL", "http://[::1]:9000/s3"), Ok(()));
    }
}
