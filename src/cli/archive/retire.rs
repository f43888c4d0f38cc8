//! `archive retire`. Each member keeps its own list of locations, so the command contacts all of them.

use anyhow::Result;
use pontoon_archive::run::cluster::send_report;
use pontoon_cli::terminal::context::Context;
use pontoon_cli::terminal::error::CommandError;
use pontoon_cli::terminal::output;
use pontoon_client::Client;
use pontoon_proto::pb::pontoon::client::ArchiveReport;

pub async fn run(context: &Context, location: String) -> Result<(), CommandError> {
    let listed = context.client.member_list().await?;
    let cluster = listed.header.map_or(0, |header| header.cluster_id);
    let mut remaining = listed.members;
    remaining.retain(|member| !member.client_ur_ls.is_empty());
    let mut urls = context.client.endpoints().to_vec();
    urls.extend(remaining.iter().flat_map(|member| member.client_ur_ls.clone()));
    let mut was_registered = false;
    for url in urls {
        match retire(&context.client.of(&url)?, cluster, &location).await {
            Ok((id, was_known)) => {
                remaining.retain(|member| member.id != id);
                was_registered |= was_known;
            }
            Err(error) => output::error_line(format!("warning: {url}: {error:#}")),
        }
        if remaining.is_empty() && was_registered {
            return output::line(format!("Retired {location}; its files are unchanged"));
        } else if remaining.is_empty() {
            return Err(CommandError::other(format!(
                "no member lists {location}: give the location as `pontoon doctor` prints it"
            )));
        }
    }
    let names = Vec::from_iter(remaining.into_iter().map(|member| member.name)).join(", ");
    Err(CommandError::other(format!(
        "could not retire {location} on {names}: fix the cause, and run the command again"
    )))
}

/// Returns the member's ID, and whether it listed the location.
async fn retire(member: &Client, cluster: u64, location: &str) -> Result<(u64, bool)> {
    let before = send_report(member, cluster, None).await?;
    let report = ArchiveReport {
        location: location.to_string(),
        is_retired: true,
        ..ArchiveReport::default()
    };
    send_report(member, cluster, Some(report)).await?;
    let start = before.start.unwrap_or_default();
    let mut listed = start.locations.keys().chain(&start.locations_with_files);
    Ok((before.member_id, listed.any(|listed| listed == location)))
}
