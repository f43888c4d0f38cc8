//! The main loop of a run. It steps the members, the network and the clients in turn on one thread, and
//! injects faults between steps.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

use super::clients::{Clients, MAX_LEASE_LENGTH};
use super::files::check_log_after_snapshot;
use super::ledger::Ledger;
use super::member::Member;
use super::network::Network;
use super::plan::{Fault, Plan, Planned};
use super::story::Story;
use crate::journal::Event;
use crate::lifecycle::Removed;
use crate::server::Restart;
use crate::tasks::threads;

/// How long the cluster may take to serve again once the faults are over.
const RECOVERY_LIMIT: Duration = Duration::from_secs(60);
/// The interval between checks of the members' applied state and journals.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);
const COMPACTION_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum delay in milliseconds before a member that exited is restarted, as by a service manager.
const MAX_RESTART_DELAY: u64 = 600;

/// A scheduled action.
#[derive(Debug, Clone)]
pub(super) enum Due {
    Begin(Planned),
    End(Fault),
    /// Restart a member that is down.
    Start(usize),
}

pub struct World {
    pub(super) plan: Plan,
    pub(super) rng: StdRng,
    pub(super) now: Duration,
    pub(super) members: Vec<Member>,
    pub(super) network: Network,
    pub(super) clients: Clients,
    /// The runtime of the network and the clients.
    outside: Runtime,
    /// Sorted by time.
    agenda: Vec<(Duration, Due)>,
    ledger: Ledger,
    pub(super) story: Story,
    /// Per member: its clock drift, in thousandths.
    pub(super) drift: Vec<i32>,
    /// Per member: whether reaching its disk's operation limit causes a power loss rather than a kill.
    pub(super) cuts_power: Vec<bool>,
    /// Per member: whether to flip a bit of its log once it has stopped.
    pub(super) is_to_flip: Vec<bool>,
    /// Per member: the file with a flipped bit, which the member must detect.
    flipped: Vec<Option<String>>,
    /// Per member: whether disk errors are injected during the run. Otherwise the member must never fail.
    pub(super) may_fail: Vec<bool>,
    /// Per member: whether its data is damaged during the run. Otherwise the member must never report damage.
    pub(super) may_be_damaged: Vec<bool>,
    /// Per member: whether an operator removes it during the run.
    pub(super) is_replaced: Vec<bool>,
    /// The operators' running commands.
    pub(super) operators: Vec<JoinHandle<()>>,
    /// The member that loses packets.
    pub(super) lossy: Option<usize>,
}

impl World {
    /// Runs a plan to completion. An error describes a violated guarantee.
    pub fn run(plan: Plan) -> Result<(), String> {
        threads::simulated::switch_on();
        let mut world = World::new(plan);
        world.live_through_faults()?;
        world.recover()?;
        if let Some(sickness) = world.plan.sickness {
            world.wait_until_settled()?;
            world.check_progress_during(sickness)?;
            world.recover()?;
        }
        world.check_clients()
    }

    fn new(plan: Plan) -> World {
        let outside = Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build()
            .expect("a runtime");
        let mut rng = StdRng::seed_from_u64(plan.seed);
        let mut members: Vec<Member> = (0..plan.members)
            .map(|number| Member::new(number, &plan))
            .collect();
        members.iter_mut().for_each(Member::start);
        let (network, clients) = {
            let _inside = outside.enter();
            let network = Network::open(plan.members, plan.max_delay_ms, &mut rng);
            (network, Clients::start(&plan))
        };
        let mut story = Story::default();
        story.record_plan(&plan);
        let begin = |planned: &Planned| (planned.at, Due::Begin(planned.clone()));
        let agenda = plan.faults.iter().map(begin).collect();
        World {
            rng,
            now: Duration::ZERO,
            drift: vec![0; plan.members],
            cuts_power: vec![false; plan.members],
            is_to_flip: vec![false; plan.members],
            flipped: vec![None; plan.members],
            may_fail: vec![false; plan.members],
            may_be_damaged: vec![false; plan.members],
            is_replaced: vec![false; plan.members],
            operators: Vec::new(),
            lossy: None,
            members,
            network,
            clients,
            outside,
            agenda,
            ledger: Ledger::default(),
            story,
            plan,
        }
    }

    pub(super) fn record(&mut self, what: &str) {
        self.story.record(self.now, what);
    }

    /// Schedules an action after `delay`.
    pub(super) fn schedule(&mut self, delay: Duration, due: Due) {
        let at = self.now + delay;
        let place = self.agenda.partition_point(|(other, _)| *other <= at);
        self.agenda.insert(place, (at, due));
    }

    fn schedule_start(&mut self, number: usize) {
        let delay = self.rng.random_range(10..MAX_RESTART_DELAY);
        self.schedule(Duration::from_millis(delay), Due::Start(number));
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
        self.outside.spawn(task)
    }

    /// Advances all clocks by one tick.
    pub(super) fn step(&mut self) -> Result<(), String> {
        let tick = self.plan.tick;
        self.now += tick;
        for number in 0..self.members.len() {
            let time = self.member_time(number);
            let ended = self.members[number].advance(time);
            if let Some(ended) = ended {
                self.handle_end(number, ended)?;
            }
            self.handle_disk_end(number);
        }
        self.outside.block_on(async { tokio::time::sleep(tick).await });
        while self.agenda.first().is_some_and(|(at, _)| *at <= self.now) {
            let (_, due) = self.agenda.remove(0);
            self.carry_out(due);
        }
        if let Some(lossy) = self.lossy.filter(|_| self.is_time(self.plan.election / 5)) {
            self.lose_packets(lossy);
        }
        if self.is_time(LOOK_INTERVAL) {
            self.look()?;
        }
        if let Some(keep) = self
            .plan
            .keep_revisions
            .filter(|_| self.is_time(COMPACTION_INTERVAL))
        {
            let member = self.rng.random_range(0..self.members.len());
            drop(self.spawn(self.clients.compact(self.ledger.revision() - keep, member)));
        }
        Ok(())
    }

    /// Whether the last tick began another interval of this length.
    fn is_time(&self, interval: Duration) -> bool {
        let count = |time: Duration| time.as_millis() / interval.as_millis();
        count(self.now) != count(self.now - self.plan.tick)
    }

    /// How far a member's clock advances in the current tick, in whole milliseconds: the resolution of
    /// timers.
    fn member_time(&self, number: usize) -> Duration {
        let by_then = |time: Duration| {
            let ms = time.as_millis() as i64;
            ms + ms * i64::from(self.drift[number]) / 1000
        };
        let passed = by_then(self.now) - by_then(self.now - self.plan.tick);
        Duration::from_millis(passed.max(1) as u64)
    }

    fn look(&mut self) -> Result<(), String> {
        for (number, member) in self.members.iter().enumerate() {
            if let Some(replica) = member.replica() {
                if member.is_left_behind() {
                    return Err(format!(
                        "the cluster has a feature level that m{number} does not know"
                    ));
                }
                if let Some(file) = &self.flipped[number] {
                    return Err(format!("m{number} does not notice that a bit of {file} flipped"));
                }
                for record in self
                    .story
                    .read_journal(self.now, number, &replica.metrics().journal)
                {
                    check_log_after_snapshot(replica, &record)?;
                    if matches!(record.event, Event::Damaged { .. }) && !self.may_be_damaged[number] {
                        return Err(format!("m{number} {}", record.says));
                    }
                }
                let checked = self.ledger.check(self.now, number, replica);
                // A damaged member cannot be read until it has repaired itself.
                if !(self.may_be_damaged[number] && replica.reader().damage().is_some()) {
                    checked?;
                }
            }
        }
        let running = self.members.iter().filter(|member| !member.is_paused());
        self.ledger.check_leader(running.filter_map(Member::replica))
    }

    /// Handles the exit of a member, whether it failed or was shut down.
    fn handle_end(&mut self, number: usize, ended: anyhow::Result<()>) -> Result<(), String> {
        self.ledger.forget(number);
        let name = self.members[number].name();
        match ended {
            Ok(()) if std::mem::take(&mut self.is_to_flip[number]) => {
                self.flipped[number] = self.members[number].flip_bit(&mut self.rng);
                self.record(&format!(
                    "{name} has stopped; a bit flips in {:?}",
                    self.flipped[number]
                ));
            }
            Ok(()) => self.record(&format!("{name} has stopped")),
            Err(error) => {
                self.record(&format!("{name} has failed: {error:#}"));
                let damaged = self.flipped[number].take();
                let is_removed = error.is::<Removed>();
                if is_removed && !self.is_replaced[number] {
                    return Err(format!("{name} was removed, which nobody asked for"));
                }
                if is_removed {
                    self.record(&format!("{name} joins again with an empty disk"));
                    self.members[number].join_again();
                } else if damaged.is_some() {
                    self.record(&format!("{name} gets an empty disk"));
                    self.members[number].replace_disk();
                } else if self.may_be_damaged[number] && is_repairable(&error) {
                    self.members[number].restart = error.downcast().ok();
                } else if !self.may_fail[number] || is_self_inflicted(&error) {
                    return Err(format!("{name} fails without a cause: {error:#}"));
                }
            }
        }
        self.schedule_start(number);
        Ok(())
    }

    /// Ends a member's process if its disk has reached the operation limit set by a fault.
    fn handle_disk_end(&mut self, number: usize) {
        if self.members[number].is_running() && self.members[number].disk.has_ended() {
            self.end_while_writing(number);
            self.ledger.forget(number);
            self.schedule_start(number);
        }
    }

    pub(super) fn forget(&mut self, number: usize) {
        self.ledger.forget(number);
    }

    fn live_through_faults(&mut self) -> Result<(), String> {
        while self.now < self.plan.length || !self.agenda.is_empty() {
            self.step()?;
        }
        Ok(())
    }

    /// Heals all faults, and checks that every member serves again within the time limit.
    fn recover(&mut self) -> Result<(), String> {
        self.end_all_faults();
        self.record("all faults are over");
        let limit = self.now + RECOVERY_LIMIT;
        for mut command in std::mem::take(&mut self.operators) {
            if self.wait(limit, &mut command)?.is_none() {
                return Err(format!(
                    "a member is not replaced {RECOVERY_LIMIT:?} after the last fault"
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
                        "m{number} does not serve {RECOVERY_LIMIT:?} after the last fault"
                    ));
                };
                if done.is_ok() {
                    break;
                }
            }
        }
        self.record("all members serve");
        Ok(())
    }

    /// Waits until every member is a voter that has repaired its data and has stable links to the others.
    fn wait_until_settled(&mut self) -> Result<(), String> {
        let limit = self.now + RECOVERY_LIMIT;
        let members = self.plan.members;
        let is_settled = |member: &Member| {
            member.replica().is_some_and(|replica| {
                let membership = replica.membership_status();
                let me = replica.identity().member_id();
                let is_stable =
                    |id: &u64| *id == me || replica.health().link(*id).is_some_and(|link| link.is_stable);
                membership.voters.len() == members
                    && !membership.is_joint
                    && membership.voters.iter().all(is_stable)
            })
        };
        while !(self.agenda.is_empty()
            && self.members.iter().all(is_settled)
            && self.members.iter().all(|member| member.check_files().is_ok()))
        {
            if self.now > limit {
                return Err(format!(
                    "the cluster has not settled {RECOVERY_LIMIT:?} after the last fault"
                ));
            }
            self.step()?;
        }
        Ok(())
    }

    /// Waits for a task. Returns `None` if it has not finished by `limit`.
    pub(super) fn wait<T>(&mut self, limit: Duration, task: &mut JoinHandle<T>) -> Result<Option<T>, String> {
        while self.now < limit {
            if task.is_finished() {
                return Ok(Some(self.outside.block_on(task).expect("no panic")));
            }
            self.step()?;
        }
        Ok(None)
    }

    fn check_clients(mut self) -> Result<(), String> {
        self.clients.stop();
        let stopped = self.clients.stop_keys();
        let limit = self.now + RECOVERY_LIMIT;
        let mut stopped = self.spawn(stopped);
        let operations = self.wait(limit, &mut stopped)?;
        let Some(operations) = operations else {
            return Err("a client still waits for an answer".to_string());
        };
        let end = self.now + MAX_LEASE_LENGTH;
        while self.now < end && self.clients.has_lease(&self.ledger) {
            self.step()?;
        }
        let leases = self.clients.check_leases(&self.ledger)?;
        let uses = self.clients.check_users()?;
        self.wait_until_equal()?;
        let newest = self.ledger.revision();
        let finished = self.clients.finish_watchers(RECOVERY_LIMIT, newest);
        let mut watchers = self.spawn(finished);
        let Some(watchers) = self.wait(limit + RECOVERY_LIMIT, &mut watchers)? else {
            return Err("a watcher did not receive everything".to_string());
        };
        self.clients.check(&operations, &watchers, &self.ledger)?;
        self.story
            .end(&self.plan, &self.ledger, &operations, leases, uses);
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
            let settled = if states[0].is_some() && states.iter().all(|state| *state == states[0]) {
                self.members.iter().try_for_each(Member::check_files)
            } else {
                Err(format!("the members differ: {states:?}"))
            };
            if settled.is_ok() || self.now > limit {
                return settled.and_then(|()| self.look());
            }
            self.step()?;
        }
    }
}

/// Whether a member exited because of damage that it can repair after a restart.
fn is_repairable(error: &anyhow::Error) -> bool {
    error.is::<Restart>() || format!("{error:#}").contains("no healthy copy")
}

/// Whether a member exited for a reason that no injected disk error explains.
fn is_self_inflicted(error: &anyhow::Error) -> bool {
    let text = format!("{error:#}");
    is_repairable(error) || text.contains("corrupt") || text.contains("older copy")
}
