//! Injects and heals the faults of a plan.

use std::time::Duration;

use pontoon_proto::pb::etcdserverpb::{DefragmentRequest, MoveLeaderRequest};
use rand::RngExt;
use rand::seq::IteratorRandom;

use super::member::Member;
use super::operator;
use super::plan::{Fault, Planned};
use super::world::{Action, World};

/// How long each step of loading a snapshot takes on a member that has fallen behind.
const SNAPSHOT_STEP_MS: u64 = 300;

impl World {
    pub(super) fn execute(&mut self, action: Action) {
        match action {
            Action::Begin(planned) => {
                let leader = self.leader().filter(|_| planned.targets_leader);
                let fault = match leader {
                    Some(leader) => planned.fault.retarget(leader, self.members.len()),
                    None => planned.fault,
                };
                self.record(&format!("injected {fault:?}"));
                self.begin(&fault);
                self.schedule(planned.duration, Action::End(fault));
            }
            Action::End(fault) => {
                self.record(&format!("healed {fault:?}"));
                self.end(&fault);
            }
            Action::Start(number) => self.start(number),
        }
    }

    pub(super) fn start(&mut self, number: usize) {
        if !self.members[number].is_running() {
            self.members[number].start();
        }
    }

    pub(super) fn begin(&mut self, fault: &Fault) {
        if let Fault::FailedSync(member, _)
        | Fault::ReadErrors(member, _)
        | Fault::FullDisk(member, _)
        | Fault::KillWhileWriting(member, _)
        | Fault::PowerCutWhileWriting(member, _) = fault
        {
            self.may_fail[*member] = true;
        }
        // A kill may follow a failed sync before the member has detected the failure. After the restart, its
        // files then lack data that it tries to read.
        if let Fault::DamagedData(member) | Fault::FlippedBit(member) | Fault::FailedSync(member, _) = fault {
            self.may_be_damaged[*member] = true;
        }
        match fault {
            Fault::Kill(member) => self.kill(*member),
            Fault::KillWhileWriting(member, ops) | Fault::PowerCutWhileWriting(member, ops) => {
                self.cuts_power[*member] = matches!(fault, Fault::PowerCutWhileWriting(..));
                self.members[*member].disk.end_after(*ops);
            }
            Fault::PowerCut(all) => {
                for member in all {
                    self.members[*member].cut_power(&mut self.rng);
                    self.forget(*member);
                }
            }
            Fault::Restart(member) => self.members[*member].stop(),
            Fault::Pause(member) => self.members[*member].pause(),
            Fault::CutOneWay(from, to) => self.network.set_link(*from, *to, false),
            Fault::Cut(member, other) => {
                self.network.set_link(*member, *other, false);
                self.network.set_link(*other, *member, false);
            }
            Fault::Isolate(member, from_clients) => {
                self.isolate(*member);
                if *from_clients {
                    self.network.set_clients(*member, false);
                }
            }
            Fault::FallBehind(member, _) => self.isolate(*member),
            Fault::FailedSync(member, good) => self.members[*member].disk.fail_sync_after(*good),
            Fault::ReadErrors(member, restarts) => {
                let member = &mut self.members[*member];
                member.disk.set_unreadable(true);
                if *restarts {
                    member.stop();
                } else if let Some(replica) = member.replica() {
                    // The caches would hide the errors from most reads.
                    let _ = replica.reader().store().scrub(Default::default(), u64::MAX);
                }
            }
            Fault::SlowDisk(member, ms) => self.members[*member].disk_delay = Duration::from_millis(*ms),
            Fault::FullDisk(member, room) => {
                self.was_disk_shrunk[*member] = true;
                let disk = &self.members[*member].disk;
                disk.set_capacity(Some(disk.used() + room));
            }
            Fault::FlippedBit(member) => {
                self.flip_when_stopped[*member] = true;
                self.members[*member].stop();
            }
            Fault::DamagedLogs => {
                for member in 0..self.members.len() {
                    let place = self.members[member].damage_covered_log(&mut self.rng);
                    self.may_be_damaged[member] |= place.is_some();
                    self.record(&format!("flipped a bit in {place:?}"));
                }
            }
            Fault::DamagedVersions => {
                let pairs = self.ledger.events().filter_map(|(_, event)| event.kv.clone());
                let pairs = pairs.sample(&mut self.rng, self.members.len());
                for (member, pair) in pairs.iter().enumerate() {
                    if self.members[member].damage_version(pair, &mut self.rng) > 0 {
                        self.may_be_damaged[member] = true;
                        self.record(&format!("damaged revision {} on m{member}", pair.mod_revision));
                    }
                }
            }
            Fault::DamagedData(member) => {
                let place = self.members[*member].damage_data(&mut self.rng);
                self.record(&format!("flipped a bit in {place:?}"));
            }
            Fault::DamagedGarbage(member) => self.members[*member].damage_garbage(&mut self.rng),
            Fault::LostDisk(member) => {
                self.kill(*member);
                self.members[*member].replace_disk();
            }
            Fault::Replace(member, as_learner) => self.replace(*member, *as_learner),
            Fault::SmallMtu(member) => (self.network.faults).send_modify(|it| it.small_mtu = Some(*member)),
            Fault::Transfer => self.transfer(),
            Fault::Defragment(member) => {
                let client = self.clients.client(*member);
                drop(self.spawn(async move { client.defragment(DefragmentRequest {}).await.is_ok() }));
            }
            Fault::Drift(member, thousandths) => self.drift[*member] = *thousandths,
        }
    }

    pub(super) fn end(&mut self, fault: &Fault) {
        match fault {
            Fault::Kill(member) | Fault::LostDisk(member) => self.start(*member),
            Fault::PowerCut(all) => all.iter().for_each(|member| self.start(*member)),
            Fault::Pause(member) => self.members[*member].resume(),
            Fault::CutOneWay(from, to) => self.network.set_link(*from, *to, true),
            Fault::Cut(..) | Fault::Isolate(..) | Fault::SmallMtu(_) => self.network.restore(),
            Fault::FallBehind(member, kills_leader) => {
                self.network.restore();
                self.schedule_follow_up(Duration::ZERO, Fault::SlowDisk(*member, SNAPSHOT_STEP_MS), false);
                if *kills_leader {
                    let delay = self.rng.random_range(0..4 * SNAPSHOT_STEP_MS);
                    self.schedule_follow_up(Duration::from_millis(delay), Fault::Kill(0), true);
                }
            }
            Fault::SlowDisk(member, _) => self.members[*member].disk_delay = self.plan.disk_delay,
            Fault::FullDisk(member, _) => self.members[*member].restore_disk_size(),
            Fault::ReadErrors(member, _) => self.members[*member].disk.set_unreadable(false),
            Fault::Drift(member, _) => self.drift[*member] = 0,
            // These faults end by themselves.
            Fault::KillWhileWriting(..)
            | Fault::PowerCutWhileWriting(..)
            | Fault::Restart(_)
            | Fault::FailedSync(..)
            | Fault::FlippedBit(_)
            | Fault::DamagedLogs
            | Fault::DamagedVersions
            | Fault::DamagedData(_)
            | Fault::DamagedGarbage(_)
            | Fault::Replace(..)
            | Fault::Defragment(_)
            | Fault::Transfer => {}
        }
    }

    /// Schedules a fault that is part of an earlier fault.
    fn schedule_follow_up(&mut self, delay: Duration, fault: Fault, targets_leader: bool) {
        let planned = Planned {
            number: usize::MAX,
            at: self.now + delay,
            duration: Duration::from_millis(6 * SNAPSHOT_STEP_MS),
            fault,
            targets_leader,
        };
        self.schedule(delay, Action::Begin(planned));
    }

    fn isolate(&self, member: usize) {
        for other in (0..self.members.len()).filter(|other| *other != member) {
            self.network.set_link(member, other, false);
            self.network.set_link(other, member, false);
        }
    }

    pub(super) fn kill(&mut self, number: usize) {
        self.members[number].kill();
        self.forget(number);
    }

    /// Kills the member or cuts its power, once its disk has reached the operation limit set by a fault.
    pub(super) fn crash_while_writing(&mut self, number: usize) {
        if self.cuts_power[number] {
            self.record(&format!("m{number} lost power"));
            self.members[number].cut_power(&mut self.rng);
        } else {
            self.record(&format!("m{number} was killed"));
            self.members[number].kill();
        }
    }

    fn replace(&mut self, number: usize, as_learner: bool) {
        let name = self.members[number].name();
        let known = self.members.iter().filter_map(Member::replica);
        let members = known.map(|replica| replica.reader().members());
        // Use the newest member list, as some members may lag.
        let newest = members.max_by_key(Vec::len).unwrap_or_default();
        let Some(record) = newest.into_iter().find(|record| record.name == name) else {
            return;
        };
        let client = self.clients.client_of_others(number);
        self.is_replaced[number] = true;
        let command = if number < self.plan.voters {
            self.spawn(operator::replace(
                client,
                record.id,
                record.peer_urls[0].clone(),
                as_learner,
            ))
        } else {
            // A read replica adds itself again.
            self.spawn(operator::remove(client, record.id))
        };
        self.operators.push(command);
    }

    /// Transfers leadership to the next member.
    fn transfer(&mut self) {
        let Some(leader) = self.leader() else { return };
        let next = self.members[(leader + 1) % self.members.len()].replica();
        let Some(target_id) = next.map(|replica| replica.identity().member_id()) else {
            return;
        };
        let client = self.clients.client(leader);
        drop(self.spawn(async move {
            // The member may no longer be the leader.
            client.move_leader(MoveLeaderRequest { target_id }).await.is_ok()
        }));
    }

    pub(super) fn heal_all_faults(&mut self) {
        self.intermittent = None;
        self.network.restore();
        for number in 0..self.members.len() {
            self.drift[number] = 0;
            self.members[number].resume();
            self.members[number].disk_delay = self.plan.disk_delay;
            self.members[number].disk.heal();
            self.members[number].restore_disk_size();
            self.start(number);
        }
    }
}
