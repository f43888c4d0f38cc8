//! Compares the binary under the names `etcd`, `etcdctl` and `etcdutl` with etcd 3.5's own programs.
//!
//! Two seeded generators write the inputs: [`forms`] the command lines, and [`settings`] those of the server. A
//! difference passes only if a row of the reference page lists it ([`differences`]).

mod catalog;
mod commands;
mod data_dirs;
pub mod differences;
mod forms;
mod members;
mod settings;
mod store;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use pontoon::client::{Client, Options};
use tempfile::TempDir;

use crate::support::cluster::BINARY;
use crate::support::memory::memory_dir;
use crate::support::process::{PATIENCE, free_port, remove_settings, wait_for};
use crate::support::programs::etcd_3_5;
use crate::support::tls::Running;

/// One implementation of etcd's three programs.
struct Programs {
    dir: PathBuf,
    _links: Option<TempDir>,
}

impl Programs {
    /// etcd's, and then Pontoon's.
    fn both() -> [Programs; 2] {
        let links = memory_dir();
        for name in ["etcd", "etcdctl", "etcdutl"] {
            std::os::unix::fs::symlink(BINARY, links.path().join(name)).unwrap();
        }
        let etcd = Programs {
            dir: etcd_3_5(),
            _links: None,
        };
        [
            etcd,
            Programs {
                dir: links.path().into(),
                _links: Some(links),
            },
        ]
    }

    fn command(&self, name: &str, working_dir: &Path) -> Command {
        let mut command = Command::new(self.dir.join(name));
        remove_settings(&mut command);
        command.current_dir(working_dir).stdin(Stdio::null());
        command
    }
}

/// Starts a server, with its log in its working directory.
fn start(command: &mut Command) -> Running {
    let log = command.get_current_dir().unwrap().join("log");
    let file = std::fs::File::create(&log).unwrap();
    Running(
        command
            .stdout(file.try_clone().unwrap())
            .stderr(file)
            .spawn()
            .unwrap(),
        log,
    )
}

fn free_url() -> String {
    format!("http://127.0.0.1:{}", free_port())
}

fn url_flags(client: &str, peer: &str) -> [String; 4] {
    [
        format!("--listen-client-urls={client}"),
        format!("--advertise-client-urls={client}"),
        format!("--listen-peer-urls={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
    ]
}

/// Waits until the server is ready, or returns its log if it exits instead.
async fn await_start(server: &mut Running, client: &Client) -> Result<(), String> {
    let exited = async {
        while server.0.try_wait().unwrap().is_none() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let serves = wait_for(PATIENCE, "a member to serve or to exit", || async {
        client.get("ready").await.ok()?;
        // A member publishes its URLs shortly after it has started.
        let members = client.member_list().await.ok()?.members;
        members
            .iter()
            .all(|member| !member.client_ur_ls.is_empty())
            .then_some(())
    });
    tokio::select! {
        () = serves => Ok(()),
        () = exited => Err(std::fs::read_to_string(&server.1).unwrap()),
    }
}

fn client_of(url: &str, options: Options) -> Client {
    Client::with(&[url.to_string()], options).unwrap().fail_fast()
}
