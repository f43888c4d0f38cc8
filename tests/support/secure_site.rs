//! A directory that `pontoon init` has written, and the members that run from it.

use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use tempfile::TempDir;

use super::cluster::BINARY;
use super::memory::memory_dir;
use super::process::{PATIENCE, free_port, remove_settings, spawn_logged, wait_for};
use super::tls::Running;

pub struct SecureSite {
    /// Declared first, so that the members stop before their directory is removed.
    members: Vec<Running>,
    dir: TempDir,
    port: u16,
}

impl SecureSite {
    /// Writes the files of the members `n1` to `n{count}`.
    pub fn init(count: usize) -> SecureSite {
        let site = SecureSite {
            members: Vec::new(),
            dir: memory_dir(),
            port: free_port(),
        };
        let members = (1..=count).map(|number| format!(" n{number}={}", site.address(number)));
        site.run(&format!("pontoon init{}", String::from_iter(members)));
        site
    }

    /// A member also needs the next two ports, so each site has its own loopback addresses.
    pub fn address(&self, number: usize) -> String {
        let [high, low] = self.port.to_be_bytes();
        format!("127.{high}.{low}.{number}:{}", self.port)
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn spawn(&mut self, number: usize, flags: &[&str]) {
        let mut command = Command::new(BINARY);
        let settings = self.path(&format!("n{number}/pontoon.toml"));
        command.args(["serve", "--config-file"]).arg(settings).args(flags);
        let log = self.path(&format!("n{number}.log"));
        self.members.push(Running(spawn_logged(&mut command, &log), log));
    }

    pub async fn await_ready(&self, number: usize) {
        let script = format!(
            "pontoon endpoint health --endpoints https://{}",
            self.address(number)
        );
        wait_for(PATIENCE, "a member to serve", || async {
            self.try_run(&script).status.success().then_some(())
        })
        .await;
    }

    /// Kills all members.
    pub fn kill(&mut self) {
        self.members.clear();
    }

    /// Runs a script in the directory, with root's profile.
    pub fn try_run(&self, script: &str) -> Output {
        let programs = std::path::Path::new(BINARY).parent().unwrap().display();
        let mut command = Command::new("sh");
        remove_settings(&mut command);
        command
            .args(["-euc", script])
            .current_dir(self.dir.path())
            .env("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap()))
            .env("PONTOONCTL_PROFILE", "root.profile")
            .stdin(Stdio::null());
        command.output().unwrap()
    }

    /// Returns the output of a script that must succeed.
    pub fn run(&self, script: &str) -> String {
        let output = self.try_run(script);
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Returns the errors of a script that must fail.
    pub fn refusal(&self, script: &str) -> String {
        let output = self.try_run(script);
        assert!(!output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stderr).unwrap()
    }
}
