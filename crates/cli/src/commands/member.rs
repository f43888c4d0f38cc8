//! `member`: list, add, remove, update, promote.

use std::process::ExitCode;

use clap::{Arg, ArgMatches, Command};
use pontoon_proto::pb::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest, ResponseHeader,
};

use crate::terminal::args::{flag, parse_member_id, positional_text, text, value};
use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::terminal::format::{OutputFormat, member_lines};
use crate::terminal::output;

pub fn commands() -> Vec<Command> {
    let id = || positional_text("id", "Member ID, in hexadecimal, as shown by `member list`").required(true);
    let peer_urls = |help| -> Arg {
        value("peer-urls", help)
            .default_value("")
            .hide_default_value(true)
    };
    let add = Command::new("add")
        .about("Add a member and print the settings to start it with")
        .arg(positional_text("name", "Name of the new member").required(true))
        .arg(peer_urls("Peer URLs of the new member, comma-separated"))
        .arg(flag(
            "learner",
            "Add the member as a learner, which does not vote until it is promoted",
        ));
    let update = Command::new("update")
        .about("Change the peer URLs of a member")
        .arg(id())
        .arg(peer_urls("New peer URLs, comma-separated"));
    vec![
        Command::new("member")
            .about("Manage cluster members: list, add, remove, update, promote")
            .subcommand_required(true)
            .arg_required_else_help(true)
            .subcommand(
                Command::new("list").about("List the members").arg(
                    value(
                        "consistency",
                        "l: linearizable; s: serializable (the endpoint's local view)",
                    )
                    .default_value("l"),
                ),
            )
            .subcommand(add)
            .subcommand(
                Command::new("remove")
                    .about("Permanently remove a member from the cluster")
                    .arg(id()),
            )
            .subcommand(update)
            .subcommand(
                Command::new("promote")
                    .about("Promote a learner that has caught up to a voting member")
                    .arg(id()),
            ),
    ]
}

pub async fn run(context: &Context, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    let client = &context.client;
    match matches.subcommand() {
        Some(("add", matches)) => return add(context, matches).await,
        Some(("remove", matches)) => {
            let id = parse_member_id(text(matches, "id"))?;
            let response = client.member_remove(MemberRemoveRequest { id }).await?;
            let message = change_message("removed from", id, response.header.as_ref());
            context.print_line(message, &response)?;
        }
        Some(("update", matches)) => {
            let id = parse_member_id(text(matches, "id"))?;
            let peer_ur_ls = peer_urls(matches)?;
            let request = MemberUpdateRequest { id, peer_ur_ls };
            let response = client.member_update(request).await?;
            let message = change_message("updated in", id, response.header.as_ref());
            context.print_line(message, &response)?;
        }
        Some(("promote", matches)) => {
            let id = parse_member_id(text(matches, "id"))?;
            let response = client.member_promote(MemberPromoteRequest { id }).await?;
            let message = change_message("promoted in", id, response.header.as_ref());
            context.print_line(message, &response)?;
        }
        Some((_, matches)) => {
            let is_linearizable = match text(matches, "consistency") {
                "l" => true,
                "s" => false,
                other => {
                    return Err(CommandError::unsupported(format!(
                        "unknown consistency {other:?}: expected l or s"
                    )));
                }
            };
            let response = client.members(is_linearizable).await?;
            context.print(member_lines(&response), &response)?;
        }
        None => {}
    }
    Ok(ExitCode::SUCCESS)
}

fn change_message(what: &str, id: u64, header: Option<&ResponseHeader>) -> String {
    let cluster = header.map_or(0, |header| header.cluster_id);
    format!("Member {id:16x} {what} cluster {cluster:16x}")
}

fn peer_urls(matches: &ArgMatches) -> Result<Vec<String>, CommandError> {
    let urls = text(matches, "peer-urls");
    if urls.is_empty() {
        Err(CommandError::bad_arguments(
            "member peer urls not provided: --peer-urls",
        ))
    } else {
        Ok(urls.split(',').map(str::to_string).collect())
    }
}

async fn add(context: &Context, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    let name = text(matches, "name");
    let peer_ur_ls = peer_urls(matches)?;
    let request = MemberAddRequest {
        peer_ur_ls,
        is_learner: matches.get_flag("learner"),
    };
    let response = context.client.member_add(request).await?;
    let id = response.member.as_ref().map_or(0, |member| member.id);
    let message = change_message("added to", id, response.header.as_ref());
    context.print_line(message, &response)?;
    if context.format == OutputFormat::Simple {
        output::write(new_member_settings(name, &response).as_bytes())?;
    }
    Ok(ExitCode::SUCCESS)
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
            ETCD_INITIAL_ADVERTISE_PEER_URLS=\"http://c:1,http://d:1\"\nETCD_INITIAL_CLUSTER_STATE=\"existing\"\n";
        assert_eq!(new_member_settings("n", &response), expected);
    }
}
