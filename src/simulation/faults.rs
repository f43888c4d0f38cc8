//! Injects and heals the faults of a plan.

use std::time::Duration;

use pontoon_proto::pb::etcdserverpb::{DefragmentRequest, MoveLeaderRequest};
use rand::Rng;

use super::member::Member;
use super::operator;
use super::plan::{Fault, Planned};
use super::world::{Due, World};

/// How long each step of loading a snapshot takes on a member that has fallen behind.
const SNAPSHOT_STEP_MS: u64 = 300;

impl World {
    pub(super) fn carry_out(&mut self, due: Due) {
        match due {
            Due::Begin(planned) => {
                let leader = self.leader().filter(|_| planned.hits_leader);
                let fault = match leader {
                    Some(leader) => planned.fault.aimed_at(leader, self.members.len()),
                    None => planned.fault,
                };
                self.record(&format!("begins: {fault:?}"));
                self.begin(&fault);
                self.schedule(planned.lasts, Due::End(fault));
            }
            Due::End(fault) => {
                self.record(&format!("ends: {fault:?}"));
                self.end(&fault);
            }
            Due::Start(number) => self.start(number),
        }
    }

    fn start(&mut self, number: usize) {
        if !self.members[number].is_running() {
            self.members[number].start();
        }
    }

    fn begin(&mut self, fault: &Fault) {
        if let Fault::FailedSync(one, _)
        | Fault::FullDisk(one, _)
        | Fault::KillWhileWriting(one, _)
        | Fault::PowerCutWhileWriting(one, _) = fault
        {
            self.may_fail[*one] = true;
        }
        // A kill may follow a failed sync before the member has detected the failure. After the restart, its
        // files then lack data that it tries to read.
        if let Fault::DamagedData(one) | Fault::FailedSync(one, _) = fault {
            self.may_be_damaged[*one] = true;
        }
        match fault {
            Fault::Kill(one) => self.kill(*one),
            Fault::KillWhileWriting(one, ops) | Fault::PowerCutWhileWriting(one, ops) => {
                self.cuts_power[*one] = matches!(fault, Fault::PowerCutWhileWriting(..));
                self.members[*one].disk.end_after(*ops);
            }
            Fault::PowerCut(all) => {
                for one in all {
                    self.members[*one].cut_power(&mut self.rng);
                    self.forget(*one);
                }
            }
            Fault::Restart(one) => self.members[*one].stop(),
            Fault::Pause(one) => self.members[*one].pause(),
            Fault::CutOneWay(from, to) => self.network.set_link(*from, *to, false),
            Fault::Cut(one, other) => {
                self.network.set_link(*one, *other, false);
                self.network.set_link(*other, *one, false);
            }
            Fault::Isolate(one, from_clients) => {
                self.isolate(*one);
                if *from_clients {
                    self.network.set_clients(*one, false);
                }
            }
            Fault::FallBehind(one, _) => self.isolate(*one),
            Fault::FailedSync(one, good) => self.members[*one].disk.fail_sync_after(*good),
            Fault::SlowDisk(one, ms) => self.members[*one].disk_delay = Duration::from_millis(*ms),
            Fault::FullDisk(one, room) => {
                let disk = &self.members[*one].disk;
                disk.set_capacity(Some(disk.used() + room));
            }
            Fault::FlippedBit(one) => {
                self.is_to_flip[*one] = true;
                self.members[*one].stop();
            }
            Fault::DamagedData(one) => {
                let place = self.members[*one].damage_data(&mut self.rng);
                self.record(&format!("a bit flips in {place:?}"));
            }
            Fault::DamagedGarbage(one) => self.members[*one].damage_garbage(&mut self.rng),
            Fault::LostDisk(one) => {
                self.kill(*one);
                self.members[*one].replace_disk();
            }
            Fault::Replace(one, as_learner) => self.replace(*one, *as_learner),
            Fault::Transfer => self.transfer(),
            Fault::Defragment(one) => {
                let client = self.clients.client(*one);
                drop(self.spawn(async move { client.defragment(DefragmentRequest {}).await.is_ok() }));
            }
            Fault::Drift(one, thousandths) => self.drift[*one] = *thousandths,
        }
    }

    fn end(&mut self, fault: &Fault) {
        match fault {
            Fault::Kill(one) | Fault::LostDisk(one) => self.start(*one),
            Fault::PowerCut(all) => all.iter().for_each(|one| self.start(*one)),
            Fault::Pause(one) => self.members[*one].resume(),
            Fault::CutOneWay(from, to) => self.network.set_link(*from, *to, true),
            Fault::Cut(..) | Fault::Isolate(..) => self.network.restore(),
            Fault::FallBehind(one, kills_leader) => {
                self.network.restore();
                self.follow_up(Duration::ZERO, Fault::SlowDisk(*one, SNAPSHOT_STEP_MS), false);
                if *kills_leader {
                    let delay = self.rng.random_range(0..4 * SNAPSHOT_STEP_MS);
                    self.follow_up(Duration::from_millis(delay), Fault::Kill(0), true);
                }
            }
            Fault::SlowDisk(one, _) => self.members[*one].disk_delay = self.plan.disk_delay,
            Fault::FullDisk(one, _) => self.members[*one].disk.set_capacity(None),
            Fault::Drift(one, _) => self.drift[*one] = 0,
            // These faults end by themselves.
            Fault::KillWhileWriting(..)
            | Fault::PowerCutWhileWriting(..)
            | Fault::Restart(_)
            | Fault::FailedSync(..)
            | Fault::FlippedBit(_)
            | Fault::DamagedData(_)
            | Fault::DamagedGarbage(_)
            | Fault::Replace(..)
            | Fault::Defragment(_)
            | Fault::Transfer => {}
        }
    }

    /// Schedules a fault that is part of an earlier fault.
    fn follow_up(&mut self, delay: Duration, fault: Fault, hits_leader: bool) {
        let planned = Planned {
            number: usize::MAX,
            at: self.now + delay,
            lasts: Duration::from_millis(6 * SNAPSHOT_STEP_MS),
            fault,
            hits_leader,
        };
        self.schedule(delay, Due::Begin(planned));
    }

    fn isolate(&self, one: usize) {
        for other in (0..self.members.len()).filter(|other| *other != one) {
            self.network.set_link(one, other, false);
            self.network.set_link(other, one, false);
        }
    }

    pub(super) fn kill(&mut self, number: usize) {
        self.members[number].kill();
        self.forget(number);
    }

    /// Kills the member or cuts its power, once its disk has reached the operation limit set by a fault.
    pub(super) fn end_while_writing(&mut self, number: usize) {
        if self.cuts_power[number] {
            self.record(&format!("m{number} loses power"));
            self.members[number].cut_power(&mut self.rng);
        } else {
            self.record(&format!("m{number} is killed"));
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
        let command = operator::replace(client, record.id, record.peer_urls[0].clone(), as_learner);
        let command = self.spawn(command);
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

    pub(super) fn end_all_faults(&mut self) {
        self.lossy = None;
        self.network.restore();
        for number in 0..self.members.len() {
            self.drift[number] = 0;
            self.members[number].resume();
            self.members[number].disk_delay = self.plan.disk_delay;
            self.members[number].disk.heal();
            self.start(number);
        }
    }
}
