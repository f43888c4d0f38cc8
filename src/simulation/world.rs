//! The main loop of a run. It steps the members, the network and the clients in turn on one thread, and
//! injects faults between steps.

use std::collections::BTreeSet;
use std::time::Duration;

use pontoon_store::threads;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

use super::clients::{Clients, MAX_LEASE_LENGTH};
use super::files::check_log_after_snapshot;
use super::ledger::Ledger;
use super::member::Member;
use super::network::Network;
use super::plan::{Fault, LastingFault, Plan, Planned};
use super::small_disks::writers::Writers;
use super::trace::Trace;
use crate::journal::Event;
use crate::lifecycle::Restart;
use crate::lifecycle::{Reload, Removed};
use crate::server::members::join_token;

/// How long the cluster may take to serve again once the faults are over.
pub(super) const RECOVERY_LIMIT: Duration = Duration::from_secs(60);
/// The interval between checks of the members' applied state and journals.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// The same with small disks, whose runs are long and mostly idle.
const RARE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between checks that read all of a member's files.
const FILE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
const COMPACTION_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum delay in milliseconds before a member that exited is restarted, as by a service manager.
const MAX_RESTART_DELAY: u64 = 600;

/// A scheduled action.
#[derive(Debug, Clone)]
pub(super) enum Action {
    Begin(Planned),
    End(Fault),
    /// Restart a member that is down.
    Start(usize),
}

/// Something that a member has done.
pub(super) enum Observation {
    Event(Event),
    Exit(Exit),
}

/// The reason for which a member has exited.
pub(super) enum Exit {
    Shutdown,
    Damage,
    Failure,
}

pub struct World {
    pub(super) plan: Plan,
    pub(super) rng: StdRng,
    pub(super) now: Duration,
    pub(super) members: Vec<Member>,
    pub(super) network: Network,
    pub(super) clients: Clients,
    pub(super) writers: Writers,
    /// The runtime of the network and the clients.
    client_runtime: Runtime,
    /// Sorted by time.
    pending_actions: Vec<(Duration, Action)>,
    pub(super) ledger: Ledger,
    pub(super) trace: Trace,
    /// Per member: its clock drift, in thousandths.
    pub(super) drift: Vec<i32>,
    /// Per member: whether reaching its disk's operation limit causes a power loss rather than a kill.
    pub(super) cuts_power: Vec<bool>,
    /// Per member: whether to flip a bit of its log once it has stopped.
    pub(super) flip_when_stopped: Vec<bool>,
    /// Per member: the file with a flipped bit, which the member must detect.
    flipped: Vec<Option<String>>,
    /// Per member: whether disk errors are injected during the run. Otherwise the member must never fail.
    pub(super) may_fail: Vec<bool>,
    /// Per member: whether its data is damaged during the run. Otherwise the member must never report damage.
    pub(super) may_be_damaged: Vec<bool>,
    /// Per member: whether a fault takes its disk space during the run. Otherwise its disk must never be full.
    pub(super) was_disk_shrunk: Vec<bool>,
    /// Whether any log is damaged during the run.
    pub(super) may_damage_logs: bool,
    /// Per member: whether an operator removes it during the run.
    pub(super) is_replaced: Vec<bool>,
    /// The operators' running commands.
    pub(super) operators: Vec<JoinHandle<()>>,
    /// A lasting fault that comes and goes, its member, and when it began.
    pub(super) intermittent: Option<(LastingFault, usize, Duration)>,
    /// The term and number of each leader so far.
    pub(super) leaders: BTreeSet<(u64, usize)>,
    /// The members' events and exits, for which a written plan can wait.
    pub(super) observed: Vec<(usize, Observation)>,
}

impl World {
    /// Runs a plan to completion. An error describes a violated guarantee.
    pub fn run(plan: Plan) -> Result<(), String> {
        let mut world = World::new(plan);
        for round in world.plan.rounds.clone() {
            world.run_round(&round)?;
            world.await_lagging_members()?;
        }
        world.run_faults()?;
        world.recover()?;
        if let Some(lasting_fault) = world.plan.lasting_fault {
            world.wait_until_settled()?;
            world.check_progress_during(lasting_fault)?;
            world.recover()?;
        } else if world.plan.has_default_timing && world.plan.voters > 1 && !world.plan.disk.is_small {
            world.wait_until_settled()?;
            world.check_elections_during_stalls()?;
        }
        world.check_clients()
    }

    pub(super) fn new(plan: Plan) -> World {
        threads::simulated::enable();
        let client_runtime = Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build()
            .unwrap();
        let mut rng = StdRng::seed_from_u64(plan.seed);
        let mut members: Vec<Member> = (0..plan.members)
            .map(|number| Member::new(number, &plan))
            .collect();
        members.iter_mut().for_each(Member::start);
        let (network, clients) = {
            let _guard = client_runtime.enter();
            let network = Network::open(&plan, &mut rng);
            (network, Clients::start(&plan))
        };
        let mut trace = Trace::default();
        trace.record_plan(&plan);
        let begin = |planned: &Planned| (planned.at, Action::Begin(planned.clone()));
        let pending_actions = plan.faults.iter().map(begin).collect();
        World {
            rng,
            now: Duration::ZERO,
            drift: vec![0; plan.members],
            cuts_power: vec![false; plan.members],
            flip_when_stopped: vec![false; plan.members],
            flipped: vec![None; plan.members],
            may_fail: vec![false; plan.members],
            may_be_damaged: vec![false; plan.members],
            was_disk_shrunk: vec![false; plan.members],
            may_damage_logs: plan.damages_logs(),
            is_replaced: vec![false; plan.members],
            operators: Vec::new(),
            intermittent: None,
            leaders: BTreeSet::new(),
            observed: Vec::new(),
            members,
            network,
            clients,
            writers: Writers::new(plan.seed),
            client_runtime,
            pending_actions,
            ledger: Ledger::default(),
            trace,
            plan,
        }
    }

    pub(super) fn record(&mut self, what: &str) {
        self.trace.record(self.now, what);
    }

    /// Schedules an action after `delay`.
    pub(super) fn schedule(&mut self, delay: Duration, action: Action) {
        let at = self.now + delay;
        let place = self.pending_actions.partition_point(|(other, _)| *other <= at);
        self.pending_actions.insert(place, (at, action));
    }

    fn schedule_start(&mut self, number: usize) {
        let delay = self.rng.random_range(10..MAX_RESTART_DELAY);
        self.schedule(Duration::from_millis(delay), Action::Start(number));
    }

    /// Keeps a member that has exited from restarting by itself.
    pub(super) fn cancel_start(&mut self, number: usize) {
        self.pending_actions
            .retain(|(_, action)| !matches!(action, Action::Start(other) if *other == number));
    }

    /// The leader with the highest term.
    pub(super) fn leader(&self) -> Option<usize> {
        let term = |number: &usize| {
            let replica = self.members[*number].replica()?;
            replica.is_leader().then(|| replica.term())
        };
        let leaders = (0..self.members.len()).filter(|number| term(number).is_some());
        leaders.max_by_key(|number| term(number))
    }

    /// Spawns a client task.
    pub(super) fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.client_runtime.spawn(task)
    }

    /// Advances all clocks by one tick.
    pub(super) fn step(&mut self) -> Result<(), String> {
        let tick = self.plan.tick;
        self.now += tick;
        for number in 0..self.members.len() {
            let time = self.member_time(number);
            let ended = self.members[number].advance(time);
            self.check_disk(number)?;
            if let Some(ended) = ended {
                self.ledger.shutdowns.push(self.now);
                self.handle_exit(number, ended)?;
            }
            self.handle_disk_op_limit(number);
        }
        self.client_runtime
            .block_on(async { tokio::time::sleep(tick).await });
        while self
            .pending_actions
            .first()
            .is_some_and(|(at, _)| *at <= self.now)
        {
            let (_, action) = self.pending_actions.remove(0);
            self.execute(action);
        }
        self.vary_intermittent_fault();
        if self.interval_elapsed(if self.plan.disk.is_small {
            RARE_CHECK_INTERVAL
        } else {
            CHECK_INTERVAL
        }) {
            self.check_members()?;
            self.renew_join_tokens();
        }
        if let Some(keep) = self
            .plan
            .keep_revisions
            .filter(|_| self.interval_elapsed(COMPACTION_INTERVAL))
        {
            let member = self.rng.random_range(0..self.members.len());
            drop(self.spawn(self.clients.compact(self.ledger.revision() - keep, member)));
        }
        Ok(())
    }

    /// Gives the read replicas a token for the current cluster key, and restarts those that are waiting to join.
    fn renew_join_tokens(&mut self) {
        let newest_key = |leader: usize| {
            self.members[leader]
                .replica()?
                .identity()
                .cluster_keys()?
                .newest()
        };
        let Some(key) = self.leader().and_then(newest_key) else {
            return;
        };
        let token = join_token::create(&key, u64::MAX);
        for member in &mut self.members[self.plan.voters..] {
            if member.set_join_token(&token) && member.replica().is_none() {
                member.stop();
            }
        }
    }

    pub(super) fn run_for(&mut self, time: Duration) -> Result<(), String> {
        let end = self.now + time;
        while self.now < end {
            self.step()?;
        }
        Ok(())
    }

    /// Whether the last tick began another interval of this length.
    pub(super) fn interval_elapsed(&self, interval: Duration) -> bool {
        let count = |time: Duration| time.as_millis() / interval.as_millis();
        count(self.now) != count(self.now - self.plan.tick)
    }

    /// How far a member's clock advances in the current tick, in whole milliseconds: the resolution of
    /// timers.
    fn member_time(&self, number: usize) -> Duration {
        let drifted_ms = |time: Duration| {
            let ms = time.as_millis() as i64;
            ms + ms * i64::from(self.drift[number]) / 1000
        };
        let passed = drifted_ms(self.now) - drifted_ms(self.now - self.plan.tick);
        Duration::from_millis(passed.max(1) as u64)
    }

    fn check_members(&mut self) -> Result<(), String> {
        for (number, member) in self.members.iter().enumerate() {
            if let Some(replica) = member.replica() {
                if replica.is_leader() {
                    self.leaders.insert((replica.term(), number));
                }
                member.check_addresses()?;
                if member.lags_feature_level() {
                    return Err(format!(
                        "the cluster has a feature level that m{number} does not support"
                    ));
                }
                for record in self.trace.read_journal(self.now, number, replica.journal()) {
                    check_log_after_snapshot(replica, &record)?;
                    match &record.event {
                        // A failed sync may damage the state, but never the log.
                        Event::Damaged { what }
                            if what.contains("the log is corrupt") && !self.may_damage_logs =>
                        {
                            return Err(format!("m{number} {}", record.description));
                        }
                        // Read errors that overlap can last long enough for a replacement.
                        Event::Damaged { what } if self.may_fail[number] && is_read_error(what) => {}
                        Event::Damaged { .. } if self.may_be_damaged[number] => self.flipped[number] = None,
                        Event::Damaged { .. } | Event::Mismatch { .. } => {
                            return Err(format!("m{number} {}", record.description));
                        }
                        _ => {}
                    }
                    self.observed.push((number, Observation::Event(record.event)));
                }
                if let Some(file) = &self.flipped[number] {
                    return Err(format!("m{number} did not detect the flipped bit in {file}"));
                }
                let checked = self.ledger.check(self.now, number, replica);
                // A damaged member cannot be read until it has repaired itself.
                let is_readable = !self.may_be_damaged[number] || replica.repair().is_intact();
                if is_readable && !member.disk.is_unreadable() {
                    checked?;
                }
            }
        }
        let running = self.members.iter().filter(|member| !member.is_paused());
        self.ledger.check_leader(running.filter_map(Member::replica))
    }

    /// Handles the exit of a member, whether it failed or was shut down.
    fn handle_exit(&mut self, number: usize, ended: anyhow::Result<()>) -> Result<(), String> {
        self.ledger.forget(number);
        let name = self.members[number].name();
        let exit = match &ended {
            Ok(()) => Exit::Shutdown,
            Err(error) if is_repairable(error) => Exit::Damage,
            Err(_) => Exit::Failure,
        };
        self.observed.push((number, Observation::Exit(exit)));
        match ended {
            Ok(()) if std::mem::take(&mut self.flip_when_stopped[number]) => {
                self.flipped[number] = self.members[number].flip_bit(&mut self.rng);
                self.record(&format!(
                    "{name} stopped; flipped a bit in {:?}",
                    self.flipped[number]
                ));
            }
            Ok(()) => self.record(&format!("{name} stopped")),
            Err(error) => {
                self.record(&format!("{name} failed: {error:#}"));
                self.flipped[number] = None;
                let is_removed = error.is::<Removed>();
                if is_removed && !self.is_replaced[number] {
                    return Err(format!("{name} was removed without a request"));
                }
                if is_removed {
                    self.record(&format!("{name} rejoins with an empty disk"));
                    self.members[number].prepare_rejoin();
                } else if error.is::<Reload>() {
                    // A real member replaces its process at once.
                } else if self.may_fail[number] && is_read_error(&error) {
                    // The files are intact, so a later start must succeed.
                } else if self.may_be_damaged[number] && is_repairable(&error) {
                    self.members[number].restart = error.downcast().ok();
                } else if self.may_be_damaged[number]
                    && self.members[number].is_signaled
                    && format!("{error:#}").contains("corrupt")
                {
                    // A signal always ends the process, so the next start must repair the damage.
                } else if self.may_be_damaged[number] && self.may_fail[number] && is_full_disk(&error) {
                    // The repair is repeated at the next start.
                } else if !self.may_fail[number] || is_unexplained(&error) {
                    return Err(format!("{name} failed without an injected fault: {error:#}"));
                }
            }
        }
        self.schedule_start(number);
        Ok(())
    }

    /// Ends a member's process if its disk has reached the operation limit set by a fault.
    fn handle_disk_op_limit(&mut self, number: usize) {
        if self.members[number].is_running() && self.members[number].disk.has_ended() {
            self.crash_while_writing(number);
            self.forget(number);
            self.schedule_start(number);
        }
    }

    pub(super) fn forget(&mut self, number: usize) {
        self.ledger.forget(number);
        // The process may have repaired the log before its journal was read.
        self.flipped[number] = None;
    }

    pub(super) fn run_faults(&mut self) -> Result<(), String> {
        while self.now < self.plan.length || !self.pending_actions.is_empty() {
            self.step()?;
        }
        Ok(())
    }

    /// Heals all faults, and checks that every member serves again within the time limit.
    pub(super) fn recover(&mut self) -> Result<(), String> {
        self.heal_all_faults();
        self.record("healed all faults");
        let limit = self.now + RECOVERY_LIMIT;
        for mut command in std::mem::take(&mut self.operators) {
            if self.wait(limit, &mut command)?.is_none() {
                return Err(format!(
                    "a member was not replaced within {RECOVERY_LIMIT:?} of the last fault"
                ));
            }
        }
        for number in 0..self.members.len() {
            let key = format!("last/{number}");
            let limit = self.now + RECOVERY_LIMIT;
            loop {
                let mut put = self.spawn(self.clients.put(number, &key));
                let Some(done) = self.wait(limit, &mut put)? else {
                    return Err(format!(
                        "m{number} did not serve within {RECOVERY_LIMIT:?} of the last fault"
                    ));
                };
                if done.is_ok() {
                    break;
                }
            }
        }
        self.record("all members are serving");
        Ok(())
    }

    /// Waits until every member has its final role, has repaired its data and has stable links to the others.
    pub(super) fn wait_until_settled(&mut self) -> Result<(), String> {
        let limit = self.now + RECOVERY_LIMIT;
        let Plan { members, voters, .. } = self.plan;
        let is_settled = |member: &Member| {
            member.replica().is_some_and(|replica| {
                let membership = replica.membership_status();
                let links = replica.health().report().links;
                (membership.nodes.len(), membership.voters.len()) == (members, voters)
                    && !membership.is_joint
                    && links.len() >= voters - 1
                    && links.iter().all(|link| link.is_stable)
            })
        };
        while !(self.pending_actions.is_empty()
            && self.members.iter().all(is_settled)
            && self.members.iter().all(|member| member.check_files().is_ok()))
        {
            if self.now > limit {
                self.members.iter().try_for_each(Member::check_files)?;
                return Err(format!(
                    "the cluster did not settle within {RECOVERY_LIMIT:?} of the last fault"
                ));
            }
            self.run_for(FILE_CHECK_INTERVAL)?;
        }
        Ok(())
    }

    /// Waits for a task. Returns `None` if it has not finished by `limit`.
    pub(super) fn wait<T>(&mut self, limit: Duration, task: &mut JoinHandle<T>) -> Result<Option<T>, String> {
        while self.now < limit {
            if task.is_finished() {
                return Ok(Some(self.client_runtime.block_on(task).unwrap()));
            }
            self.step()?;
        }
        Ok(None)
    }

    pub(super) fn check_clients(mut self) -> Result<(), String> {
        self.clients.stop();
        self.writers.stop();
        let stopped = self.clients.stop_keys();
        let limit = self.now + RECOVERY_LIMIT;
        let mut stopped = self.spawn(stopped);
        let operations = self.wait(limit, &mut stopped)?;
        let Some(operations) = operations else {
            return Err("a client is still waiting for a response".to_string());
        };
        let end = self.now + MAX_LEASE_LENGTH;
        while self.now < end && self.clients.has_lease(&self.ledger) {
            self.step()?;
        }
        let leases = self.clients.check_leases(&self.ledger)?;
        let (permitted, denied) = self.clients.check_users()?;
        self.wait_until_equal()?;
        let newest = self.ledger.revision();
        let finished = self.clients.finish_watchers(RECOVERY_LIMIT, newest);
        let mut watchers = self.spawn(finished);
        let Some(watchers) = self.wait(limit + RECOVERY_LIMIT, &mut watchers)? else {
            return Err("a watcher missed events".to_string());
        };
        self.clients.check(&operations, &watchers, &self.ledger)?;
        self.writers.check(&self.ledger)?;
        self.trace
            .print_summary(&self.plan, &self.ledger, &operations, leases, permitted, denied);
        Ok(())
    }

    /// Waits until all members have the same state and no leftover files.
    fn wait_until_equal(&mut self) -> Result<(), String> {
        let limit = self.now + RECOVERY_LIMIT;
        loop {
            let states = self.members.iter().map(|member| {
                let replica = member.replica()?;
                let reader = replica.reader();
                let applied = *replica.applied().borrow();
                let records = format!("{:?} {:?}", reader.members(), reader.auth());
                Some((applied, reader.hash_kv(0).ok()?, records))
            });
            let states: Vec<_> = states.collect();
            let are_equal = states[0].is_some() && states.iter().all(|state| *state == states[0]);
            let settled = if are_equal {
                self.members.iter().try_for_each(Member::check_files)
            } else {
                Err(format!("the members differ: {states:?}"))
            };
            if settled.is_ok() || self.now > limit {
                return settled.and_then(|()| self.check_members());
            }
            // The members are equal only between writes, so that is checked at every tick.
            if are_equal {
                self.run_for(FILE_CHECK_INTERVAL)?;
            } else {
                self.step()?;
            }
        }
    }
}

/// Whether a member exited because of damage that it can repair after a restart.
fn is_repairable(error: &anyhow::Error) -> bool {
    error.is::<Restart>() || format!("{error:#}").contains("no healthy copy")
}

fn is_read_error(error: &impl std::fmt::Display) -> bool {
    let text = format!("{error:#}");
    text.contains(&rustix::io::Errno::IO.to_string()) && !text.contains("corrupt")
}

fn is_full_disk(error: &anyhow::Error) -> bool {
    format!("{error:#}").ends_with(&std::io::ErrorKind::StorageFull.to_string())
}

/// Whether a member exited for a reason that no injected disk error explains.
fn is_unexplained(error: &anyhow::Error) -> bool {
    let text = format!("{error:#}");
    let messages = [
        "corrupt",
        "older copy",
        "voters have lost",
        "is a copy of a member",
    ];
    is_repairable(error) || messages.iter().any(|message| text.contains(message))
}
