//! A real S3-compatible server on loopback, behind a proxy that can make it fail.

use super::*;
use crate::support::memory::memory_dir;
use crate::support::process::{Process, free_port};
use crate::support::programs::require;
use crate::support::proxy::{Link, Proxy};

pub struct Bucket {
    pub proxy: Proxy,
    _server: Process,
}

impl Bucket {
    pub async fn start() -> Bucket {
        let dir = memory_dir();
        let root = dir.path().join("root");
        std::fs::create_dir_all(root.join("backups")).unwrap();
        let config = dir.path().join("rclone.conf");
        std::fs::write(&config, "").unwrap();
        let port = free_port();
        let mut command = Command::new(require("rclone"));
        command.env_clear().env("HOME", dir.path());
        command.args(["serve", "s3", text(&root), "--config", text(&config)]);
        command.args([
            "--auth-key",
            "test-id,test-secret",
            "--addr",
            &format!("127.0.0.1:{port}"),
        ]);
        let server = Process::spawn(command, dir);
        wait_for(PATIENCE, "rclone to listen", || async {
            tokio::net::TcpStream::connect(("127.0.0.1", port)).await.ok()
        })
        .await;
        Bucket {
            proxy: Proxy::start(port).await,
            _server: server,
        }
    }

    pub fn archive(&self, cluster: &Cluster) -> Archive {
        let mut archive = Archive::of(cluster).with_key('a');
        archive.location = "s3://backups/prod".to_string();
        archive.env.extend([
            (
                "AWS_ENDPOINT_URL",
                format!("http://127.0.0.1:{}", self.proxy.port()),
            ),
            ("AWS_ACCESS_KEY_ID", "test-id".to_string()),
            ("AWS_SECRET_ACCESS_KEY", "test-secret".to_string()),
        ]);
        archive
    }
}

#[test]
#[ignore = "gate"]
async fn missing_credentials_fail_without_any_request() {
    // If the check were broken, requests would arrive here instead of at a real service.
    let listener = crate::support::process::free_listener();
    listener.set_nonblocking(true).unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let mut command = Command::new(BINARY);
    command
        .args(["archive", "verify", "s3://backups/prod", "--endpoints", &url])
        .env_clear();
    command
        .env("AWS_ENDPOINT_URL", &url)
        .env("AWS_METADATA_ENDPOINT", &url);
    let expected = if cfg!(feature = "s3") {
        "no S3 credentials"
    } else {
        "does not support S3"
    };
    let error = fails(command).await;
    assert!(error.contains(expected), "{error}");
    assert!(listener.accept().is_err());
}

#[test]
#[cfg(feature = "s3")]
#[ignore = "gate"]
async fn invalid_setting_is_named() {
    let listener = crate::support::process::free_listener();
    let mut command = Command::new(BINARY);
    command
        .args(["archive", "status", "s3://backups/prod"])
        .env_clear();
    command.env("AWS_ENDPOINT_URL", listener.local_addr().unwrap().to_string());
    let error = fails(command).await;
    assert!(error.contains("AWS_ENDPOINT_URL is invalid"), "{error}");
}

#[test]
#[ignore = "needs rclone"]
async fn files_expire_in_a_bucket_and_errors_have_no_secrets() {
    let cluster = Cluster::start(1).await;
    let bucket = Bucket::start().await;
    let mut archive = bucket.archive(&cluster);
    let archiver = archive.start(&["--keep", "100ms", "--base-interval", "100ms"]);
    archiver.await_logged("stored a base").await;
    wait_for(PATIENCE, "files to expire", || async {
        cluster.client(0).put("k", "v").await.unwrap();
        archiver.has_logged("deleted expired files").then_some(())
    })
    .await;
    archiver.terminate().await;

    // A reader outlasts an outage.
    bucket.proxy.set(Link::Cut);
    let log = archive.dir.join("verify.log");
    let mut verify = Archiver {
        child: spawn_logged(&mut archive.command("verify", &[]), &log),
        log,
    };
    verify.await_logged("retrying").await;
    bucket.proxy.set(Link::Up);
    assert!(await_exit(&mut verify.child).await.success());

    archive
        .env
        .push(("AWS_SECRET_ACCESS_KEY", "wrong-secret".to_string()));
    archive
        .env
        .push(("AWS_SESSION_TOKEN", "token-secret".to_string()));
    let error = fails(archive.command("run", &[])).await;
    println!("{error}");
    assert!(
        error.contains("cannot list the archive") && !error.contains("-secret"),
        "{error}"
    );
}
