//! `pontoon events`: prints the members' journals of elections, links, disks and so on, live or from a saved
//! file.
//!
//! A member streams the journals of all members that it reaches. [`journal`] turns the stream into new
//! events, [`headline`](mod@headline) summarizes the last change of leaders, and [`incident_file`] saves and
//! reads them.

pub mod headline;
pub mod incident_file;
pub mod journal;

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;

use pontoon_client::Messages;
use serde_json::Value;

use self::headline::headline;
use self::incident_file::IncidentWriter;
use self::journal::{Journal, JournalEvent};
use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::terminal::format::OutputFormat;
use crate::terminal::output;
use crate::terminal::shown::shown;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

const HELP: &str = "\
Prints elections, leader and membership changes, connection and health problems, snapshots, slow disks, \
starts and stops for all members that the endpoint can reach. Timestamps come from each member's own clock. \
The first line summarizes the last leader change and its cause. Events contain no keys or values.

  pontoon events                     print past events
  pontoon events --follow --explain  keep printing new events, and explain each kind
  pontoon events -w json             print one line of JSON per event
  pontoon events --save incident     also save the events to a file
  pontoon events --from incident     print a saved file, without connecting to a member

The status page of any member, even in another cluster, can replay a saved file. With --follow, the command \
fails over to another endpoint if the connection is lost.";

#[derive(clap::Args)]
#[command(
    about = "Print cluster events: elections, leader changes, network and disk problems",
    after_help = HELP
)]
#[group(skip)]
pub struct Args {
    /// Keep printing new events
    #[arg(long, short)]
    follow: bool,
    /// Explain each kind of event in a sentence
    #[arg(long)]
    explain: bool,
    /// Write the events to this file, one line of JSON per event
    #[arg(long, value_name = "FILE")]
    save: Option<String>,
    /// Print a file written by --save, without connecting to a member
    #[arg(long, value_name = "FILE", conflicts_with_all = ["follow", "save"])]
    from: Option<String>,
}

pub async fn run(context: &Context, args: Args) -> Result<ExitCode, CommandError> {
    if !matches!(context.format, OutputFormat::Simple | OutputFormat::Json) {
        return Err(context.unsupported_format());
    }
    let mut printer = EventPrinter {
        json: context.format == OutputFormat::Json,
        explain: args.explain,
        file: None,
        journal: Journal::default(),
        explained: BTreeSet::new(),
        has_begun: false,
    };
    match args.from.as_deref() {
        None | Some("") => print_from_members(context, &args, &mut printer).await?,
        Some(path) => {
            let incident = incident_file::read(path)?;
            printer.begin(&incident.events, &incident.names)?;
            for event in incident.events {
                printer.print(&event)?;
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn print_from_members(
    context: &Context,
    args: &Args,
    printer: &mut EventPrinter,
) -> Result<(), CommandError> {
    // The first connection must succeed. Later ones are retried until they do.
    let mut messages = Messages::of(context.client.look("/ui/events?all").await?);
    printer.file = match args.save.as_deref() {
        None | Some("") => None,
        Some(path) => Some(IncidentWriter::create(path)?),
    };
    if !args.follow {
        // All past events arrive in the first `journal` message.
        while printer.journal.is_empty() {
            match messages.next().await? {
                Some((kind, data)) => printer.handle_message(&kind, &data)?,
                None => {
                    return Err(CommandError::other(
                        "the member closed the stream before it sent any event",
                    ));
                }
            }
        }
        return Ok(());
    }
    loop {
        while let Ok(Some((kind, data))) = messages.next().await {
            printer.handle_message(&kind, &data)?;
        }
        context.client.leave_endpoint();
        messages = loop {
            match context.client.look("/ui/events?all").await {
                Ok(pages) => break Messages::of(pages),
                Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        };
    }
}

struct EventPrinter {
    json: bool,
    explain: bool,
    file: Option<IncidentWriter>,
    journal: Journal,
    /// The explanations printed so far; each is printed only once.
    explained: BTreeSet<String>,
    has_begun: bool,
}

impl EventPrinter {
    fn handle_message(&mut self, kind: &str, data: &[u8]) -> Result<(), CommandError> {
        let message: Value = serde_json::from_slice(data)
            .map_err(|error| CommandError::other(format!("invalid response from the member: {error}")))?;
        match (kind, &mut self.file) {
            ("hello", Some(file)) => file.set_source(message),
            ("members", file) => {
                self.journal.set_member_names(&message);
                if let Some(file) = file {
                    file.write_members(&message)?;
                }
            }
            ("journal", _) => {
                let events = self.journal.new_events(&message);
                if !std::mem::replace(&mut self.has_begun, true) {
                    self.begin(&events, self.journal.names())?;
                }
                for event in events {
                    if let Some(file) = &mut self.file {
                        file.write_event(&event)?;
                    }
                    self.print(&event)?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Prints the summary of past events.
    fn begin(&self, events: &[JournalEvent], names: &BTreeMap<String, String>) -> Result<(), CommandError> {
        match headline(events, names).filter(|_| !self.json) {
            Some(summary) => output::line(format!("{}\n", shown(&summary))),
            None => Ok(()),
        }
    }

    fn print(&mut self, event: &JournalEvent) -> Result<(), CommandError> {
        if self.json {
            return output::line(event.json());
        }
        output::line(shown(&event.line()))?;
        match event.record["explain"].as_str().filter(|_| self.explain) {
            Some(explain) if self.explained.insert(explain.to_string()) => {
                output::line(format!("{:24}{explain}", ""))
            }
            _ => Ok(()),
        }
    }
}
