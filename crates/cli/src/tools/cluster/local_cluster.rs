//! The state of a running `pontoon cluster`, and the operations that need several of its members.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, bail};
use pontoon_client::Client;
use pontoon_proto::pb::etcdserverpb::MoveLeaderRequest;
use tokio::process::Child;
use tokio::sync::mpsc;

use super::link_proxy::LinkProxies;
use super::member::{Member, ProcessState};
use crate::tools::cluster::playground::Playground;

const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

pub struct LocalCluster {
    pub members: Vec<Member>,
    pub links: LinkProxies,
    /// The address of the control server.
    pub control: SocketAddr,
    pub token: String,
    /// Indices of members to be started again.
    pub restarts: mpsc::UnboundedSender<usize>,
}

impl LocalCluster {
    pub fn index_of(&self, name: &str) -> anyhow::Result<usize> {
        let index = self.members.iter().position(|member| member.name == name);
        index.with_context(|| format!("there is no member {name:?}"))
    }

    pub fn spawn(&self, index: usize) -> anyhow::Result<Child> {
        let child = self.members[index].start()?;
        self.links.set_running(index, true);
        Ok(child)
    }

    /// Requests a restart from the supervisor.
    pub fn request_start(&self, name: &str) -> anyhow::Result<String> {
        let index = self.index_of(name)?;
        if self.members[index].state().0 != ProcessState::Stopped {
            bail!("{name} is already running");
        }
        self.restarts.send(index).context("the cluster is stopping")?;
        Ok(format!("{name} is starting"))
    }

    /// Transfers leadership to this member.
    pub async fn transfer_leadership(&self, name: &str) -> anyhow::Result<String> {
        let target = &self.members[self.index_of(name)?];
        let client = |url: String| {
            Client::new(&[url], Duration::from_secs(1), LEADER_TRANSFER_TIMEOUT).map(Client::fail_fast)
        };
        let status = client(target.client_url())?.status().await?;
        let target_id = status.header.unwrap_or_default().member_id;
        for member in &self.members {
            let peer = client(member.client_url())?;
            let Ok(status) = peer.status().await else {
                continue;
            };
            if status.leader != 0 && status.leader == status.header.unwrap_or_default().member_id {
                peer.move_leader(MoveLeaderRequest { target_id }).await?;
                return Ok(format!("{name} is now the leader"));
            }
        }
        bail!("there is no leader")
    }

    /// Sets each member's arguments, and the proxies through which it dials the others.
    pub fn configure_members(&mut self) {
        let voters = self.members.iter().filter(|member| !member.is_read_replica);
        let voter_urls = Vec::from_iter(voters.clone().map(Member::peer_url));
        let initial_cluster = Vec::from_iter(voters.map(|it| format!("{}={}", it.name, it.peer_url())));
        let urls: Vec<String> = self.members.iter().map(Member::peer_url).collect();
        let control = format!("http://{}", self.control);
        for (from, member) in self.members.iter_mut().enumerate() {
            member.args = arguments(member);
            member.args.extend(if member.is_read_replica {
                [
                    "--read-replica".to_string(),
                    format!("--join={}", voter_urls.join(",")),
                ]
            } else {
                ["--initial-cluster".to_string(), initial_cluster.join(",")]
            });
            let proxy = |(to, url): (usize, &String)| {
                let address = self.links.address(from, to)?;
                Some((url.clone(), format!("http://{address}")))
            };
            let dial_overrides = urls.iter().enumerate().filter_map(proxy).collect();
            member.playground = Playground {
                control: control.clone(),
                dial_overrides,
                stops_with_stdin: true,
            };
        }
    }
}

fn arguments(member: &Member) -> Vec<String> {
    let client_url = member.client_url();
    let peer_url = member.peer_url();
    let data_dir = member.data_dir.to_string_lossy();
    let pairs: [(&str, &str); 9] = [
        ("--name", &member.name),
        ("--listen-client-urls", &client_url),
        ("--advertise-client-urls", &client_url),
        ("--listen-peer-urls", &peer_url),
        ("--initial-advertise-peer-urls", &peer_url),
        ("--initial-cluster-token", "pontoon-cluster"),
        // There is nothing to wait for: all members are started here, on ports that were checked.
        ("--founding-wait", "0"),
        ("--log-format", "pretty"),
        ("--data-dir", &data_dir),
    ];
    let pairs = pairs
        .iter()
        .flat_map(|(name, value)| [name.to_string(), value.to_string()]);
    std::iter::once("serve".to_string()).chain(pairs).collect()
}
