//! `member`: list, add, remove, update, promote, token.

use pontoon_client::Client;
use pontoon_proto::pb::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest, ResponseHeader,
};
use pontoon_proto::pb::pontoon::client::{CreateJoinTokenRequest, IdentifyRequest};

use super::member_id;
use crate::terminal::args::{is_serializable, parse_duration};
use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::terminal::format::{HexMembers, OutputFormat, member_lines};
use crate::terminal::output;

/// Manage cluster members: list, add, remove, update, promote, token
#[derive(clap::Subcommand)]
pub enum Command {
    /// List the members
    List {
        /// l: linearizable; s: serializable (the endpoint's local view)
        #[arg(long, value_name = "VALUE", default_value = "l")]
        consistency: String,
    },
    /// Add a member and print the settings to start it with
    Add {
        /// Name of the new member
        name: String,
        /// Peer URLs of the new member, comma-separated
        #[arg(long, value_name = "VALUE")]
        peer_urls: Option<String>,
        /// Add the member as a learner, which does not vote until it is promoted
        #[arg(long)]
        learner: bool,
    },
    /// Permanently remove a member from the cluster
    Remove {
        /// Name or hexadecimal ID of the member, as shown by `member list`
        member: String,
    },
    /// Change the peer URLs of a member
    Update {
        /// Name or hexadecimal ID of the member, as shown by `member list`
        member: String,
        /// New peer URLs, comma-separated
        #[arg(long, value_name = "VALUE")]
        peer_urls: Option<String>,
    },
    /// Promote a learner that has caught up to a voting member
    Promote {
        /// Name or hexadecimal ID of the member, as shown by `member list`
        member: String,
    },
    /// Print a token with which a new member can join while authentication is enabled
    ///
    /// Pass it to the new member as --join-token. Anyone who has it can read all data, until it expires or a
    /// member is removed.
    Token {
        /// How long the token is valid, at most 7d
        #[arg(long, value_name = "DURATION", default_value = "1h")]
        ttl: String,
    },
}

pub async fn run(context: &Context, command: Command) -> Result<(), CommandError> {
    let client = &context.client;
    match command {
        Command::List { consistency } => {
            let response = client.members(!is_serializable(&consistency)?).await?;
            if context.format == OutputFormat::Json && context.style.hex {
                return context.print(Vec::new(), &HexMembers(response));
            }
            context.print(member_lines(&response), &response)
        }
        Command::Add {
            name,
            peer_urls,
            learner,
        } => {
            let request = MemberAddRequest {
                peer_ur_ls: split_peer_urls(peer_urls)?,
                is_learner: learner,
            };
            add(context, &name, request).await
        }
        Command::Remove { member } => {
            let id = member_id::resolve(client, &member).await?;
            let response = client.member_remove(MemberRemoveRequest { id }).await?;
            let message = change_message("removed from", id, response.header.as_ref());
            context.print_line(message, &response)
        }
        Command::Update { member, peer_urls } => {
            let peer_ur_ls = split_peer_urls(peer_urls)?;
            let id = member_id::resolve(client, &member).await?;
            let request = MemberUpdateRequest { id, peer_ur_ls };
            let response = client.member_update(request).await?;
            let message = change_message("updated in", id, response.header.as_ref());
            context.print_line(message, &response)
        }
        Command::Promote { member } => {
            let id = member_id::resolve(client, &member).await?;
            let response = client.member_promote(MemberPromoteRequest { id }).await?;
            let message = change_message("promoted in", id, response.header.as_ref());
            context.print_line(message, &response)
        }
        Command::Token { ttl } => {
            context.require_simple_or_json()?;
            let ttl = parse_duration("ttl", &ttl)?.as_secs();
            let token = client.join_token(CreateJoinTokenRequest { ttl }).await?.token;
            match context.format {
                OutputFormat::Json => output::line(serde_json::json!({ "token": token }).to_string()),
                _ => output::line(token),
            }
        }
    }
}

/// Warns if the peer port still needs no credentials, although clients do. etcd cannot report that.
pub async fn warn_of_open_peer_port(client: &Client) {
    let reason = client
        .discover(IdentifyRequest {})
        .await
        .unwrap_or_default()
        .open_peer_port;
    if !reason.is_empty() {
        output::error_line(format!(
            "Warning: anyone who reaches the peer port can still read and write all data, because {}. The port \
             closes by itself once that is fixed; check it with `pontoon doctor`",
            reason.escape_debug()
        ));
    }
}

fn change_message(what: &str, id: u64, header: Option<&ResponseHeader>) -> String {
    let cluster = header.map_or(0, |header| header.cluster_id);
    format!("Member {id:16x} {what} cluster {cluster:16x}")
}

fn split_peer_urls(urls: Option<String>) -> Result<Vec<String>, CommandError> {
    let urls = urls.unwrap_or_default();
    if urls.is_empty() {
        Err(CommandError::bad_arguments(
            "member peer urls not provided: --peer-urls",
        ))
    } else {
        Ok(urls.split(',').map(str::to_string).collect())
    }
}

async fn add(context: &Context, name: &str, request: MemberAddRequest) -> Result<(), CommandError> {
    let response = context.client.member_add(request).await?;
    let id = response.member.as_ref().map_or(0, |member| member.id);
    let message = change_message("added to", id, response.header.as_ref());
    context.print_line(message, &response)?;
    if context.format == OutputFormat::Simple {
        output::write(new_member_settings(name, &response).as_bytes())?;
    }
    Ok(())
}

/// Settings to start the new member with, in a form that a shell can source.
fn new_member_settings(name: &str, response: &MemberAddResponse) -> String {
    let new = response.member.clone().unwrap_or_default();
    let urls = |member: &Member| {
        let name = if member.id == new.id { name } else { &member.name };
        let urls = member.peer_ur_ls.iter().map(|url| format!("{name}={url}"));
        urls.collect::<Vec<_>>()
    };
    let cluster: Vec<String> = response.members.iter().flat_map(urls).collect();
    format!(
        "\nETCD_NAME=\"{name}\"\nETCD_INITIAL_CLUSTER=\"{}\"\nETCD_INITIAL_ADVERTISE_PEER_URLS=\"{}\"\n\
         ETCD_INITIAL_CLUSTER_STATE=\"existing\"\n",
        cluster.join(","),
        new.peer_ur_ls.join(",")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_member_settings_list_all_members() {
        let member = |id, name: &str, urls: &[&str]| Member {
            id,
            name: name.to_string(),
            peer_ur_ls: urls.iter().map(ToString::to_string).collect(),
            ..Member::default()
        };
        let new = member(2, "", &["http://c:1", "http://d:1"]);
        let response = MemberAddResponse {
            member: Some(new.clone()),
            members: vec![member(1, "a", &["http://b:1"]), new],
            ..Default::default()
        };
        let expected = "\nETCD_NAME=\"n\"\nETCD_INITIAL_CLUSTER=\"a=http://b:1,n=http://c:1,n=http://d:1\"\n\
            ETCD_INITIAL_ADVERTISE_PEER_URLS=\"http://c:1,http://d:1\"\n\
            ETCD_INITIAL_CLUSTER_STATE=\"existing\"\n";
        assert_eq!(new_member_settings("n", &response), expected);
    }
}
