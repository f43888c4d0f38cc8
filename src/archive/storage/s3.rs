//! An archive in an S3-compatible bucket, configured by the usual `AWS_*` variables.
//!
//! Without credentials, `object_store` would contact the instance metadata service. Outside a cloud that
//! address may hang or belong to someone else, so it is used only on request.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use bytes::Bytes;
use futures::TryStreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Setting};
use object_store::path::Path;
use object_store::{Certificate, ClientConfigKey, ClientOptions, ObjectStore, ObjectStoreExt, RetryConfig};
use pontoon_transport::tls::system_certificates;

use super::{ListedFile, Storage};

pub struct Bucket {
    store: AmazonS3,
    prefix: Path,
}

impl Bucket {
    /// Opens `BUCKET/PREFIX`.
    pub fn open(address: &str, instance_credentials: bool) -> Result<Bucket> {
        let (bucket, prefix) = address.split_once('/').unwrap_or((address, ""));
        let is_valid = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        ensure!(
            !bucket.is_empty() && bucket.chars().all(is_valid),
            "the bucket name is invalid: expected s3://BUCKET/PREFIX"
        );
        let mut builder = builder_from_env().with_bucket_name(bucket);
        let setting = |key| builder.get_config_value(&key).filter(|value| !value.is_empty());
        let has = |keys: [Setting; 2]| keys.into_iter().all(|key| setting(key).is_some());
        ensure!(
            instance_credentials
                || has([Setting::AccessKeyId, Setting::SecretAccessKey])
                || has([Setting::WebIdentityTokenFile, Setting::RoleArn]),
            "no S3 credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or pass \
             --instance-credentials to use the role of this instance or container"
        );
        // An explicit http:// endpoint needs no second setting to disable TLS.
        let endpoint = setting(Setting::S3Endpoint).or_else(|| setting(Setting::Endpoint));
        if endpoint.is_some_and(|endpoint| endpoint.starts_with("http://")) {
            builder = builder.with_config(Setting::Client(ClientConfigKey::AllowHttp), "true");
        }
        // The default of three minutes would hide an outage from the archiver, which has its own retries.
        let retry = RetryConfig {
            max_retries: 3,
            retry_timeout: Duration::from_secs(10),
            ..RetryConfig::default()
        };
        // reqwest uses the process-wide provider. An error means that it is already installed.
        let _ = rustls::crypto::ring::default_provider().install_default();
        Ok(Bucket {
            // Not every compatible server implements bulk deletes.
            store: builder
                .with_retry(retry)
                .with_disable_bulk_delete(true)
                .build()
                .map_err(describe)?,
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
        self.store
            .put(&self.path(path), contents.into())
            .await
            .map(drop)
            .map_err(describe)
    }

    async fn get(&self, path: &str) -> Result<Option<Bytes>> {
        match self.store.get(&self.path(path)).await {
            Ok(object) => object.bytes().await.map(Some).map_err(describe),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(describe(error)),
        }
    }

    async fn list(&self, directory: &str, after: &str) -> Result<Vec<ListedFile>> {
        let prefix = self.path(directory);
        let objects = match after {
            "" => self.store.list(Some(&prefix)),
            _ => self
                .store
                .list_with_offset(Some(&prefix), &self.path(&format!("{directory}/{after}"))),
        };
        let files = objects.map_ok(|object| ListedFile {
            name: object.location.filename().unwrap_or_default().to_string(),
            bytes: object.size,
        });
        files.try_collect().await.map_err(describe)
    }

    async fn directories(&self) -> Result<Vec<String>> {
        let listed = self
            .store
            .list_with_delimiter(Some(&self.prefix))
            .await
            .map_err(describe)?;
        let names = listed.common_prefixes.iter().filter_map(Path::filename);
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
fn builder_from_env() -> AmazonS3Builder {
    let certificates = system_certificates();
    let roots = certificates
        .iter()
        .filter(|der| rustls::RootCertStore::empty().add((*der).clone()).is_ok());
    let roots = roots.filter_map(|der| Certificate::from_der(der).ok());
    let options = ClientOptions::new().with_no_system_certificates(true);
    let builder =
        AmazonS3Builder::new().with_client_options(roots.fold(options, ClientOptions::with_root_certificate));
    let settings = std::env::vars_os().filter_map(|(name, value)| {
        let name = name.to_str().filter(|name| name.starts_with("AWS_"))?;
        Some((name.to_ascii_lowercase().parse().ok()?, value.into_string().ok()?))
    });
    settings.fold(builder, |builder, (key, value)| builder.with_config(key, value))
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
    anyhow!(text.replace(|c: char| !c.is_ascii() || c.is_control(), "?"))
}
