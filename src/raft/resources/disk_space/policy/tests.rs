use super::*;

const MIB: u64 = 1 << 20;

/// That of a volume of 128 MiB.
fn policy() -> Policy {
    let budget = DiskBudget::new(128 * MIB, None);
    Policy {
        budget,
        reserve: budget.reserve(),
    }
}

/// A state whose snapshot takes 1 MiB, and whose tombstones take 5 MiB.
fn usage(free_mib: u64) -> Usage {
    Usage {
        free: free_mib * MIB,
        log_free: free_mib * MIB,
        needs: DiskNeeds {
            unsaved: 0,
            snapshot: MIB,
            value_files: 40 * MIB,
            tombstones: 5 * MIB,
        },
        ..Usage::default()
    }
}

#[test]
fn levels_leave_room_for_a_snapshot_and_a_delete_of_all_keys() {
    use DiskSpace::{Critical, Enough, Full, Low};
    let levels = [23, 22, 14, 13, 3, 2].map(|free| policy().level(&usage(free)));
    assert_eq!(levels, [Enough, Low, Low, Critical, Critical, Full]);
    let needed = Usage {
        is_needed: true,
        ..usage(3)
    };
    assert_eq!(policy().level(&needed), Low);
}

#[test]
fn unknown_free_space_limits_nothing() {
    let unknown = Usage {
        free: u64::MAX,
        log_free: u64::MAX,
        ..usage(0)
    };
    assert_eq!(policy().level(&unknown), DiskSpace::Enough);
    assert!(policy().fits(&unknown, Use::Copy, 1 << 50));
}

#[test]
fn writes_stop_while_a_snapshot_without_hard_links_still_fits() {
    let level = |free| {
        policy().level(&Usage {
            has_hard_links: false,
            ..usage(free)
        })
    };
    assert_eq!([level(63), level(62)], [DiskSpace::Enough, DiskSpace::Low]);
}

#[test]
fn separate_log_volume_needs_only_the_reserve() {
    let level = |log_mib| {
        policy().level(&Usage {
            log_free: log_mib * MIB,
            ..usage(1000)
        })
    };
    assert_eq!([level(17), level(16)], [DiskSpace::Enough, DiskSpace::Low]);
}

#[test]
fn promised_bytes_limit_every_use_but_not_the_level() {
    let busy = Usage {
        promised: 99 * MIB,
        ..usage(100)
    };
    assert_eq!(policy().level(&busy), DiskSpace::Enough);
    assert!(!policy().accepts_entries(&busy, 0, false));
    assert!(!policy().fits(&busy, Use::Snapshot, busy.snapshot_bytes(0)));
}

#[test]
fn state_is_discarded_only_if_that_is_safe_and_makes_room() {
    let stuck = RefusedSnapshot {
        size: 40 * MIB,
        refused_for: MIN_REFUSAL_TIME,
        own_bytes: 100 * MIB,
        is_ahead_of_log: true,
        others_have_space: true,
    };
    assert!(policy().must_discard_state(&usage(5), stuck));
    assert!(!policy().must_discard_state(&usage(0), stuck));
    let changes: [fn(&mut RefusedSnapshot); 5] = [
        |it| it.size = 95 * MIB,
        |it| it.refused_for /= 2,
        |it| it.own_bytes = 40 * MIB,
        |it| it.is_ahead_of_log = false,
        |it| it.others_have_space = false,
    ];
    for change in changes {
        let mut snapshot = stuck;
        change(&mut snapshot);
        assert!(!policy().must_discard_state(&usage(5), snapshot), "{snapshot:?}");
    }
}

#[test]
fn quorum_has_the_room_of_its_fullest_member() {
    let voters = [BTreeSet::from([1, 2, 3])];
    let room_of = |rooms: &[(u64, u64)]| {
        let peer = |(left, unreported)| PeerRoom {
            room: Room { left, slack: 0 },
            unreported,
        };
        let rooms = (1..).zip(rooms.iter().copied().map(peer)).collect();
        quorum_room(&voters, &rooms).map(|peer| peer.room.left)
    };
    assert_eq!(room_of(&[(90, 0), (0, 0), (50, 0)]), Some(50));
    assert_eq!(room_of(&[(90, 0), (0, 0), (0, 0)]), Some(0));
    assert_eq!(room_of(&[(90, 0), (0, 0)]), Some(0));
    assert_eq!(room_of(&[(90, 0)]), None);
    assert_eq!(room_of(&[(90, 0), (80, 20), (50, 0)]), Some(50));
    assert_eq!(room_of(&[(90, 0), (0, 0), (50, 99)]), Some(50));
}

#[test]
fn slow_readers_yield_only_to_a_shortage_that_they_cause() {
    let of_quota = Shortage {
        of_disk: false,
        of_anything: true,
    };
    let of_disk = Shortage {
        of_disk: true,
        ..of_quota
    };
    let limits = |reader| {
        [Shortage::default(), of_quota, of_disk].map(|shortage| {
            let mut seconds = 0..;
            seconds
                .find(|held| must_release(reader, Duration::from_secs(*held), shortage))
                .unwrap()
        })
    };
    assert_eq!(limits(SlowReader::Response), [3600, 1, 1]);
    assert_eq!(limits(SlowReader::Backup(Retained::Versions)), [43_200, 1, 1]);
    assert_eq!(limits(SlowReader::Backup(Retained::Files)), [43_200, 43_200, 10]);
}
