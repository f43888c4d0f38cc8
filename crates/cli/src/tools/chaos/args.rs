//! The command line of `pontoon chaos`.

use clap::parser::ValueSource;
use clap::{ArgMatches, Command, FromArgMatches, value_parser};

use super::fault::{Fault, FaultKind};
use crate::tools::cluster::DATA_DIR;

const HELP: &str = "\
Each round injects a fault into one member, waits until writes are acknowledged again, heals the fault, and \
waits until the member has caught up. If the member was the leader, a new leader must acknowledge the \
write. Meanwhile 8 writers and 4 readers use all members. At the end, every member is checked for every \
acknowledged write.

Times are in milliseconds. Three count from the fault: until a member detected the loss of the leader \
(detect), until a new leader was elected (elect), and until the first write that started after the fault \
was acknowledged. catch-up counts from healing until the member has applied the leader's log. pause is the \
longest gap between acknowledged writes. detect and elect come from the members' events, which etcd does \
not have.

A cluster that `pontoon cluster` runs is found by its directory:
  pontoon chaos kill-leader --times 20
  pontoon chaos slow-disk-leader --disk-delay 800ms
  pontoon chaos rolling-restart --cluster /tmp/pontoon-cluster -w json

Members do not accept faults from clients. For any other cluster, give commands that inject and heal the \
fault. {name} stands for the member's name:
  pontoon chaos kill-leader --endpoints 127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379 \\
    --kill-with 'docker compose kill -s KILL {name}' --restart-with 'docker compose start {name}'
If a command leaves a process running, redirect that process's output.

Exits with 0 if no write was lost and no read was stale; with 1 if one was, if the cluster did not \
recover, or if the keys could not be removed; with 2 if the run could not start; and with 5 after Ctrl-C. The first Ctrl-C heals the fault, \
checks the writes acknowledged so far and removes the keys. A second one exits without waiting for that.";

#[derive(clap::Args)]
#[command(about = "Inject faults, measure the failover, and check for lost writes", after_help = HELP)]
#[group(skip)]
pub struct Args {
    // Must come first: each derived field removes its value from the matches.
    #[command(flatten)]
    pub only_endpoints: OnlyEndpoints,
    /// The fault
    pub fault: Fault,
    /// Number of repetitions; one rolling restart covers all voters
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u16).range(1..))]
    pub times: u16,
    /// Directory of the `pontoon cluster` to inject faults into
    #[arg(long, value_name = "DIR", default_value = DATA_DIR)]
    pub cluster: String,
    #[command(flatten)]
    pub commands: FaultCommands,
    /// Delay of each sync for slow-disk-leader in `pontoon cluster`, up to 10s
    #[arg(
        long,
        value_name = "VALUE",
        default_value = "400ms",
        conflicts_with = "slow_disk_with"
    )]
    pub disk_delay: String,
    /// Timeout for a failover, and for a member's recovery
    #[arg(long, value_name = "VALUE", default_value = "60s")]
    pub limit: String,
    /// Prefix of the keys to write; a random part follows it
    #[arg(long, value_name = "VALUE", default_value = "pontoon/chaos/")]
    pub prefix: String,
    /// Keep the keys that were written
    #[arg(long)]
    pub keep: bool,
}

#[derive(clap::Args, Default, PartialEq)]
#[group(skip)]
pub struct FaultCommands {
    /// Command that kills the member {name}
    #[arg(long, value_name = "CMD", conflicts_with = "cluster")]
    kill_with: Option<String>,
    /// Command that stops it gracefully
    #[arg(long, value_name = "CMD", conflicts_with = "cluster")]
    stop_with: Option<String>,
    /// Command that starts it again
    #[arg(long, value_name = "CMD", conflicts_with = "cluster")]
    restart_with: Option<String>,
    /// Command that pauses it
    #[arg(long, value_name = "CMD", conflicts_with = "cluster")]
    pause_with: Option<String>,
    /// Command that resumes it
    #[arg(long, value_name = "CMD", conflicts_with = "cluster")]
    resume_with: Option<String>,
    /// Command that partitions it from the others
    #[arg(long, value_name = "CMD", conflicts_with = "cluster")]
    cut_with: Option<String>,
    /// Command that blocks peer connections to it
    #[arg(long, value_name = "CMD", conflicts_with = "cluster")]
    block_inbound_with: Option<String>,
    /// Command that blocks peer connections from it
    #[arg(long, value_name = "CMD", conflicts_with = "cluster")]
    block_outbound_with: Option<String>,
    /// Command that heals a full or one-way partition
    #[arg(long, value_name = "CMD", conflicts_with = "cluster")]
    heal_with: Option<String>,
    /// Command that slows down its disk
    #[arg(long, value_name = "CMD", conflicts_with = "cluster")]
    slow_disk_with: Option<String>,
    /// Command that hangs its disk
    #[arg(long, value_name = "CMD", conflicts_with = "cluster")]
    hang_disk_with: Option<String>,
    /// Command that heals a slow or hung disk
    #[arg(long, value_name = "CMD", conflicts_with = "cluster")]
    heal_disk_with: Option<String>,
}

impl FaultCommands {
    /// The commands that inject and undo a fault, in the order of [`FaultKind::options`].
    pub fn for_kind(&self, kind: FaultKind) -> [Option<&str>; 2] {
        let commands = match kind {
            FaultKind::Kill => [&self.kill_with, &self.restart_with],
            FaultKind::Stop => [&self.stop_with, &self.restart_with],
            FaultKind::Pause => [&self.pause_with, &self.resume_with],
            FaultKind::Cut => [&self.cut_with, &self.heal_with],
            FaultKind::BlockInbound => [&self.block_inbound_with, &self.heal_with],
            FaultKind::BlockOutbound => [&self.block_outbound_with, &self.heal_with],
            FaultKind::SlowDisk => [&self.slow_disk_with, &self.heal_disk_with],
            FaultKind::HangDisk => [&self.hang_disk_with, &self.heal_disk_with],
        };
        commands.map(Option::as_deref)
    }
}

/// Whether the command line has `--endpoints` but no `--cluster`. The default directory could then hold a
/// different cluster than the user means. A derived field cannot distinguish a default from a given value.
pub struct OnlyEndpoints(pub bool);

impl FromArgMatches for OnlyEndpoints {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
        Ok(OnlyEndpoints(given("endpoints") && !given("cluster")))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|new| *self = new)
    }
}

impl clap::Args for OnlyEndpoints {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}
