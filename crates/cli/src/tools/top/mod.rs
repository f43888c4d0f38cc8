//! `pontoon top`: the state of the cluster in the terminal, like the web page: roles, log positions and
//! events. If `pontoon cluster` runs the cluster, keys inject faults as the page's buttons do.
//!
//! It reads the event stream of one member, and switches to another one if that closes or stays silent, or if
//! only the other one has a quorum.

mod clients;
mod member_table;
mod screen;
mod terminal;
mod text;
mod vantage;

use std::io::IsTerminal;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{Fuse, FusedFuture};
use futures::{FutureExt, StreamExt};
use pontoon_client::Client;
use pontoon_proto::status::cluster::ClusterSnapshot;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use self::screen::View;
use self::terminal::{Key, Terminal};
use super::cluster::control_client::ControlClient;
use super::events::journal::{Journal, JournalEvent, headline};
use super::status::{Update, Updates};
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, Exit};
use crate::terminal::format::OutputFormat;

/// Switches to another member if the stream is silent for this long.
const STREAM_TIMEOUT: Duration = Duration::from_millis(2500);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const MAX_EVENTS: usize = 1000;

const HELP: &str = "\
Keys: up and down select a member, e explains events, q quits. With --cluster, the directory of a running \
`pontoon cluster`, these act on the selected member: k kill, p pause or resume, s stop or start, w wipe its \
disk, l make it the leader, c partition it, i block its inbound peer connections, o block its outbound ones, \
d slow down its disk, h hang its disk. Press c, i, o, d or h again to heal the fault.

  pontoon top
  pontoon top --cluster pontoon-cluster

With authentication, only root sees the clients and their keys. Into a pipe, or with -w json, it prints all of the \
heaviest clients and the hottest keys once. `pontoon events --follow` prints the events.";

#[derive(clap::Args)]
#[command(
    about = "Watch the cluster in the terminal: members, the heaviest clients and their keys, problems and events",
    after_help = HELP
)]
#[group(skip)]
pub struct Args {
    /// Directory of a running `pontoon cluster`: adds keys that inject faults
    #[arg(long, value_name = "DIR")]
    cluster: Option<String>,
}

pub async fn run(context: &Context, args: Args) -> Result<(), CommandError> {
    let has_terminal = std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
    if context.format == OutputFormat::Json || !has_terminal {
        let response = clients::read(&context.client).await?;
        return context.print(clients::text(&response).into_bytes(), &response);
    }
    let control = match args.cluster.as_deref() {
        None | Some("") => None,
        Some(dir) => Some(
            ControlClient::open(dir.as_ref())
                .map_err(|error| CommandError::bad_arguments(format!("--cluster: {error:#}")))?,
        ),
    };
    // The first connection must succeed. Later ones are retried until they do.
    let updates = Updates::open(&context.client).await?;
    let (terminal, mut pressed) = Terminal::start().map_err(cannot_draw)?;
    let mut top = Top {
        context,
        client: context.client.clone(),
        control,
        terminal,
        state: ClusterSnapshot::default(),
        journal: Journal::default(),
        view: View::default(),
        events: Vec::new(),
    };
    top.run(updates, &mut pressed).await
}

struct Top<'a> {
    context: &'a Context,
    /// The client of the member that is shown.
    client: Arc<Client>,
    control: Option<ControlClient>,
    terminal: Terminal,
    /// The last `members` message.
    state: ClusterSnapshot,
    journal: Journal,
    view: View,
    events: Vec<JournalEvent>,
}

impl Top<'_> {
    /// Handles updates and keys until q is pressed.
    async fn run(
        &mut self,
        mut updates: Updates,
        pressed: &mut mpsc::Receiver<Key>,
    ) -> Result<(), CommandError> {
        let mut clients = Box::pin(clients::updates(self.client.clone()));
        let mut search = Box::pin(Fuse::terminated());
        let mut received_at = Instant::now();
        loop {
            let patience = STREAM_TIMEOUT.saturating_sub(received_at.elapsed());
            tokio::select! {
                clients = clients.next() => self.view.clients = clients,
                update = tokio::time::timeout(patience, updates.next()) => match update {
                    Ok(Some(update)) => {
                        received_at = Instant::now();
                        let has_members = matches!(update, Ok(Update::Members(_)));
                        // The screen keeps its content if one update is invalid.
                        self.handle_update(update.unwrap_or(Update::Other));
                        if has_members && self.state.health.spare.is_none() && search.is_terminated() {
                            search.set(vantage::with_quorum(self.context, self.state.clone()).fuse());
                        }
                    }
                    _ => {
                        // A request that is not polled meanwhile could hold up the next connection.
                        clients.set(clients::updates(self.client.clone()));
                        search.set(Fuse::terminated());
                        self.view.clients = None;
                        self.view.notice = "connection lost: trying another member".to_string();
                        self.draw()?;
                        let Some(next) = self.next_member(pressed).await else { return Ok(()) };
                        updates = next;
                        clients.set(clients::updates(self.client.clone()));
                        received_at = Instant::now();
                    }
                },
                found = &mut search => if let Some((client, next)) = found.filter(|_| self.state.health.spare.is_none()) {
                    (self.client, updates) = (client, next);
                    clients.set(clients::updates(self.client.clone()));
                },
                key = pressed.recv() => {
                    let Some(key) = key.filter(|key| *key != Key::Quit) else { return Ok(()) };
                    self.handle_key(key).await;
                }
            }
            self.draw()?;
        }
    }

    /// Connects to the next member that responds. None if q is pressed before that.
    async fn next_member(&mut self, pressed: &mut mpsc::Receiver<Key>) -> Option<Updates> {
        let mut last_attempt = Instant::now();
        loop {
            tokio::select! {
                found = vantage::any(self.context, &self.state) => match found {
                    Ok((client, updates)) => {
                        self.client = client;
                        self.view.notice.clear();
                        return Some(updates);
                    }
                    Err(error) => {
                        self.view.mark_unreachable(last_attempt.elapsed());
                        self.view.notice = format!("trying again: {error}");
                        last_attempt = Instant::now();
                        self.draw().ok()?;
                    }
                },
                key = pressed.recv() => if matches!(key, None | Some(Key::Quit)) {
                    return None;
                },
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    fn handle_update(&mut self, update: Update) {
        match update {
            Update::Members(state) => {
                self.state = *state;
                self.journal.set_member_names(&self.state);
                self.view.update_members(&self.state);
            }
            Update::Journal(records) => {
                self.events.extend(self.journal.new_events(&records));
                // The journals of different members arrive with different delays.
                self.events.sort_by_key(|event| event.record.at);
                self.events.drain(..self.events.len().saturating_sub(MAX_EVENTS));
            }
            Update::Hello(_) | Update::Other => {}
        }
        if let Some(summary) = headline(&self.state, &self.events) {
            self.view.last_election = summary;
        }
    }

    async fn handle_key(&mut self, key: Key) {
        let selected = self.view.selected();
        match key {
            Key::Up => self.view.select(-1),
            Key::Down => self.view.select(1),
            Key::Explain => self.view.explain = !self.view.explain,
            Key::Action(letter) => {
                let (Some(control), Some(name)) = (&self.control, selected) else {
                    self.view.notice = "to inject faults: pontoon top --cluster DIR".to_string();
                    return;
                };
                self.view.notice = match perform_action(control, letter, &name).await {
                    Ok(done) => done,
                    Err(error) => format!("{error:#}"),
                };
            }
            Key::Resize | Key::Quit => {}
        }
    }

    fn draw(&mut self) -> Result<(), CommandError> {
        let has_control = self.control.is_some();
        let drawn = self
            .terminal
            .draw(|screen| self.view.draw(&self.events, has_control, screen));
        drawn.map_err(cannot_draw)
    }
}

fn cannot_draw(error: std::io::Error) -> CommandError {
    CommandError::new(Exit::Io, format!("cannot draw on the terminal: {error}"))
}

/// Some keys toggle: p pauses or resumes, s stops or starts.
async fn perform_action(control: &ControlClient, letter: char, name: &str) -> anyhow::Result<String> {
    let action = match letter {
        'k' => "kill",
        'w' => "wipe",
        'l' => "lead",
        'p' if control.process_state(name).await? == "paused" => "resume",
        'p' => "pause",
        's' if control.process_state(name).await? == "stopped" => "start",
        's' => "stop",
        'i' => return toggle_mode(control, name, "firewall", ["inbound", "open"]).await,
        'o' => return toggle_mode(control, name, "firewall", ["outbound", "open"]).await,
        'd' => return toggle_mode(control, name, "disk", ["slow", "ok"]).await,
        'h' => return toggle_mode(control, name, "disk", ["hung", "ok"]).await,
        _ => return toggle_partition(control, name).await,
    };
    control.send(&json!({"act": action, "member": name})).await
}

/// Injects a fault into a member's firewall or disk, or heals it if it is already in effect.
async fn toggle_mode(
    control: &ControlClient,
    name: &str,
    device: &str,
    [fault, healthy]: [&str; 2],
) -> anyhow::Result<String> {
    let is_injected = control.member_field(name, device).await? == fault;
    control
        .set_mode(name, device, if is_injected { healthy } else { fault })
        .await
}

/// Cuts the links between a member and all others, or restores them if any is cut.
async fn toggle_partition(control: &ControlClient, name: &str) -> anyhow::Result<String> {
    let state = control.state().await?;
    let mut links = state["links"].as_array().into_iter().flatten();
    let is_own = |link: &Value| link["from"] == name || link["to"] == name;
    if links.any(|link| is_own(link) && link["mode"] != "up") {
        control.set_links(name, "up").await?;
        return Ok(format!("the partition of {name} is healed"));
    }
    control.set_links(name, "cut").await?;
    Ok(format!("{name} is partitioned"))
}
