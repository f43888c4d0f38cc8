//! The client of [`super::control_server`], for commands in the terminal. It finds the address and the token
//! in a file of the cluster's directory, which only the owner may read.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use pontoon_client::Options;
use serde_json::{Value, json};
use tonic::body::Body;
use tower::ServiceExt;

/// Long enough for a leader transfer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

fn address_file(dir: &Path) -> PathBuf {
    dir.join("control")
}

pub fn write_address_file(dir: &Path, address: &str, token: &str) -> std::io::Result<()> {
    remove_address_file(dir);
    let mut options = OpenOptions::new();
    let mut file = options
        .create_new(true)
        .write(true)
        .mode(0o600)
        .open(address_file(dir))?;
    writeln!(file, "{address} {token}")
}

pub fn remove_address_file(dir: &Path) {
    // The file may not exist.
    let _ = std::fs::remove_file(address_file(dir));
}

pub struct ControlClient {
    address: String,
    token: String,
}

impl ControlClient {
    /// Reads the address file of the `pontoon cluster` that runs in `dir`.
    pub fn open(dir: &Path) -> anyhow::Result<ControlClient> {
        let path = address_file(dir);
        let text = std::fs::read_to_string(&path)
            .with_context(|| format!("no `pontoon cluster` runs in {}", dir.display()))?;
        let (address, token) = text
            .trim()
            .split_once(' ')
            .with_context(|| format!("{} is malformed", path.display()))?;
        Ok(ControlClient {
            address: address.to_string(),
            token: token.to_string(),
        })
    }

    /// The response to `GET /state`.
    pub async fn state(&self) -> anyhow::Result<Value> {
        let body = self.request("GET", "/state", Bytes::new()).await?;
        serde_json::from_str(&body).context("invalid response from pontoon cluster")
    }

    /// Sends a `POST /do`. Returns its message for the user.
    pub async fn send(&self, what: &Value) -> anyhow::Result<String> {
        self.request("POST", "/do", what.to_string().into()).await
    }

    /// `running`, `paused` or `stopped`.
    pub async fn process_state(&self, name: &str) -> anyhow::Result<String> {
        self.member_field(name, "state").await
    }

    /// A text field of a member in `GET /state`, such as `firewall` or `disk`.
    pub async fn member_field(&self, name: &str, field: &str) -> anyhow::Result<String> {
        let state = self.state().await?;
        let mut members = state["members"].as_array().into_iter().flatten();
        let member = members.find(|member| member["name"] == name);
        let member = member.with_context(|| format!("there is no member {name:?}"))?;
        Ok(member[field].as_str().unwrap_or_default().to_string())
    }

    /// Sets the mode of a member's `firewall` or `disk`. Returns the message for the user.
    pub async fn set_mode(&self, name: &str, device: &str, mode: &str) -> anyhow::Result<String> {
        self.send(&json!({"act": device, "member": name, "mode": mode}))
            .await
    }

    /// Sets all links of a member, in both directions, to `up` or `cut`.
    pub async fn set_links(&self, name: &str, mode: &str) -> anyhow::Result<()> {
        let state = self.state().await?;
        let links = state["links"].as_array().into_iter().flatten();
        for link in links.filter(|link| link["from"] == name || link["to"] == name) {
            let command = json!({"act": "link", "from": link["from"], "to": link["to"], "mode": mode});
            self.send(&command).await?;
        }
        Ok(())
    }

    async fn request(&self, method: &str, path: &str, body: Bytes) -> anyhow::Result<String> {
        let channel = Options::default()
            .connect(&self.address, Some(RESPONSE_TIMEOUT))
            .await?;
        let http_request = http::Request::builder()
            .method(method)
            .uri(path)
            .header("authorization", format!("Bearer {}", self.token))
            .body(Body::new(Full::new(body)))?;
        let response = channel.oneshot(http_request).await?;
        let is_ok = response.status().is_success();
        let body = response.into_body().collect().await?.to_bytes();
        let body = String::from_utf8_lossy(&body).trim().to_string();
        if is_ok { Ok(body) } else { bail!("{body}") }
    }
}
