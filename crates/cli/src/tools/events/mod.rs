//! `pontoon events`: prints the members' journals of elections, links, disks and so on, live or from a saved
//! file.
//!
//! A member streams the journals of all members that it reaches. [`journal`] turns the stream into new
//! events, and [`incident_file`] saves and reads them.

pub mod incident_file;
pub mod journal;

use std::collections::BTreeSet;
use std::time::Duration;

use pontoon_proto::status::cluster::ClusterSnapshot;

use self::incident_file::IncidentWriter;
use self::journal::{Journal, JournalEvent, headline};
use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::terminal::format::OutputFormat;
use crate::terminal::output;
use crate::terminal::shown::shown;
use crate::tools::status::{Update, Updates};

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

The web page of any member, even in another cluster, can replay a saved file. With --follow, the command \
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

pub async fn run(context: &Context, args: Args) -> Result<(), CommandError> {
    context.require_simple_or_json()?;
    let mut printer = EventPrinter {
        json: context.format == OutputFormat::Json,
        explain: args.explain,
        file: None,
        state: ClusterSnapshot::default(),
        journal: Journal::default(),
        explained: BTreeSet::new(),
        has_begun: false,
    };
    match args.from.as_deref() {
        None | Some("") => print_from_members(context, &args, &mut printer).await?,
        Some(path) => {
            let incident = incident_file::read(path)?;
            printer.begin(&incident.state, &incident.events)?;
            for event in incident.events {
                printer.print(&event)?;
            }
        }
    }
    Ok(())
}

async fn print_from_members(
    context: &Context,
    args: &Args,
    printer: &mut EventPrinter,
) -> Result<(), CommandError> {
    // The first connection must succeed. Later ones are retried until they do.
    let mut updates = Updates::open_with_all_records(&context.client).await?;
    printer.file = match args.save.as_deref() {
        None | Some("") => None,
        Some(path) => Some(IncidentWriter::create(path)?),
    };
    if !args.follow {
        for _ in 1..context.client.endpoints().len() {
            if print_past_events(&mut updates, printer).await? {
                return Ok(());
            }
            updates = Updates::open_with_all_records(&context.client).await?;
        }
        let closed = || CommandError::other("the member closed the stream before it sent any event");
        return print_past_events(&mut updates, printer)
            .await?
            .then_some(())
            .ok_or_else(closed);
    }
    loop {
        while let Some(update) = updates.next().await {
            printer.handle(update?)?;
        }
        context.client.leave_endpoint();
        updates = loop {
            match Updates::open_with_all_records(&context.client).await {
                Ok(updates) => break updates,
                Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        };
    }
}

/// Prints the first `journal` message, which has all past events. Returns false if the stream ends first.
async fn print_past_events(updates: &mut Updates, printer: &mut EventPrinter) -> Result<bool, CommandError> {
    while !printer.has_begun
        && let Some(update) = updates.next().await
    {
        printer.handle(update?)?;
    }
    Ok(printer.has_begun)
}

struct EventPrinter {
    json: bool,
    explain: bool,
    file: Option<IncidentWriter>,
    /// The last `members` message.
    state: ClusterSnapshot,
    journal: Journal,
    /// The explanations printed so far; each is printed only once.
    explained: BTreeSet<String>,
    has_begun: bool,
}

impl EventPrinter {
    fn handle(&mut self, update: Update) -> Result<(), CommandError> {
        match (update, &mut self.file) {
            (Update::Hello(source), Some(file)) => file.set_source(source),
            (Update::Members(state), file) => {
                self.state = *state;
                self.journal.set_member_names(&self.state);
                if let Some(file) = file {
                    file.write_state(&self.state)?;
                }
            }
            (Update::Journal(records), _) => {
                let events = self.journal.new_events(&records);
                if !std::mem::replace(&mut self.has_begun, true) {
                    self.begin(&self.state, &events)?;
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
    fn begin(&self, state: &ClusterSnapshot, events: &[JournalEvent]) -> Result<(), CommandError> {
        match headline(state, events).filter(|_| !self.json) {
            Some(summary) => output::line(format!("{}\n", shown(&summary))),
            None => Ok(()),
        }
    }

    fn print(&mut self, event: &JournalEvent) -> Result<(), CommandError> {
        if self.json {
            return output::line(event.json.to_string());
        }
        output::line(shown(&event.line()))?;
        let explain = &event.record.explain;
        if self.explain && !explain.is_empty() && self.explained.insert(explain.to_string()) {
            output::line(format!("{:24}{}", "", shown(explain)))?;
        }
        Ok(())
    }
}
