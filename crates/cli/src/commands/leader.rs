//! `leader` and `move-leader`.

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use pontoon_client::ApiError;
use pontoon_proto::pb::etcdserverpb::{Member, MoveLeaderRequest};
use serde_json::{Value, json};

use super::member_id;
use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::terminal::format::Printable;
use crate::terminal::program::Program;
use crate::terminal::shown::shown;

/// Transfer leadership to another member; --endpoints must include the current leader
#[derive(clap::Args)]
pub struct MoveArgs {
    /// Name or hexadecimal ID of the new leader, as shown by `member list`
    member: String,
}

struct Leader {
    name: String,
    id: u64,
    term: u64,
}

impl Printable for Leader {
    fn json(&self) -> Value {
        json!({"name": self.name, "member_id": self.id, "raft_term": self.term})
    }
}

/// The member's name, or its ID if it has none.
fn name_of(members: &[Member], id: u64) -> String {
    let member = members.iter().find(|it| it.id == id && !it.name.is_empty());
    member.map_or_else(|| format!("{id:x}"), |member| member.name.clone())
}

pub async fn show(context: &Context) -> Result<(), CommandError> {
    // This read is linearizable, so it waits for an election, and fails on a partitioned member.
    let members = context.client.member_list().await?.members;
    let status = context.client.status().await?;
    if status.leader == 0 {
        return Err(CommandError::other(ApiError::NoLeader.text()));
    }
    let leader = Leader {
        name: name_of(&members, status.leader),
        id: status.leader,
        term: status.raft_term,
    };
    context.print_line(leader.name.clone(), &leader)
}

/// Only the leader accepts this request, so this looks for the leader among the endpoints.
pub async fn move_to(context: &Context, args: MoveArgs) -> Result<(), CommandError> {
    if !Program::current().is_etcds() {
        // Just after a start or a failover, no endpoint is the leader yet. This waits for one.
        context.client.member_list().await?;
    }
    let mut statuses = FuturesUnordered::new();
    for endpoint in context.client.endpoints() {
        let client = context.client.of(endpoint)?;
        statuses.push(async move { (client.status().await, client) });
    }
    let mut failure = None;
    while let Some((status, client)) = statuses.next().await {
        let Ok(status) = status.map_err(|error| failure = Some(error)) else {
            continue;
        };
        let member_id = status.header.as_ref().map_or(0, |header| header.member_id);
        if member_id != status.leader {
            continue;
        }
        let members = client.members(false).await?.members;
        let target_id = member_id::select(&members, &args.member).map_err(CommandError::bad_arguments)?;
        let response = client.move_leader(MoveLeaderRequest { target_id }).await?;
        return context.print_line(describe_move(&members, member_id, target_id), &response);
    }
    if let Some(error) = failure {
        return Err(error.into());
    }
    let endpoint_list = context.client.endpoints().join(", ");
    Err(CommandError::bad_arguments(format!(
        "no leader endpoint given at [{endpoint_list}]"
    )))
}

/// The names follow etcdctl's text, from which scripts read the IDs.
fn describe_move(members: &[Member], from: u64, to: u64) -> String {
    let moved = format!("Leadership transferred from {from:x} to {to:x}");
    let [from_name, to_name] = [from, to].map(|id| shown(&name_of(members, id)));
    if Program::current().is_etcds() {
        moved
    } else if from == to {
        format!("{to_name} is already the leader")
    } else {
        format!("{moved} ({from_name} to {to_name})")
    }
}
