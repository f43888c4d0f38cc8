//! The steps of a written plan. `M` is the number of a member, and a step that waits accepts `within=TIME`.
//!
//! | step | effect |
//! |---|---|
//! | `inject FAULT…`, `heal FAULT…` | begins or ends a [`Fault`], such as `Cut 0 1` |
//! | `stop M…`, `kill M…`, `start M…` | shuts members down gracefully, kills them, or starts them |
//! | `flip M PART TEXT` | flips a bit of each occurrence of the text, in the files whose paths contain `PART` |
//! | `zero M TEXT` | zeroes the log from the text to its end |
//! | `lose_block M` | removes the oldest block of versions from the tree of a stopped member |
//! | `remove M DIR` | removes a directory |
//! | `fill_disks WRITERS PUTS BYTES` | writes transactions through every member, until the disks are full |
//! | `free_space PERCENT` | stops those writers, deletes that share of their keys, compacts, and waits until writes resume |
//! | `run TIME` | lets time pass |
//! | `await M EVENT` | waits until the member has had an [event](label) since the last `forget` |
//! | `absent M EVENT` | checks that it has had no such event |
//! | `forget` | discards the events so far |
//! | `await_leader M` | waits until the member is the leader |
//! | `await_lost M COUNT` | waits until the member has finished its repairs, and lacks this many versions |
//! | `REQUEST…` | repeats a [`Request`] until it gets a response, which must be the expected one |
//! | `begin NAME REQUEST…` | sends a request once, and does not wait for it |
//! | `finish NAME [fails]`, `cancel NAME` | waits until that request succeeds or fails, or cancels it |

use std::collections::BTreeMap;
use std::time::Duration;

use pontoon_store::storage::fs::Fs;
use pontoon_test::script::Args;
use serde_json::json;
use tokio::task::JoinHandle;

use super::requests::{Failure, Request};
use crate::journal::Event;
use crate::raft::recovery::repair::RepairSource;
use crate::simulation::plan::{Fault, Plan};
use crate::simulation::small_disks::writers::Load;
use crate::simulation::world::{Exit, Observation, World};

/// The default of `within`.
const STEP_LIMIT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Executes steps on a cluster.
pub struct Driver {
    pub world: World,
    /// The requests of `begin`, by name.
    begun: BTreeMap<String, JoinHandle<Result<(), Failure>>>,
    /// The time at which the current step fails.
    deadline: Duration,
}

impl Driver {
    /// Starts a cluster, and makes member 0 its leader.
    pub fn start(plan: Plan) -> Result<Driver, String> {
        let mut driver = Driver {
            world: World::new(plan),
            begun: BTreeMap::new(),
            deadline: STEP_LIMIT,
        };
        driver.world.recover()?;
        driver.world.wait_until_settled()?;
        while let Some(leader @ 1..) = driver.world.leader() {
            driver.world.begin(&Fault::Transfer);
            driver.run_until(|world| world.leader().is_some_and(|next| next != leader))?;
        }
        driver.world.recover()?;
        driver.world.observed.clear();
        Ok(driver)
    }

    pub fn execute(&mut self, args: &mut Args) -> Result<(), String> {
        let limit = args.option::<String>("within");
        self.deadline = self.world.now + limit.map_or(STEP_LIMIT, |text| duration(&text));
        match args.word().as_str() {
            "inject" => self.world.begin(&fault(args)),
            "heal" => self.world.end(&fault(args)),
            "stop" => members(args).try_for_each(|member| self.stop(member))?,
            "kill" => members(args).for_each(|member| self.world.kill(member)),
            "start" => members(args).for_each(|member| self.world.start(member)),
            "flip" => self.flip(args.number(), &args.word(), &args.word()),
            "zero" => self.zero(args.number(), &args.word()),
            "lose_block" => self.lose_block(args.number()),
            "remove" => self.remove(args.number(), &args.word()),
            "fill_disks" => self.world.fill_disks(load(args))?,
            "free_space" => {
                self.world.free_space(args.number())?;
                self.world.await_writes()?;
                self.world.await_lagging_members()?;
            }
            "run" => self.world.run_for(duration(&args.word()))?,
            "await" => self.run_until(has_event(args.number(), args.word()))?,
            "absent" => assert!(
                !has_event(args.number(), args.word())(&self.world),
                "the event has occurred"
            ),
            "forget" => self.world.observed.clear(),
            "await_leader" => {
                let member = args.number();
                self.run_until(|world| world.leader() == Some(member))?;
            }
            "await_lost" => self.run_until(has_lost(args.number(), args.number()))?,
            "begin" => {
                let name = args.word();
                let request = Request::parse(&args.word(), args);
                self.begun
                    .insert(name, self.world.spawn(request.send(&self.world.clients)));
            }
            "finish" => self.finish(&args.word(), args.flag("fails"))?,
            "cancel" => self.begun[&args.word()].abort(),
            command => self.repeat(&Request::parse(command, args))?,
        }
        Ok(())
    }

    fn run_until(&mut self, is_done: impl Fn(&World) -> bool) -> Result<(), String> {
        while !is_done(&self.world) {
            if self.world.now >= self.deadline {
                return Err("the step timed out".to_string());
            }
            self.world.step()?;
        }
        Ok(())
    }

    fn stop(&mut self, member: usize) -> Result<(), String> {
        self.world.members[member].stop();
        self.run_until(|world| !world.members[member].is_running())?;
        self.world.cancel_start(member);
        Ok(())
    }

    fn flip(&mut self, member: usize, part: &str, text: &str) {
        self.allow_damage(member, part);
        let count = self.world.members[member].damage_text(part, text.as_bytes());
        assert!(count > 0, "no file contains the text");
    }

    fn zero(&mut self, member: usize, text: &str) {
        self.allow_damage(member, "wal");
        self.world.members[member].zero_log_from(text.as_bytes());
    }

    fn lose_block(&mut self, member: usize) {
        self.allow_damage(member, "state");
        self.world.members[member].lose_oldest_block();
    }

    fn remove(&mut self, member: usize, dir: &str) {
        self.allow_damage(member, dir);
        let member = &self.world.members[member];
        let dir = member.path(dir);
        assert!(
            !member.disk.files_below(&dir).is_empty(),
            "the directory has no files"
        );
        member.disk.remove_dir_all(&dir).unwrap();
    }

    fn allow_damage(&mut self, member: usize, dir: &str) {
        self.world.may_be_damaged[member] = true;
        self.world.may_damage_logs |= dir == "wal";
    }

    fn repeat(&mut self, request: &Request) -> Result<(), String> {
        loop {
            let attempt = self.world.spawn(request.send(&self.world.clients));
            match self.wait(attempt)? {
                Ok(()) => return Ok(()),
                Err(Failure::Client(_)) => self.world.run_for(RETRY_INTERVAL)?,
                Err(wrong) => return Err(wrong.to_string()),
            }
        }
    }

    fn finish(&mut self, name: &str, must_fail: bool) -> Result<(), String> {
        let request = self.begun.remove(name).expect("the request has begun");
        match self.wait(request)? {
            Ok(()) if must_fail => Err("the request succeeded".to_string()),
            Err(Failure::Client(_)) if must_fail => Ok(()),
            result => result.map_err(|failure| failure.to_string()),
        }
    }

    fn wait<T>(&mut self, mut task: JoinHandle<T>) -> Result<T, String> {
        let result = self.world.wait(self.deadline, &mut task)?;
        result.ok_or_else(|| "the request timed out".to_string())
    }
}

fn members(args: &mut Args) -> impl Iterator<Item = usize> {
    args.rest().into_iter().map(|number| number.parse().unwrap())
}

fn load(args: &mut Args) -> Load {
    Load {
        writers: args.number(),
        puts: args.number(),
        value_bytes: args.number(),
        varies: false,
        overwrites: false,
        pause: Duration::ZERO,
    }
}

fn duration(text: &str) -> Duration {
    pontoon_proto::duration::parse(text).unwrap()
}

/// Parses the name of a variant, followed by its fields in JSON.
fn fault(args: &mut Args) -> Fault {
    let name = args.word();
    let text = match &args.rest()[..] {
        [] => format!("{name:?}"),
        [field] => format!("{{{name:?}: {field}}}"),
        fields => format!("{{{name:?}: [{}]}}", fields.join(",")),
    };
    serde_json::from_str(&text).unwrap()
}

fn has_lost(member: usize, count: usize) -> impl Fn(&World) -> bool {
    move |world| {
        let store = world.members[member]
            .replica()
            .map(|replica| replica.reader().store());
        store.is_some_and(|store| !store.is_repairing() && store.placeholder_count() == count)
    }
}

/// `event` is a label, or the part before its colon.
fn has_event(member: usize, event: String) -> impl Fn(&World) -> bool {
    move |world| {
        let own = world.observed.iter().filter(|(number, _)| *number == member);
        let mut labels = own.map(|(_, observation)| label(observation));
        labels.any(|label| label == event || label.starts_with(&format!("{event}:")))
    }
}

/// The name of an observation in a plan. For most events, it is the `kind` in the journal.
fn label(observation: &Observation) -> String {
    match observation {
        Observation::Exit(Exit::Shutdown) => "exit:shutdown".to_string(),
        Observation::Exit(Exit::Damage) => "exit:damage".to_string(),
        Observation::Exit(Exit::Failure) => "exit:failure".to_string(),
        Observation::Event(Event::Repaired { source, .. }) => {
            let own = [
                (RepairSource::OwnSnapshot, "snapshot"),
                (RepairSource::OwnState, "state"),
                (RepairSource::OwnLog, "log"),
            ];
            let found = own.iter().find(|(own, _)| own.to_string() == *source);
            format!("repaired:{}", found.map_or("peer", |(_, name)| name))
        }
        Observation::Event(
            Event::SnapshotReceived { why: Some(_), .. } | Event::SnapshotSent { why: Some(_), .. },
        ) => "snapshot-failed".to_string(),
        Observation::Event(event) => json!(event)["kind"].as_str().unwrap().to_string(),
    }
}
