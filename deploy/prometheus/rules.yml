# Alerting rules, both for paging and for less urgent problems. rules_test.yml tests them, and
# scripts/check-deploy.sh checks each metric name against a member's /metrics. Each `runbook` is a path in
# Pontoon's source.
groups:
  - name: pontoon
    rules:
      - alert: PontoonMemberDown
        expr: up{job=~"pontoon.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down or unreachable"
          description: >-
            Prometheus cannot scrape this member. Check its process, its log and the network, and run `pontoon
            doctor` to check the quorum.
          runbook: docs/operating/troubleshooting.md#a-member-is-down

      - alert: PontoonMemberMissing
        expr: max by (job) (pontoon_members{job=~"pontoon.*"}) > on (job) count by (job) (up{job=~"pontoon.*"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The cluster has {{ $value }} members, but Prometheus scrapes fewer"
          description: >-
            A member is not monitored. Compare `pontoon member list` with the scrape targets, then add the target or
            remove the lost member.
          runbook: docs/operating/troubleshooting.md#a-member-is-down

      - alert: PontoonNoLeader
        expr: etcd_server_has_leader{job=~"pontoon.*"} == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader"
          description: >-
            Writes and linearizable reads fail on this member. Start any voter that is down, and run `pontoon
            doctor` to check for a network partition.
          runbook: docs/operating/troubleshooting.md#no-leader

      - alert: PontoonNoMajority
        expr: >-
          count by (job) (up{job=~"pontoon.*"} == 1 unless on (job, instance) etcd_server_is_learner == 1)
          <= on (job) max by (job) (pontoon_voters{job=~"pontoon.*"}) / 2
          or on (job) max by (job) (up{job=~"pontoon.*"} unless on (job, instance) etcd_server_is_learner == 1) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "At least half of the voters are down or unreachable"
          description: >-
            Without a quorum, writes and linearizable reads fail. Start the voters that are down. Use `pontoon
            recover` only if their disks are permanently lost.
          runbook: docs/operating/troubleshooting.md#no-leader

      # A partitioned member, whether leader or follower, may keep reporting its last leader.
      - alert: PontoonMemberAlone
        expr: >-
          1 + sum by (job, instance) (etcd_network_active_peers{job=~"pontoon.*"})
          <= on (job, instance) pontoon_voters{job=~"pontoon.*"} / 2
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reach a quorum"
          description: >-
            Writes and linearizable reads fail on this member. Check that the other voters are running, and that
            their peer ports are reachable from it.
          runbook: docs/operating/troubleshooting.md#no-leader

      - alert: PontoonLeaderChanges
        expr: max by (job) (increase(etcd_server_leader_changes_seen_total{job=~"pontoon.*"}[15m])) >= 4
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The leader changed {{ $value | printf \"%.0f\" }} times in 15 minutes"
          description: >-
            Each change delays requests. Run `pontoon events --explain` for the causes, and check for slow disks,
            CPU starvation, packet loss or a short election-timeout.
          runbook: docs/operating/troubleshooting.md#the-cluster-is-slow-or-unstable

      - alert: PontoonPeerUnreachable
        expr: etcd_network_active_peers{job=~"pontoon.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach member {{ $labels.Remote }}"
          description: >-
            That member is down or partitioned, possibly in one direction only. Run `pontoon doctor`, then start the
            member or repair the network.
          runbook: docs/operating/troubleshooting.md#a-member-is-down

      - alert: PontoonSlowPeer
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, To, le)
          (rate(etcd_network_peer_round_trip_time_seconds_bucket{job=~"pontoon.*"}[5m]))) > 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 round-trip time from {{ $labels.instance }} to member {{ $labels.To }} is {{ $value | humanizeDuration }}"
          description: >-
            Every write waits for a round trip to a quorum. Check the network. If this latency is expected, raise
            heartbeat-interval and election-timeout.
          runbook: docs/operating/troubleshooting.md#the-cluster-is-slow-or-unstable

      - alert: PontoonSlowFsync
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~"pontoon.*"}[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 WAL fsync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: >-
            Every write waits for an fsync on a quorum. Measure the disk with `pontoon doctor --data-dir DIR`, and
            give the member a dedicated or faster disk.
          runbook: docs/operating/troubleshooting.md#the-cluster-is-slow-or-unstable

      - alert: PontoonSlowApply
        expr: increase(etcd_server_slow_apply_total{job=~"pontoon.*"}[5m]) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} applies committed entries slowly"
          description: >-
            Requests to this member are delayed. Search its log for `apply request took too long`, and check for
            large transactions and CPU starvation.
          runbook: docs/operating/troubleshooting.md#slow-requests

      - alert: PontoonApplyBehind
        expr: >-
          etcd_server_proposals_committed_total{job=~"pontoon.*"}
          - etcd_server_proposals_applied_total{job=~"pontoon.*"} > 5000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has a backlog of {{ $value }} committed entries"
          description: >-
            Its serializable reads are stale, and its linearizable reads are delayed. Check its CPU and disk, or
            reduce the write load.
          runbook: docs/operating/troubleshooting.md#the-cluster-is-slow-or-unstable

      - alert: PontoonProposalsFailing
        expr: increase(etcd_server_proposals_failed_total{job=~"pontoon.*"}[5m]) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Writes through {{ $labels.instance }} are failing"
          description: >-
            The member has no leader, writes time out, or more than max-in-flight are pending. Run `pontoon doctor`,
            and check the clients' errors.
          runbook: docs/operating/troubleshooting.md#client-errors

      - alert: PontoonReadsFailing
        expr: increase(etcd_server_read_indexes_failed_total{job=~"pontoon.*"}[5m]) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Linearizable reads through {{ $labels.instance }} are failing"
          description: >-
            The leader does not confirm reads in time. Run `pontoon doctor` to check the leader and this member's
            connection to it.
          runbook: docs/operating/troubleshooting.md#no-leader

      - alert: PontoonMemoryShort
        expr: >-
          pontoon_memory_state_bytes{job=~"pontoon.*"} / pontoon_memory_state_limit_bytes{job=~"pontoon.*"} > 0.8
          or sum without (pool) (rate(pontoon_admission_wait_seconds_total{job=~"pontoon.*", pool="memory"}[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is short of memory"
          description: >-
            Its index is close to raising the NOSPACE alarm, or requests keep waiting for memory. Give the member
            more memory, delete keys and compact the history, or reduce the clients' concurrency.
          runbook: docs/operating/troubleshooting.md#overload

      - alert: PontoonQuotaNearlyUsed
        expr: >-
          etcd_mvcc_db_total_size_in_bytes{job=~"pontoon.*"}
          / (etcd_server_quota_backend_bytes{job=~"pontoon.*"} > 0) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its storage quota"
          description: >-
            At 100%, the cluster raises the NOSPACE alarm and rejects writes. Raise quota-backend-bytes, or delete
            unused keys and compact the history. Changes cannot be undone after they are compacted.
          runbook: docs/operating/troubleshooting.md#disk-space

      - alert: PontoonAlarm
        expr: max by (job, type) (pontoon_alarm{job=~"pontoon.*"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.type }} alarm is active"
          description: >-
            {{ if eq $labels.type "NOSPACE" }}Writes that add data are rejected. Raise quota-backend-bytes, free
            disk space, or compact the history if no change has to be undone.
            Unless an operator raised it, the alarm clears about ten seconds
            after the member is below 90% of its quota and has its disk reserve.{{ else }}Reads and writes are
            rejected because the members' data differs. Start all voters, and run `pontoon doctor`.{{ end }}
            `pontoon alarm list` names the member.
          runbook: docs/operating/troubleshooting.md#alarms

      # More than 10% of the keys, and at least 100, are gone. The maximum ignores a member that is catching up.
      - alert: PontoonMassDelete
        expr: >-
          max by (job) (max_over_time(etcd_debugging_mvcc_keys_total{job=~"pontoon.*"}[15m]))
          - max by (job) (etcd_debugging_mvcc_keys_total{job=~"pontoon.*"}) >= 100
          > 0.1 * max by (job) (max_over_time(etcd_debugging_mvcc_keys_total{job=~"pontoon.*"}[15m]))
        labels: {severity: warning}
        annotations:
          summary: "The number of keys fell by {{ $value }} in the last 15 minutes"
          description: >-
            Open any member's web page: the Overview lists the largest changes, and can undo them. Act before
            the next compaction, which discards the old values.
          runbook: docs/operating/troubleshooting.md#keys-were-deleted

      # More than half of the keys, and at least 100, are gone.
      - alert: PontoonMostKeysDeleted
        expr: >-
          max by (job) (max_over_time(etcd_debugging_mvcc_keys_total{job=~"pontoon.*"}[15m]))
          - max by (job) (etcd_debugging_mvcc_keys_total{job=~"pontoon.*"}) >= 100
          > 0.5 * max by (job) (max_over_time(etcd_debugging_mvcc_keys_total{job=~"pontoon.*"}[15m]))
        labels: {severity: critical}
        annotations:
          summary: "More than half of the keys ({{ $value }}) were deleted in the last 15 minutes"
          description: >-
            Open any member's web page: the Overview lists the largest changes, and can undo them. Act before
            the next compaction, which discards the old values.
          runbook: docs/operating/troubleshooting.md#keys-were-deleted

      - alert: PontoonCertificateExpires
        expr: min by (job, instance, port, kind) (pontoon_certificate_expiry_timestamp_seconds{job=~"pontoon.*"}) - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A certificate ({{ $labels.kind }}) of the {{ $labels.port }} port of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: >-
            New connections will fail once it expires. Replace the files of the member's own certificate or of its
            CA, which it reloads without a restart. For a client's certificate, the member's log has the name.
          runbook: docs/operating/troubleshooting.md#certificates

      - alert: PontoonWritesRefused
        expr: >-
          sum by (job, instance) (increase(grpc_server_handled_total{job=~"pontoon.*",
          grpc_service="etcdserverpb.KV", grpc_method=~"Put|Txn", grpc_code="ResourceExhausted"}[5m])) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is rejecting writes"
          description: >-
            The NOSPACE alarm is active, or too many requests are pending. If `pontoon alarm list` shows the alarm,
            follow the runbook of PontoonAlarm. Otherwise reduce the clients' concurrency.
          runbook: docs/operating/troubleshooting.md#client-errors

      - alert: PontoonCorrupt
        expr: sum by (job) (increase(grpc_server_handled_total{job=~"pontoon.*", grpc_code="DataLoss"}[10m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "Requests are failing because data is corrupt"
          description: >-
            A required version is damaged, or the members' data differs. Start any member that is down. Run `pontoon
            doctor` to find the affected member, and check its disk and memory.
          runbook: docs/operating/troubleshooting.md#corrupt-or-diverged-data

      - alert: PontoonDamagedVersions
        expr: max by (job, instance) (pontoon_damaged_versions{job=~"pontoon.*"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} damaged versions without a copy"
          description: >-
            Reads of these versions and backups fail. `pontoon doctor` and the member's log name each key and
            revision. Start any member that is down. If none has a copy, overwrite or delete the keys, and compact.
          runbook: docs/operating/troubleshooting.md#corrupt-or-diverged-data

      - alert: PontoonOtherCluster
        expr: max by (job, instance) (pontoon_other_cluster{job=~"pontoon.*"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has found a second cluster"
          description: >-
            Clients may get different data from different endpoints. Run `pontoon doctor` to see both clusters.
            Choose the one to keep, and stop the members of the other.
          runbook: docs/operating/troubleshooting.md#corrupt-or-diverged-data

      - alert: PontoonDiverged
        expr: max by (job, instance) (pontoon_diverged{job=~"pontoon.*"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "The data of {{ $labels.instance }} differs from that of other members"
          description: >-
            Its clients may have read wrong data. Run `pontoon doctor` to see since when, and whether it has
            repaired itself. Start any voter that is down, and check this machine's memory.
          runbook: docs/operating/troubleshooting.md#corrupt-or-diverged-data

      - alert: PontoonDigestUnchecked
        expr: >-
          changes(pontoon_digest_checked_index{job=~"pontoon.*"}[5m]) == 0
          and on (job, instance) increase(etcd_server_proposals_applied_total{job=~"pontoon.*"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "No majority has confirmed the data of {{ $labels.instance }} for 15 minutes"
          description: >-
            A divergence would go unnoticed. Run `pontoon doctor`, and check whether this member lags or cannot
            reach the voters.
          runbook: docs/operating/troubleshooting.md#corrupt-or-diverged-data

      # The archiver reports to one member at a time, and a restarted member reports 0, so the best report counts.
      - alert: PontoonArchiveLag
        expr: >-
          max by (job) (pontoon_archived_revision{job=~"pontoon.*"})
          < max by (job) (etcd_debugging_mvcc_current_revision{job=~"pontoon.*"})
          and on (job) min by (job, location) (pontoon_archive_late{job=~"pontoon.*"}) == 1
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The archive is late, and lacks the newest writes"
          description: >-
            Newer writes cannot be restored, and a compaction will leave a gap. Check the archiver's log and
            `pontoon archive status LOCATION`.
          runbook: docs/operating/troubleshooting.md#archive-problems

      # A location is also late until an archiver confirms that it is restorable.
      - alert: PontoonArchiveIncomplete
        expr: min by (job, location) (pontoon_archive_late{job=~"pontoon.*"}) == 1
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The archive {{ $labels.location }} is not current"
          description: >-
            Its archiver has stopped, cannot upload, has no intact base, or has refused the location. Check its
            log and `pontoon doctor`. If the location is out of use, run `pontoon archive retire LOCATION`.
          runbook: docs/operating/troubleshooting.md#archive-problems

      - alert: PontoonArchiveBaseOld
        expr: >-
          min by (job, location) (pontoon_archive_base_age_seconds{job=~"pontoon.*"}) > 2 * 86400
          and on (job) max by (job) (changes(etcd_debugging_mvcc_current_revision{job=~"pontoon.*"}[1d])) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The newest base of the archive {{ $labels.location }} is more than two days old"
          description: >-
            A restore gets slower, and no files expire. Check the archiver's log for failed bases.
          runbook: docs/operating/troubleshooting.md#archive-problems

      - alert: PontoonArchiveFailing
        expr: max by (job, location) (increase(pontoon_archive_failures_total{job=~"pontoon.*"}[10m])) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Operations on the archive {{ $labels.location }} keep failing"
          description: >-
            The archive may fall behind. Check the archiver's log for the operation and the cause.
          runbook: docs/operating/troubleshooting.md#archive-problems

      # A gap stays until it expires, so only a new one alerts.
      - alert: PontoonArchiveDamaged
        expr: >-
          max by (job, location) (pontoon_archive_damaged_files{job=~"pontoon.*"}) > 0
          or max by (job, location) (pontoon_archive_gaps{job=~"pontoon.*"})
          > min by (job, location) (min_over_time(pontoon_archive_gaps{job=~"pontoon.*"}[1d]))
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The archive {{ $labels.location }} has a damaged file or a new gap"
          description: >-
            Some revisions may not be restorable. Run `pontoon archive verify` to list them.
          runbook: docs/operating/troubleshooting.md#archive-problems

      - alert: PontoonWatchersBehind
        expr: etcd_debugging_mvcc_slow_watcher_total{job=~"pontoon.*"} > 0
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "{{ $value }} watchers on {{ $labels.instance }} are lagging"
          description: >-
            They receive events late, and a compaction can cancel them. Check for clients that read too slowly, or
            narrow their watches.
          runbook: docs/operating/troubleshooting.md#the-cluster-is-slow-or-unstable

      - alert: PontoonFilesNearlyUsed
        expr: process_open_fds{job=~"pontoon.*"} / process_max_fds{job=~"pontoon.*"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors"
          description: >-
            At the limit, the member accepts no new client connections. Raise LimitNOFILE, or find the client that
            leaks connections.
          runbook: docs/operating/troubleshooting.md#the-cluster-is-slow-or-unstable

      - alert: PontoonRestarts
        expr: resets(process_cpu_seconds_total{job=~"pontoon.*"}[1h]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} restarted {{ $value }} times in the last hour"
          description: >-
            Check its log for the cause of each exit, and check for out-of-memory kills and failed liveness probes.
          runbook: docs/operating/troubleshooting.md#a-member-is-down
