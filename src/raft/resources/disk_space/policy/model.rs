//! Checks the policy in every state that a small member can reach, with any order of its steps.
//!
//! A segment, a value and its entry take one unit each, and a value file holds two. Deleted values count as
//! compacted at once.

use std::collections::HashSet;

use super::*;

const FILE_UNITS: u8 = 2;
const POLICY: Policy = Policy {
    budget: DiskBudget {
        segment_bytes: 1,
        value_file_bytes: FILE_UNITS as u64,
    },
    reserve: 6,
};

#[derive(Debug, Clone, Copy, PartialEq)]
enum Role {
    /// Admits the clients' writes itself.
    Leader,
    /// Receives entries, whatever its space.
    Follower { is_needed: bool },
}

#[derive(Debug, Clone, Copy)]
struct World {
    role: Role,
    volume: u64,
    /// The size of a snapshot's file, and the size that the floors assume.
    snapshot: u64,
    assumed_snapshot: u64,
    /// The size of the tombstone of one value.
    tombstone: u8,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct File {
    live: u8,
    /// Compacted versions whose blocks have not been rewritten yet.
    compacted: u8,
    dead: u8,
    is_linked: bool,
}

impl File {
    fn size(self) -> u8 {
        self.live + self.compacted + self.dead
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Member {
    /// The last one is the newest, and the others are sorted.
    files: Vec<File>,
    /// Files that only the snapshot links.
    stale: u8,
    unsaved_values: u8,
    unsaved_tombstones: u8,
    /// The versions that the snapshot has inline.
    inline: u8,
    /// The log after the snapshot.
    log: u8,
}

impl Member {
    fn sum(&self, of: impl Fn(File) -> u8) -> u64 {
        self.files.iter().map(|file| u64::from(of(*file))).sum()
    }

    fn unsaved(&self) -> u8 {
        self.unsaved_values + self.unsaved_tombstones
    }

    fn append(&mut self, live: u8, compacted: u8) {
        for is_live in (0..live + compacted).map(|unit| unit < live) {
            let newest = self.files.last_mut().unwrap();
            newest.live += u8::from(is_live);
            newest.compacted += u8::from(!is_live);
            if newest.size() == FILE_UNITS {
                self.files.push(File::default());
            }
        }
    }

    fn changed(&self, change: impl FnOnce(&mut Member)) -> Member {
        let mut next = self.clone();
        change(&mut next);
        let closed = next.files.len() - 1;
        next.files[..closed].sort_unstable();
        next
    }
}

impl World {
    fn used(&self, member: &Member) -> u64 {
        member.sum(File::size) + self.snapshot + u64::from(member.stale + member.inline + member.log)
    }

    fn usage(&self, member: &Member) -> Usage {
        let values = member.sum(|file| file.live) + u64::from(member.unsaved_values);
        let free = self.volume - self.used(member);
        Usage {
            free,
            log_free: free,
            needs: DiskNeeds {
                unsaved: member.unsaved().into(),
                snapshot: self.assumed_snapshot,
                tombstones: values * u64::from(self.tombstone),
                ..DiskNeeds::default()
            },
            replay: (member.inline + member.log).into(),
            is_needed: self.role != Role::Follower { is_needed: false },
            ..Usage::default()
        }
    }

    /// A put, and the delete of any value.
    fn client_steps(&self, member: &Member) -> Vec<Member> {
        let usage = self.usage(member);
        let mut next = Vec::new();
        let is_admitted = self.role != Role::Leader || POLICY.write_room(&usage).left > 0;
        if is_admitted && POLICY.accepts_entries(&usage, 2, true) {
            next.push(member.changed(|member| {
                member.log += 1;
                member.unsaved_values += 1;
            }));
        }
        if POLICY.accepts_entries(&usage, self.tombstone.into(), false) {
            let with_values = (0..member.files.len()).filter(|at| member.files[*at].live > 0);
            next.extend(with_values.map(|at| {
                member.changed(|member| {
                    member.files[at].live -= 1;
                    member.files[at].compacted += 1;
                    member.unsaved_tombstones += self.tombstone;
                })
            }));
        }
        next
    }

    /// Each of these ends the condition that calls for it, so they cannot continue forever.
    fn own_steps(&self, member: &Member) -> Vec<Member> {
        let usage = self.usage(member);
        let is_low = POLICY.level(&usage) != DiskSpace::Enough;
        let routine = routine_gc(is_low).into_iter();
        let mut next = Vec::from_iter(routine.flat_map(|step| collect(member, &usage, step)));
        if next.is_empty() && is_low {
            let is_rewriting = member.sum(|file| file.compacted) > 0;
            let costly = costly_gc(is_rewriting, member.stale.into()).iter();
            let mut outcomes = costly.map(|step| collect(member, &usage, *step));
            next = outcomes.find(|next| !next.is_empty()).unwrap_or_default();
        }
        if member.unsaved() > 0 {
            next.push(member.changed(|member| {
                let values = std::mem::take(&mut member.unsaved_values);
                let tombstones = std::mem::take(&mut member.unsaved_tombstones);
                member.append(values, tombstones);
            }));
        }
        let is_urgent = POLICY.is_snapshot_urgent(&usage, is_low, || CurrentSnapshot {
            is_outdated: member.log > 0,
            stale_bytes: member.stale.into(),
            file_bytes: self.assumed_snapshot + u64::from(member.inline),
        });
        if is_urgent && POLICY.fits(&usage, Use::Snapshot, self.snapshot + usage.needs.unsaved) {
            next.push(member.changed(|member| {
                (member.stale, member.log, member.inline) = (0, 0, member.unsaved());
                member
                    .files
                    .iter_mut()
                    .for_each(|file| file.is_linked = file.size() > 0);
            }));
        }
        next
    }

    fn check(&self, member: &Member, is_settled: bool) -> Result<(), &'static str> {
        if self.used(member) + u64::from(member.unsaved()) > self.volume {
            return Err("the disk overflows");
        }
        // A rebuild removes the unlinked files, and writes the inline versions and those of the log again.
        let unlinked = member.sum(|file| if file.is_linked { 0 } else { file.size() });
        if self.used(member) - unlinked + u64::from(member.inline + member.log) > self.volume {
            return Err("the state cannot be rebuilt");
        }
        if !is_settled || self.role != Role::Leader {
            return Ok(());
        }
        let usage = self.usage(member);
        if !POLICY.accepts_entries(&usage, usage.needs.tombstones, false) {
            return Err("the keys cannot be deleted");
        }
        // The log and the snapshot may keep a remainder that is not worth another snapshot.
        let kept = member.sum(|file| file.live) + self.snapshot + u64::from(member.inline) + 1;
        let live_data_fits = kept + POLICY.floor(&usage, Use::Write) < self.volume;
        let accepts_writes =
            POLICY.level(&usage) == DiskSpace::Enough && POLICY.accepts_entries(&usage, 2, true);
        if live_data_fits && !accepts_writes {
            return Err("writes do not resume");
        }
        Ok(())
    }

    /// Returns the number of states in which the disk is low.
    fn explore(&self) -> Result<usize, String> {
        let empty = Member {
            files: vec![File::default()],
            ..Member::default()
        };
        let mut seen = HashSet::from([empty.clone()]);
        let mut unvisited = vec![empty];
        let mut low = 0;
        while let Some(member) = unvisited.pop() {
            let fail = |what| format!("{what}: {self:?}, {member:?}");
            self.check(&member, false).map_err(fail)?;
            let own = self.own_steps(&member);
            self.check(&member, own.is_empty()).map_err(fail)?;
            low += usize::from(POLICY.level(&self.usage(&member)) != DiskSpace::Enough);
            let next = own.into_iter().chain(self.client_steps(&member));
            unvisited.extend(next.filter(|next| seen.insert(next.clone())));
        }
        Ok(low)
    }
}

/// The possible results of one step of garbage collection.
fn collect(member: &Member, usage: &Usage, step: GcStep) -> Vec<Member> {
    let room = |purpose| POLICY.room(usage, purpose).unwrap_or(0);
    match step {
        GcStep::Versions(purpose) => rewrite_block(member, room(purpose)),
        GcStep::Files(effort) => move_file(member, effort, room(Use::Copy)),
    }
}

/// A compacted version may share its block with a live one, and that block may be the next.
fn rewrite_block(member: &Member, room: u64) -> Vec<Member> {
    if room == 0
        && member
            .files
            .iter()
            .any(|file| file.compacted > 0 && file.live > 0)
    {
        return Vec::new();
    }
    let files = member.files.iter().enumerate();
    let blocks = files.filter(|(_, file)| file.compacted > 0);
    let blocks = blocks.flat_map(|(at, file)| (0..=file.live).map(move |live| (at, live)));
    Vec::from_iter(blocks.map(|(at, live)| {
        member.changed(|member| {
            let file = &mut member.files[at];
            file.compacted -= 1;
            file.live -= live;
            file.dead += 1 + live;
            member.append(live, 0);
        })
    }))
}

fn move_file(member: &Member, effort: GcEffort, room: u64) -> Vec<Member> {
    let newest = member.files.len() - 1;
    let min_dead = if effort == GcEffort::Normal { FILE_UNITS } else { 1 };
    let files = member.files.iter().enumerate().filter(|(at, file)| {
        (*at < newest || effort >= GcEffort::Thorough)
            && file.dead >= min_dead
            && u64::from(file.live + file.compacted) <= room
    });
    Vec::from_iter(files.map(|(at, file)| {
        member.changed(|member| {
            member.files.remove(at);
            if at == newest {
                member.files.push(File::default());
            }
            member.stale += if file.is_linked { file.size() } else { 0 };
            member.append(file.live, file.compacted);
        })
    }))
}

/// Volumes with room for up to six values.
fn worlds(role: Role, snapshot: u64) -> impl Iterator<Item = World> {
    let floor = match role {
        Role::Leader => POLICY.reserve,
        Role::Follower { .. } => 3,
    };
    let sizes = (2..=6).flat_map(|room| [(room, 0), (room, 1)]);
    sizes.map(move |(room, tombstone)| World {
        role,
        volume: floor + 2 * snapshot + room,
        snapshot,
        assumed_snapshot: snapshot,
        tombstone,
    })
}

#[test]
fn member_never_fills_its_disk_and_always_resumes_writes() {
    let followers = [false, true].map(|is_needed| Role::Follower { is_needed });
    for role in followers.into_iter().chain([Role::Leader]) {
        for world in [0, 4].into_iter().flat_map(|snapshot| worlds(role, snapshot)) {
            let low = world.explore().unwrap();
            assert!(low > 0, "the disk is never low: {world:?}");
        }
    }
}

#[test]
fn model_finds_a_collection_that_takes_the_room_of_the_snapshot() {
    let careless = |world: World| World {
        assumed_snapshot: 0,
        ..world
    };
    let mut results = worlds(Role::Leader, 4).map(|world| careless(world).explore());
    assert!(results.any(|result| result.is_err_and(|what| what.starts_with("writes do not resume"))));
}
