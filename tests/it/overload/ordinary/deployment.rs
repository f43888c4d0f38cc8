//! The members of a plan, with their certificates and users.

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use pontoon::pb::authpb::{Permission, permission};
use pontoon::pb::etcdserverpb::auth_client::AuthClient;
use pontoon::pb::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    AuthenticateRequest,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use tokio_rustls::TlsConnector;

use super::plan::Plan;
use super::run::Enforcement;
use crate::overload::connection::Dialer;
use crate::overload::site::{prepare, prepare_member};
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::http;
use crate::support::process::{free_port, wait_for};
use crate::support::rpc::enable_auth;
use crate::support::tls::{Authority, text};

pub const VOTER: usize = 0;
pub const REPLICA: usize = 1;

const PASSWORD: &str = "secret";
const ROLE: &str = "application";

pub struct Deployment<'a> {
    plan: &'a Plan,
    pub cluster: Cluster,
    /// The plan's limit for each running member, in bytes.
    pub limits: Vec<u64>,
    /// An anonymous client of each member.
    dialers: Vec<Dialer>,
}

impl Deployment<'_> {
    pub async fn start(plan: &Plan, enforcement: Enforcement) -> Deployment<'_> {
        let mut deployment = Deployment {
            plan,
            cluster: prepare(1, &["--bcrypt-cost=4"]).await,
            limits: Vec::new(),
            dialers: Vec::new(),
        };
        let initial = format!("--initial-cluster={}", deployment.cluster.initial_cluster());
        deployment
            .start_member(VOTER, plan.limit_mib, enforcement, &[&initial])
            .await;
        if let Some(replica) = plan.replica {
            let cluster = &mut deployment.cluster;
            cluster.one_more().await;
            prepare_member(&mut cluster.members[REPLICA]);
            let join = format!("--join={}", cluster.members[VOTER].client_url);
            let flags = ["--read-replica", &join];
            deployment
                .start_member(REPLICA, replica.limit_mib, enforcement, &flags)
                .await;
            if replica.is_stopped {
                deployment.stop_replica().await;
            }
        }
        if plan.users > 0 {
            deployment.add_users().await.unwrap();
        }
        deployment
    }

    async fn start_member(
        &mut self,
        member: usize,
        limit_mib: usize,
        enforcement: Enforcement,
        flags: &[&str],
    ) {
        let limit = match enforcement {
            Enforcement::Off => "--memory-limit=1024GiB".to_string(),
            Enforcement::On => format!("--memory-limit={limit_mib}MiB"),
        };
        let caches = self
            .plan
            .cache_bytes
            .map(|bytes| format!("--cache-bytes={bytes}"));
        let mut flags = [flags, &[&limit]].concat();
        flags.extend(caches.as_deref());
        let mut dialer = Dialer::new(&self.cluster.members[member].client_url);
        let (url, files);
        if self.plan.has_tls {
            // The test's own requests keep using the plaintext URL.
            let authority = Authority::new(self.cluster.dir(), &format!("ca{member}"));
            url = format!("https://127.0.0.1:{}", free_port());
            files = authority.sign("member");
            flags.extend(["--listen-client-http-urls", &url]);
            flags.extend(["--cert-file", text(&files.cert), "--key-file", text(&files.key)]);
            dialer = Dialer::new(&url);
            dialer.tls = Some(trusting(&files.ca));
        }
        self.cluster.set_bootstrap_flags(member, &flags);
        self.cluster.restart(member).await;
        self.limits.push((limit_mib as u64) << 20);
        self.dialers.push(dialer);
    }

    /// Stops the replica once it has replied to a probe, with which it reports its memory to the voter.
    async fn stop_replica(&mut self) {
        let is_active = |line: &str| line.starts_with("etcd_network_active_peers{") && line.ends_with(" 1");
        wait_for(PATIENCE, "the replica to reply to a probe", || async {
            let metrics = http::get(&self.cluster.members[VOTER].client_url, "/metrics").await;
            metrics.text().lines().any(is_active).then_some(())
        })
        .await;
        self.cluster.kill(REPLICA);
        self.limits.pop();
    }

    async fn add_users(&self) -> Result<()> {
        let url = &self.cluster.members[VOTER].client_url;
        let mut auth = AuthClient::new(Dialer::new(url).connect().await?);
        auth.role_add(AuthRoleAddRequest { name: ROLE.into() }).await?;
        let all_keys = Permission {
            perm_type: permission::Type::Readwrite.into(),
            key: vec![0].into(),
            range_end: vec![0].into(),
        };
        let grant = AuthRoleGrantPermissionRequest {
            name: ROLE.into(),
            perm: Some(all_keys),
        };
        auth.role_grant_permission(grant).await?;
        for user in (0..self.plan.users).map(user_name) {
            let add = AuthUserAddRequest {
                name: user.clone(),
                password: PASSWORD.into(),
                ..AuthUserAddRequest::default()
            };
            auth.user_add(add).await?;
            let role = ROLE.into();
            auth.user_grant_role(AuthUserGrantRoleRequest { user, role })
                .await?;
        }
        enable_auth(url, PASSWORD).await;
        Ok(())
    }

    /// Logs in the client with this number, which selects its address and its user.
    pub async fn client(&self, member: usize, number: usize) -> Result<Dialer> {
        self.login(member, number, user_name(number % self.plan.users.max(1)))
            .await
    }

    /// Like [`client`](Self::client), as root.
    pub async fn operator(&self, member: usize, number: usize) -> Result<Dialer> {
        self.login(member, number, "root".into()).await
    }

    async fn login(&self, member: usize, number: usize, name: String) -> Result<Dialer> {
        let mut dialer = self.dialers[member].clone();
        if self.plan.has_many_addresses {
            dialer.source = Some(Ipv4Addr::new(127, number as u8 + 1, 0, 1));
        }
        if self.plan.users > 0 {
            let password = PASSWORD.into();
            let mut auth = AuthClient::new(dialer.connect().await?);
            let response = auth.authenticate(AuthenticateRequest { name, password }).await?;
            dialer.token = Some(response.into_inner().token.try_into()?);
        }
        Ok(dialer)
    }
}

fn user_name(number: usize) -> String {
    format!("user{number}")
}

#[expect(deprecated, reason = "ring is the only provider in the build")]
fn trusting(ca: &Path) -> TlsConnector {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca).unwrap()).unwrap();
    let config = ClientConfig::builder().with_root_certificates(roots);
    Arc::new(config.with_no_client_auth()).into()
}
