//! The messages that `pontoon cluster` prints.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use futures::future::join_all;
use pontoon_client::Options;
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use super::local_cluster::LocalCluster;
use super::member::{Member, ProcessState};
use crate::terminal::output::error_line;
use crate::terminal::shell_quote::shell_quote;
use crate::tools::status;

const LOG_TAIL_LINES: usize = 10;
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How to use the cluster.
pub fn welcome(cluster: &LocalCluster, dir: &Path) -> String {
    let members = &cluster.members;
    let count = members.len();
    let width = members.iter().map(|member| member.name.len()).max().unwrap_or(0);
    let line = |member: &Member| {
        let process = member
            .state()
            .1
            .map_or("stopped".to_string(), |id| format!("process {id}"));
        format!(
            "  {:width$}  clients 127.0.0.1:{:<5}  {process}\n",
            member.name, member.client_port
        )
    };
    let each: String = members.iter().map(line).collect();
    let ports = members
        .iter()
        .map(|member| format!("127.0.0.1:{}", member.client_port));
    let ports: Vec<String> = ports.collect();
    // A member may have been killed during the start.
    let is_running = |member: &Member| member.state().0 != ProcessState::Stopped;
    let first_running = members.iter().position(is_running).unwrap_or(0);
    let all = ports.join(",");
    let link = link(cluster, &members[first_running]);
    // The first member is the default endpoint, so commands without --endpoints need it.
    let voters = Vec::from_iter(members.iter().filter(|it| !it.is_read_replica));
    let kill = match &voters[..] {
        [_, _, .., last] if voters.iter().all(|it| is_running(it)) => {
            let pid = shell_quote(last.pid.as_os_str().as_bytes());
            format!("  kill -9 \"$(cat {pid})\"      # crash one member; the others keep serving\n")
        }
        _ => String::new(),
    };
    let quoted_dir = shell_quote(dir.as_os_str().as_bytes());
    let dir = dir.display();
    format!(
        "A cluster of {count} is ready. Its data and logs are in {dir}.\n\n\
         {each}\n\
         Monitor it and inject faults in a browser:\n  {link}\n\n\
         In another terminal:\n  \
         pontoon put hello world --endpoints {all}\n  \
         pontoon get hello --endpoints {all}\n  \
         pontoon doctor --endpoints {all}\n  \
         pontoon top --cluster {quoted_dir} --endpoints {all}\n  \
         pontoon events --follow --endpoints {all}\n\
         {kill}\n\
         Ctrl-C stops the cluster; the same command restarts it.\n"
    )
}

/// The address of the Raft view, with the token that enables its fault buttons.
fn link(cluster: &LocalCluster, member: &Member) -> String {
    format!("{}/#/raft?token={}", member.client_url(), cluster.token)
}

/// Reports an exit that was not requested through the control API.
pub fn exit(member: &Member, status: Option<ExitStatus>) {
    // The log of a killed member ends with whatever it last did, which would only mislead.
    if status.and_then(|status| status.signal()) == Some(Signal::KILL.as_raw()) {
        return error_line(format!("\n{} was killed.", member.name));
    }
    let status = status.map(|status| status.to_string()).unwrap_or_default();
    error_line(format!(
        "\n{} stopped ({status}). The end of its log, {}:",
        member.name,
        member.log.display()
    ));
    let log = std::fs::read(&member.log).unwrap_or_default();
    let log = String::from_utf8_lossy(&log);
    let lines: Vec<&str> = log.lines().collect();
    for line in &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..] {
        error_line(format!("  {line}"));
    }
}

pub fn revival(member: &Member) {
    error_line(format!(
        "The cluster cannot start without {}, so it is started again.",
        member.name
    ));
}

/// Waits for the election after a member's exit. Then reports the leader, and a link that works.
pub async fn survivors(cluster: &LocalCluster, stopped: &Member) {
    let running = cluster
        .members
        .iter()
        .filter(|it| it.state().0 == ProcessState::Running);
    let running = Vec::from_iter(running);
    let Some(first) = running.first() else { return };
    let is_voter = |member: &&Member| !member.is_read_replica;
    let voters = cluster.members.iter().filter(is_voter).count();
    let running_voters = running.iter().copied().filter(is_voter).count();
    let leader = if running_voters > voters / 2 {
        timeout(ELECTION_TIMEOUT, await_leader(&running)).await.ok()
    } else {
        None
    };
    error_line(match leader {
        Some(leader) => format!("{} is the leader, and the cluster keeps serving.", leader.name),
        None => {
            format!("There is no leader, so writes fail: {running_voters} of {voters} voters are running.")
        }
    });
    let link = link(cluster, leader.unwrap_or(first));
    error_line(format!(
        "See the failover, and start {} again, in a browser:\n  {link}",
        stopped.name
    ));
}

async fn await_leader<'a>(members: &[&'a Member]) -> &'a Member {
    loop {
        let leads = join_all(members.iter().map(|member| is_serving_leader(member))).await;
        if let Some(at) = leads.iter().position(|leads| *leads == Some(true)) {
            return members[at];
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn is_serving_leader(member: &Member) -> Option<bool> {
    let state = status::state_at(&Options::default(), &member.client_url()).await?;
    let here = state.here()?;
    Some(state.health.spare.is_some() && here.running()?.leader == Some(here.id))
}
