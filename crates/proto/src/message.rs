//! Error messages that have a code in `pontoon explain`, other than the [API errors](crate::error).
//!
//! Each entry of the table declares a message under its [`Topic`], and generates the function that builds
//! it. The function returns a [`Status`] if the entry has a gRPC code, and otherwise a string.
//!
//! A message loses its type on the wire and in a log, from which users paste it into `pontoon explain`. The
//! phrase in brackets identifies it there, and [`Topic::find`] decodes it. Keep that phrase when you reword a
//! message, because older releases send it too. An entry named `_` is a phrase that is produced elsewhere.

use std::fmt::Display;

use tonic::{Code, Status};

use crate::error::Error;

/// A group of messages with one explanation. Its name in kebab case is the code for `pontoon explain`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Topic {
    /// An API error, or another message with the same meaning. The code is the name of the error.
    Api(Error),
    Unreachable,
    NotGrpc,
    Tls,
    DeadlineExceeded,
    NotServed,
    BadParameter,
    BadJson,
    PreconditionFailed,
    SlowClient,
    BadFollowRequest,
    MissingMessage,
    BadTimeout,
    SessionExpired,
    Election,
    NoHistory,
    TimeNotRecorded,
    FutureStamp,
    RevertConflict,
    RevertTooLarge,
    BackupFailed,
    BackupInterrupted,
    BackupTooSlow,
    NoRoomToDefragment,
    Downgrade,
    Internal,
    TakeoverFailed,
    EtcdRunning,
    EtcdDatabaseIncomplete,
    EtcdWalMissing,
    TakeoverWaiting,
    TakeoverLeftOut,
    MembersDiffer,
    TwoMembers,
    EtcdFenced,
    DataDamaged,
    DataRolledBack,
    MemberCopied,
    VotersRolledBack,
}

impl Topic {
    /// The topic of the message within `text`. If several phrases match, the longest wins.
    pub fn find(text: &str) -> Option<Topic> {
        let matching = phrases().filter(|(_, phrase)| text.contains(phrase));
        matching
            .max_by_key(|(_, phrase)| phrase.len())
            .map(|(topic, _)| topic)
    }

    /// The topic's first phrase, which is displayed for all of its messages.
    pub fn title(self) -> &'static str {
        phrases()
            .find(|(topic, _)| *topic == self)
            .map_or("", |(_, phrase)| phrase)
    }
}

/// The identifying phrases of all API errors and messages.
pub fn phrases() -> impl Iterator<Item = (Topic, &'static str)> {
    let errors = Error::ALL.iter().map(|error| (Topic::Api(*error), error.text()));
    errors.chain(PHRASES.iter().copied())
}

macro_rules! messages {
    (@type) => { impl Display };
    (@type $type:ty) => { $type };
    (@function _ = $($text:literal)*) => {};
    (@function $name:ident($($arg:ident $(: $type:ty)?),*) = $($text:literal)*) => {
        pub fn $name($($arg: messages!(@type $($type)?)),*) -> String {
            format!(concat!($($text),*) $(, $arg = $arg)*)
        }
    };
    (@function $name:ident($($arg:ident $(: $type:ty)?),*) $code:ident = $($text:literal)*) => {
        pub fn $name($($arg: messages!(@type $($type)?)),*) -> Status {
            Status::new(Code::$code, format!(concat!($($text),*) $(, $arg = $arg)*))
        }
    };
    ($($topic:expr => {$(
        $name:tt $(($($args:tt)*))? $(-> $code:ident)? =
            $($before:literal)? [$phrase:literal] $($after:literal)?;
    )*})*) => {
        const PHRASES: &[(Topic, &str)] = &[$($(($topic, $phrase),)*)*];
        $($(messages!(@function $name $(($($args)*))? $($code)? = $($before)? $phrase $($after)?);)*)*
    };
}

messages! {
    Topic::Unreachable => {
        cannot_reach(endpoint, cause) = ["cannot reach"] " {endpoint}: {cause}";
        cannot_reach_cluster(error) = ["cannot reach"] " the cluster: {error:#}";
        _ = ["transport error"]; // tonic
        connection_closed() =
            "the other side "
            ["closed the connection"]
            ": it exited, expects https://, or did not accept our certificate";
    }
    Topic::NotGrpc => {
        _ = ["h2 protocol error"]; // tonic
        not_http2() = "the other side " ["did not respond with HTTP/2"] ": it may expect https://";
        not_a_client_port(code) = "{code}: " ["check that this is a client port"];
    }
    Topic::Tls => {
        tls_mismatch() = ["one side uses TLS, the other does not"] ": check http:// and https://";
        no_peer_certificate() = "the other side " ["presented no certificate, but one is required"];
        certificate_required() = ["the other side requires a certificate"];
        own_ca_untrusted() =
            "the other side " ["does not trust the CA of the certificate"] " presented to it";
        own_certificate_refused() = "the other side " ["refused the certificate presented to it"];
        handshake_refused(alert) = ["the server refused our certificate or TLS settings"] ": {alert}";
        own_name_refused() =
            "the other side " ["refused the certificate presented to it"] " after the TLS handshake: \
             check its log, and its peer-cert-allowed-cn and peer-cert-allowed-hostname";
        own_certificate_expired() = ["the certificate presented to the other side has expired"];
        no_common_version() = ["the two sides have no"] " TLS version in common";
        no_common_cipher_suite() = ["the two sides have no"] " cipher suite in common";
        incompatible_peer() = ["the two sides have no"] " TLS version or cipher suite in common";
        peer_ca_untrusted() = "the certificate of the other side is " ["not signed by a trusted CA"];
        invalid_certificate(reason) = ["invalid peer certificate"] ": {reason}";
        peer_certificate_expired() = ["the certificate has expired"] ", or a clock is wrong";
        peer_certificate_not_valid_yet() = ["the certificate is not valid yet"] ", or a clock is wrong";
    }
    Topic::DeadlineExceeded => {
        deadline_exceeded() -> DeadlineExceeded = ["context deadline exceeded"];
        _ = ["Timeout expired"]; // tonic
    }
    Topic::NotServed => {
        unknown_method(method, service) -> Unimplemented =
            ["unknown method"] " {method} for service {service}";
        unknown_service(service) -> Unimplemented = ["unknown service"] " {service}";
        unsupported_range_stream() -> Unimplemented =
            "/etcdserverpb.KV/RangeStream "
            ["streams in key order"]
            ": other sort orders and revision filters are not supported";
        downgrade_not_needed() -> Unimplemented =
            "pontoon: a downgrade "
            ["needs no preparation"]
            ": restart each member in turn with the older version";
    }
    Topic::BadParameter => {
        unknown_parameter(name, known) -> InvalidArgument =
            "unknown parameter {name}=" ["; supported parameters: "] "{known}";
        not_a_boolean(name) -> InvalidArgument = "{name}" ["= must be true or false"];
        not_a_number(name) -> InvalidArgument = "{name}" ["= must be a number"];
        bad_history_kind() -> InvalidArgument = ["kind must be ALL, PUTS or DELETES"];
        bad_before() -> InvalidArgument =
            ["before= must be a revision"] ", or the value of a Pontoon-Next header";
        before_without_history() -> InvalidArgument = ["before= requires the parameter history"];
        bad_time() -> InvalidArgument = ["at= must be an RFC 3339 time"] ", such as 2026-12-19T09:14:00Z";
        future_time() -> InvalidArgument = ["at= is in the future"] ": check the date and the offset";
        conflicting_parameters(one, other) -> InvalidArgument =
            "the parameters {one} and {other} " ["cannot be combined; remove one of them"];
        bad_lease_id() -> InvalidArgument = "lease" ["= must be a hexadecimal lease ID"];
        bad_if_none_match() -> InvalidArgument = ["writes support only If-None-Match"] ": *";
        bad_if_match() -> InvalidArgument = ["If-Match must be an ETag"] ", such as \"7\"";
        precondition_on_prefix() -> InvalidArgument =
            ["a precondition applies to a single key"] ", not to a prefix";
    }
    Topic::BadJson => {
        duplicate_field(name: &str) = ["duplicate field"] " {name:?}";
        _ = ["invalid base64"]; // prost-reflect
        _ = ["invalid type: "]; // serde
    }
    Topic::PreconditionFailed => {
        precondition_failed() = ["the precondition does not hold"] "\n";
    }
    Topic::SlowClient => {
        body_timed_out() -> Cancelled = ["timed out reading the request body"];
        client_not_reading(seconds) -> Aborted = "pontoon: " ["the client read no data"] " for {seconds} s";
        client_stalled(seconds) -> Aborted = "pontoon: " ["the client stalled for"] " {seconds} s";
    }
    Topic::BadFollowRequest => {
        follow_wrong_cluster(own: u64, requested: u64) -> FailedPrecondition =
            "pontoon: " ["this member belongs to cluster"] " {own:x}, not {requested:x}";
        already_in_cluster(mine: u64, cluster_id: u64) =
            ["this member belongs to cluster"] " {mine:x}, not to {cluster_id:x}";
        follow_without_request() -> InvalidArgument = "pontoon: " ["the stream has no request"];
    }
    Topic::MissingMessage => {
        missing_message() -> Internal = ["Missing request message"] ".";
    }
    Topic::BadTimeout => {
        bad_timeout(value) -> Internal = ["malformed grpc-timeout"] ": {value}";
    }
    Topic::SessionExpired => {
        lock_session_expired() -> Unknown = ["mutex: session is expired"];
        session_expired() = ["session expired"];
        locked_command_terminated() =
            "Error: " ["session expired"] ": the lock was lost, so the command was terminated";
    }
    Topic::Election => {
        election_no_leader() -> Unknown = ["election: no leader"];
        election_not_leader() -> Unknown = ["election: not leader"];
        election_leader_missing() -> Unknown = ["\"leader\" field must be provided"];
    }
    Topic::NoHistory => {
        no_history() =
            ["the server does not record history"]
            ", because it is etcd or an older Pontoon; `get`, `diff` and `revert` still work with --rev";
    }
    Topic::TimeNotRecorded => {
        time_not_recorded(revision, time) =
            ["no time is recorded for revision"]
            " {revision} or earlier, so {time} cannot be resolved; with `pontoon get`, `diff` or `revert`, \
             use --rev {revision} for the last of those revisions";
    }
    Topic::FutureStamp => {
        future_stamp(revision, time) =
            "revision {revision} "
            ["has a recorded time in the future"]
            ", {time}, so the leader's clock or this machine's is unreliable; find the revision with \
             `pontoon history KEY`, and use --rev with `get`, `diff` or `revert`";
    }
    Topic::RevertConflict => {
        revert_conflict(command) =
            ["a key in the plan was changed concurrently"]
            ", so nothing was written\nTo write the other keys: {command}";
    }
    Topic::RevertTooLarge => {
        revert_value_too_large(key) =
            "the value of {key} "
            ["is too large for one transaction"]
            "; raise the members' --max-request-bytes, or write this key with `pontoon put`";
        revert_needs_batches() =
            "The plan " ["is too large for one transaction"] ". In batches, it is not atomic.";
        revert_too_large(command) =
            "the plan "
            ["is too large for one transaction"]
            ", so nothing was written\nTo apply it in batches, which is not atomic: {command}";
    }
    Topic::BackupFailed => {
        cannot_write_backup(error) = ["cannot write the backup"] ": {error}";
        backup_incomplete() = ["the backup is not complete"] ": the stream ended early";
    }
    Topic::BackupInterrupted => {
        backup_connection_lost(cause) = ["the connection was lost during the backup"] ": {cause}";
        backup_stalled() = "the server " ["stopped sending the backup"];
        archive_base_stalled() = "the member " ["stopped sending the backup"];
    }
    Topic::BackupTooSlow => {
        backup_too_slow() =
            "pontoon: " ["the backup held back garbage collection for too long"] ": save it again, over a faster link";
    }
    Topic::NoRoomToDefragment => {
        no_room_to_defragment(needed, free) =
            ["defragmenting needs"] " {needed} bytes of free space, but the disk of --data-dir has {free}";
    }
    Topic::Downgrade => {
        invalid_downgrade_target() -> InvalidArgument = "etcdserver: " ["invalid downgrade target version"];
        malformed_downgrade_target() -> InvalidArgument =
            "etcdserver: " ["wrong downgrade target version format"];
        no_downgrade() -> FailedPrecondition = "etcdserver: " ["no inflight downgrade job"];
    }
    Topic::Internal => {
        unexpected_reply() -> Internal = ["the leader sent an unexpected reply"];
        malformed_response() -> Internal = ["a response is malformed"];
        not_ready() -> Unavailable = ["this member is not ready"];
    }
    Topic::TakeoverFailed => {
        takeover_failed(dir) = ["cannot take over"] " etcd's data in --data-dir {dir}";
    }
    Topic::EtcdRunning => {
        etcd_running() = ["etcd is still running"] ": stop it first";
    }
    Topic::EtcdDatabaseIncomplete => {
        etcd_writes_unapplied(count) = "etcd's WAL has {count} " ["writes that its database lacks"];
        etcd_database_too_old() = ["etcd's database is older than its WAL"];
        etcd_wal_too_short() = ["etcd's WAL ends before"] " the last entry that its database applied";
        etcd_wal_damaged(file, error) = ["etcd's WAL is damaged"] ": {file}: {error}";
        etcd_members_unknown(problem) = ["cannot determine etcd's members"] ": {problem}";
    }
    Topic::EtcdWalMissing => {
        etcd_wal_missing(database, name) =
            ["etcd's WAL was not found"]
            ": set --wal-dir as it was for etcd, or start a new cluster from the database alone with\n  \
             pontoon snapshot restore {database} --skip-hash-check --name {name} --data-dir NEW";
    }
    Topic::TakeoverWaiting => {
        waiting_for_voters(voters) = ["waiting for etcd's voters"] " to start as Pontoon: {voters}";
        waiting_for_source(source) =
            "waiting for etcd member {source}, " ["which has the newest data"] ", to bootstrap the cluster";
        different_etcd_cluster() -> FailedPrecondition =
            "the member has " ["the data of a different etcd cluster"];
    }
    Topic::TakeoverLeftOut => {
        not_an_etcd_member(id: u64, dir) =
            "member {id:x} "
            ["is not in etcd's member list"]
            ": it was removed, or it never caught up; to add it to the new cluster, remove {dir} and start \
             it with --join";
        already_taken_over(id, name: &str, cluster_id: u64) =
            "etcd member {id} {name:?} "
            ["already belongs to Pontoon cluster"]
            " {cluster_id:x}: to join that cluster, move member/ out of this member's --data-dir and start \
             it with --join; to restore a backup, restore it on all members";
    }
    Topic::MembersDiffer => {
        different_backups(backups) =
            "the members were "
            ["restored from different backups"]
            " ({backups}): restore the same file, with the same --bump-revision or none, for each";
        etcd_members_differ(name: &str, revision, other: &str, other_revision, fix) =
            ["etcd's members have inconsistent data"]
            " ({name:?} at revision {revision}, {other:?} at revision {other_revision}): {fix}";
        etcd_quorum_without_data(fix) =
            ["a quorum of etcd's voters has no data"] ", so the others may lack committed writes: {fix}";
    }
    Topic::TwoMembers => {
        pontoon_and_etcd_members(dir, own_dir) =
            "--data-dir {dir} "
            ["holds two members"]
            ": Pontoon's in {own_dir}, and etcd's in member/snap; move {own_dir} away to take over etcd's \
             data, or move member/snap away to keep Pontoon's";
        two_pontoon_members(dir) =
            "--data-dir {dir} "
            ["holds two members"]
            ": one in member.toml, wal and snapshots, and one with different data in member/; move member/ \
             away to keep the first, or move everything else away to use the second";
    }
    Topic::EtcdFenced => {
        _ = ["member/snap/.touch: not a directory"]; // etcd
    }
    Topic::DataDamaged => {
        no_healthy_copy(damage) = ["no healthy copy was found"] ": {damage}";
        repaired_too_often(damage, count) =
            "{damage}; "
            ["this member was repaired"]
            " {count} times in a row: check its memory, start it on a new disk, and keep the old one until \
             the member has rejoined";
    }
    Topic::DataRolledBack => {
        rolled_back(dir, witnesses, evidence, fix) =
            "--data-dir {dir} "
            ["is an older copy of this member's data"]
            ", such as a VM snapshot: according to {witnesses}, {evidence}. A member that has lost votes \
             or writes must not resume. {fix}";
        marked_rolled_back(dir, fix) =
            "--data-dir {dir} "
            ["is an older copy of this member's data"]
            ", or has writes that the voters have lost; the run that detected this logged the details. \
             {fix}";
    }
    Topic::MemberCopied => {
        member_copied(dir, original) =
            "--data-dir {dir} "
            ["is a copy of a member that is still running"]
            " at {original}. To move that member, stop it first and copy its directory again. To start an \
             independent store from this copy, run `pontoon recover --data-dir {dir}`, start this member, \
             and add the other members with --join";
        duplicate_member(id: u64) -> FailedPrecondition = ["another process is running as member"] " {id:x}";
    }
    Topic::VotersRolledBack => {
        voters_rolled_back(dir, witnesses, evidence) =
            "--data-dir {dir} "
            ["has writes that the voters have lost, because"]
            " they were restored from an older copy: according to {witnesses}, {evidence}. No other member \
             may have these writes, so move the directory aside and keep it. Then start this member again: \
             it rejoins with the voters' data";
    }
    Topic::Api(Error::PermissionDenied) => {
        bare_permission_denied() -> Unknown = ["auth: permission denied"];
    }
    Topic::Api(Error::RequestTooLarge) => {
        message_too_large(size, limit) -> ResourceExhausted =
            "grpc: " ["received message larger than max"] " ({size} vs. {limit})";
        body_too_large(limit) -> ResourceExhausted = ["received message larger than max"] " ({limit} bytes)";
        object_too_large(limit) -> ResourceExhausted = ["an object is longer than"] " {limit} bytes";
    }
    Topic::Api(Error::Compacted) => {
        revision_compacted(revision, fix) =
            "revision {revision} " ["is compacted"] "; {fix}";
        time_compacted(time, oldest, fix) =
            "{time} is before the retained history, which "
            ["is compacted"]
            " up to {oldest}; {fix}";
        history_compacted_at(revision, time) =
            "history before revision {revision}, written at {time}, "
            ["is compacted"]
            "; use a later time, or read an archive with `pontoon archive extract`";
        history_compacted(compacted) -> OutOfRange = "history before revision {compacted} " ["is compacted"];
        versions_compacted(revision) =
            "history before revision {revision} "
            ["is compacted"]
            "; if the cluster has an archive, use --archive";
        archived_revision_compacted() = "the newest archived revision " ["is compacted"];
    }
    Topic::Api(Error::NoLeader) => {
        health_no_leader() = ["RAFT NO LEADER"];
    }
    Topic::Api(Error::NoSpace) => {
        _ = ["database space exceeded"]; // The end of the API error.
        _ = ["ALARM NOSPACE"]; // `/health` reports every alarm in this form.
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_phrase_identifies_its_topic() {
        for (topic, phrase) in phrases() {
            assert!(!phrase.contains('{'), "{phrase} has a placeholder");
            assert_eq!(Topic::find(&format!("failed: {phrase} (and more)")), Some(topic));
        }
    }

    #[test]
    fn status_has_the_declared_code_text_and_topic() {
        let status = follow_wrong_cluster(10, 11);
        assert_eq!(status.code(), Code::FailedPrecondition);
        assert_eq!(
            status.message(),
            "pontoon: this member belongs to cluster a, not b"
        );
        assert_eq!(Topic::find(status.message()), Some(Topic::BadFollowRequest));
    }

    #[test]
    fn longest_phrase_wins() {
        let text = cannot_reach("127.0.0.1:1", peer_ca_untrusted());
        assert_eq!(Topic::find(&text), Some(Topic::Tls));
    }
}
