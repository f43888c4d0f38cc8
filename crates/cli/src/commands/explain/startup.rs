//! Messages of a member that takes over etcd's data, starts from a backup, or cannot use its own data.

use pontoon_proto::message::Topic;

use super::others::Other;

pub(super) const STARTUP: &[Other] = &[
    Other {
        topic: Topic::TakeoverFailed,
        grpc: "none",
        meaning: "The data directory has etcd's data, which Pontoon could not convert. etcd's files are \
                  unchanged.",
        cause: "The rest of the message names the cause.",
        next: "Fix the cause and start again, or start etcd again; see docs/operating/from-etcd.md.",
    },
    Other {
        topic: Topic::EtcdRunning,
        grpc: "none",
        meaning: "Another process has locked etcd's database, so it can't be taken over.",
        cause: "systemd or the kubelet restarted etcd.",
        next: "Stop etcd on all members, then start Pontoon.",
    },
    Other {
        topic: Topic::EtcdDatabaseIncomplete,
        grpc: "none",
        meaning: "etcd's database may lack acknowledged writes, so Pontoon does not serve it.",
        cause: "etcd crashed or was stopped during writes, or it is etcd 3.4 and the last write was not a \
                put.",
        next: "Start etcd again on all members, put any key, shut etcd down gracefully, and start Pontoon.",
    },
    Other {
        topic: Topic::EtcdWalMissing,
        grpc: "none",
        meaning: "Without the WAL, Pontoon can't determine etcd's members or check that the database is \
                  complete.",
        cause: "etcd ran with --wal-dir and Pontoon does not, or only the database was copied.",
        next: "Set --wal-dir as it was for etcd, or run pontoon snapshot restore --skip-hash-check with the \
               database.",
    },
    Other {
        topic: Topic::TakeoverWaiting,
        grpc: "none",
        meaning: "The new cluster starts once all of etcd's voters run Pontoon at the peer URLs that etcd \
                  stored.",
        cause: "A voter is down, still runs etcd, or failed its own takeover.",
        next: "Start Pontoon on that voter, with an empty data directory if its data is lost; or start etcd \
               again and remove the member.",
    },
    Other {
        topic: Topic::TakeoverLeftOut,
        grpc: "none",
        meaning: "This member's etcd data is not part of the new cluster.",
        cause: "The member was removed from etcd or never caught up, or a backup was restored on this member \
                only.",
        next: "To join the cluster, move member/ out of the data directory and start with --join. To restore \
               a backup, restore it on all members.",
    },
    Other {
        topic: Topic::MembersDiffer,
        grpc: "none",
        meaning: "The members can't determine which data the new cluster should start with, so none of them \
                  serves.",
        cause: "They were restored from different files, etcd's members had diverged, or too many data \
                directories are empty.",
        next: "Choose one backup or member/snap/db, run pontoon snapshot restore with it on one member, and \
               start the others with their data directories moved aside.",
    },
    Other {
        topic: Topic::TwoMembers,
        grpc: "none",
        meaning: "The data directory has a Pontoon member and other data. Serving either one could lose \
                  writes.",
        cause: "etcd ran on the directory after the takeover, or a backup was restored alongside the \
                member's files.",
        next: "Decide which data is current, and move the other files out of the directory, as the message \
               describes.",
    },
    Other {
        topic: Topic::EtcdFenced,
        grpc: "none",
        meaning: "etcd refused to start on a data directory that Pontoon uses, where it would have served \
                  stale data.",
        cause: "An upgrade, such as kubeadm upgrade, restored etcd's image or binary.",
        next: "Run Pontoon again, or follow Back to etcd in docs/operating/from-etcd.md.",
    },
    Other {
        topic: Topic::DataDamaged,
        grpc: "none",
        meaning: "A file of the member's state or snapshot is damaged, and the member could not repair it.",
        cause: "The disk is failing, and no other member provided a healthy copy, or the damage keeps coming \
                back.",
        next: "Start another member and then this one, or restore a backup; see docs/operating/members.md.",
    },
    Other {
        topic: Topic::DataRolledBack,
        grpc: "none",
        meaning: "The member has lost votes or writes that it acknowledged, so it must not resume.",
        cause: "Its data directory was restored from a VM snapshot or a file copy.",
        next: "If the other members have a quorum, move the data directory aside and start the member again. \
               Otherwise see docs/operating/members.md.",
    },
    Other {
        topic: Topic::MemberCopied,
        grpc: "none",
        meaning: "Two processes have the same member id. The cluster keeps the one at the member's known \
                  address.",
        cause: "A data directory, a volume or a VM was cloned, and the clone can reach the original cluster.",
        next: "Run pontoon recover on one copy to make it an independent store; see \
               docs/operating/backups.md.",
    },
    Other {
        topic: Topic::VotersRolledBack,
        grpc: "none",
        meaning: "A read replica or learner has writes that the voters no longer have, so it cannot follow \
                  them.",
        cause: "The voters were restored from an older copy, and this member was not.",
        next: "Move the data directory aside, keep it, and start the member again. It rejoins with the \
               voters' data.",
    },
];
