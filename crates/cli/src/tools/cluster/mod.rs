//! `pontoon cluster`: a local cluster of real processes, for evaluation and fault injection.
//!
//! The members are separate processes, started with ordinary arguments. This process supervises them
//! ([`member`]), proxies the connections between them ([`link_proxy`]), and injects faults on behalf of the
//! web page and of other commands ([`control_server`], [`control_client`]). Only disk faults need the
//! member's help (`cli/faulty_disk.rs`).

mod announce;
pub mod control_client;
pub mod control_server;
pub mod link_proxy;
mod local_cluster;
pub mod member;
pub mod playground;

use std::net::TcpListener;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::value_parser;
use futures::FutureExt;
use futures::future::{Fuse, FusedFuture, LocalBoxFuture};
use pontoon_client::Client;
use rustix::process::Signal;
use tokio::process::Child;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use self::link_proxy::LinkProxies;
use self::local_cluster::LocalCluster;
use self::member::{Member, ProcessState};
use crate::terminal::output;

/// The default of `--data-dir`.
pub const DATA_DIR: &str = "pontoon-cluster";
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the others have to become ready without a member that was killed during the start.
const REVIVAL_DELAY: Duration = Duration::from_secs(3);

#[derive(clap::Args)]
#[command(about = "Run a local cluster for evaluation and fault injection")]
#[group(skip)]
pub struct Args {
    /// Number of voters, 1 to 7
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u16).range(1..=7))]
    nodes: u16,
    /// Number of read replicas, 0 to 8
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = value_parser!(u16).range(0..=8))]
    replicas: u16,
    /// Directory for the members' data
    #[arg(long, value_name = "DIR", default_value = DATA_DIR)]
    data_dir: String,
    /// Client port of member 1. Members 2 and 3 add 20000 and 30000, as in docker compose, or 10 and 20 if
    /// the port is 10000 or higher
    #[arg(long, value_name = "PORT", default_value_t = 2379, value_parser = value_parser!(u16).range(1..))]
    base_port: u16,
}

/// Starts the members and supervises them until a signal arrives. Then stops them.
pub fn run(args: Args) -> LocalBoxFuture<'static, anyhow::Result<()>> {
    Box::pin(start(args))
}

async fn start(args: Args) -> anyhow::Result<()> {
    let dir = PathBuf::from(args.data_dir);
    let members: Vec<Member> = (0..args.nodes + args.replicas)
        .map(|index| Member::new(index, args.nodes, args.base_port, &dir))
        .collect::<anyhow::Result<_>>()?;
    check_ports(&members)?;
    std::fs::create_dir_all(&dir).with_context(|| format!("cannot create --data-dir {}", dir.display()))?;
    let (control, listener) = control_server::listen()
        .await
        .context("cannot listen on 127.0.0.1")?;
    // Unbounded, but restarts are requested one at a time, by hand.
    let (restarts, restart_requests) = mpsc::unbounded_channel();
    let mut cluster = LocalCluster {
        links: LinkProxies::open(&members.iter().map(|member| member.peer_port).collect::<Vec<_>>())
            .context("cannot listen on 127.0.0.1")?,
        members,
        control,
        token: control_server::new_token(),
        restarts,
    };
    cluster.configure_members();
    let cluster = Arc::new(cluster);
    let mut children = Vec::new();
    for index in 0..cluster.members.len() {
        children.push(Some(cluster.spawn(index)?));
    }
    control_client::write_address_file(&dir, &format!("http://{}", cluster.control), &cluster.token)
        .with_context(|| format!("cannot write to {}", dir.display()))?;
    let control_task = tokio::spawn(control_server::serve(cluster.clone(), listener));
    // From here on a signal ends the supervision below instead of this process, so no member is left running.
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let outcome = tokio::select! {
        outcome = supervise(&cluster, &mut children, restart_requests, &dir) => outcome,
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    };
    control_task.abort();
    control_client::remove_address_file(&dir);
    stop_members(&cluster, children).await;
    outcome
}

/// Fails before any member is started, with the port that is in use.
fn check_ports(members: &[Member]) -> anyhow::Result<()> {
    for port in members
        .iter()
        .flat_map(|member| [member.client_port, member.peer_port])
    {
        if let Err(error) = TcpListener::bind(("127.0.0.1", port)) {
            bail!("port {port} is not free ({error}): stop the process using it, or set --base-port");
        }
    }
    Ok(())
}

/// Prints how to use the cluster once it is ready, reports crashed members, and restarts members on request.
/// Fails if a member cannot start, or once all have crashed.
async fn supervise(
    cluster: &LocalCluster,
    children: &mut [Option<Child>],
    mut restarts: mpsc::UnboundedReceiver<usize>,
    dir: &Path,
) -> anyhow::Result<()> {
    let mut ready = pin!(wait_ready(&cluster.members).fuse());
    let mut ready_timeout = pin!(tokio::time::sleep(READY_TIMEOUT).fuse());
    let mut revival = pin!(Fuse::terminated());
    let mut any_stop_requested = false;
    let mut announcement = Box::pin(Fuse::terminated());
    loop {
        let any_running = children.iter().any(Option::is_some);
        tokio::select! {
            () = &mut ready => {
                ready_timeout.set(Fuse::terminated());
                revival.set(Fuse::terminated());
                output::write(announce::welcome(cluster, dir).as_bytes())?;
            }
            () = &mut ready_timeout => {
                let dir = dir.display();
                bail!("the cluster was not ready within {READY_TIMEOUT:?}: see the logs in {dir}");
            }
            // Bootstrapping needs every member, and there is no web page to start one from until then.
            () = &mut revival => {
                for (index, child) in children.iter_mut().enumerate().filter(|(_, child)| child.is_none()) {
                    announce::revival(&cluster.members[index]);
                    *child = Some(cluster.spawn(index)?);
                }
            }
            (index, status) = next_exit(children), if any_running => {
                children[index] = None;
                cluster.links.set_running(index, false);
                if cluster.members[index].mark_exited() {
                    any_stop_requested = true;
                } else {
                    announce::exit(&cluster.members[index], status);
                    if !ready.is_terminated() && !status.is_some_and(is_stopped_by_user) {
                        bail!("a member did not start");
                    }
                }
                if children.iter().all(Option::is_none) && !any_stop_requested {
                    bail!("no member is left");
                }
                if ready.is_terminated() {
                    announcement.set(announce::survivors(cluster, &cluster.members[index]).fuse());
                } else {
                    revival.set(tokio::time::sleep(REVIVAL_DELAY).fuse());
                }
            }
            () = &mut announcement => {}
            Some(index) = restarts.recv() => {
                if children[index].is_none() {
                    children[index] = Some(cluster.spawn(index)?);
                }
            }
        }
    }
}

/// Whether a member has exited because of `kill`. It handles some signals by shutting down gracefully.
fn is_stopped_by_user(status: ExitStatus) -> bool {
    let signals = [Signal::KILL, Signal::TERM, Signal::INT, Signal::HUP].map(Signal::as_raw);
    status.success() || status.signal().is_some_and(|signal| signals.contains(&signal))
}

/// Waits until any of the running processes exits.
async fn next_exit(children: &mut [Option<Child>]) -> (usize, Option<ExitStatus>) {
    let running = children
        .iter_mut()
        .enumerate()
        .filter_map(|(index, child)| Some((index, child.as_mut()?)));
    let exits = running.map(|(index, child)| Box::pin(async move { (index, child.wait().await) }));
    let ((index, status), _, _) = futures::future::select_all(exits).await;
    (index, status.ok())
}

/// Waits until some member is running, and all running members serve requests.
async fn wait_ready(members: &[Member]) {
    let is_running = |member: &Member| member.state().0 != ProcessState::Stopped;
    let pause = || tokio::time::sleep(Duration::from_millis(20));
    loop {
        for member in members {
            let endpoint = format!("127.0.0.1:{}", member.client_port);
            while is_running(member) && !is_serving(&endpoint).await {
                pause().await;
            }
        }
        if members.iter().any(is_running) {
            return;
        }
        pause().await;
    }
}

async fn is_serving(endpoint: &str) -> bool {
    let second = Duration::from_secs(1);
    let Ok(client) = Client::new(&[endpoint.to_string()], second, second).map(Client::fail_fast) else {
        return false;
    };
    client.get("health").await.is_ok()
}

async fn stop_members(cluster: &LocalCluster, mut children: Vec<Option<Child>>) {
    // All at once, because the last member would have no peer to transfer leadership to.
    let running = children.iter_mut().enumerate();
    let running =
        running.filter_map(|(index, child)| Some(cluster.members[index].shut_down(child.as_mut()?)));
    futures::future::join_all(running).await;
}
