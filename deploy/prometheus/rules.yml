# Alerting rules, both for paging and for less urgent problems. rules_test.yml tests them, and
# scripts/check-deploy.sh checks each metric name against a member's /metrics.
groups:
  - name: pontoon
    rules:
      - alert: PontoonMemberDown
        expr: up{job=~"pontoon.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "The others carry on while they are a majority. See the process, its log, and the network."

      - alert: PontoonMemberMissing
        expr: max by (job) (pontoon_members{job=~"pontoon.*"}) > on (job) count by (job) (up{job=~"pontoon.*"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The cluster has {{ $value }} members, and fewer are watched"
          description: "A member joined that Prometheus is not told of, or a lost one was not removed."

      - alert: PontoonNoLeader
        expr: etcd_server_has_leader{job=~"pontoon.*"} == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} knows no leader"
          description: "It serves no writes and no linearizable reads. Is a majority there, and does it reach this member? `pontoon events` tells who asked for votes and who refused."

      - alert: PontoonNoMajority
        expr: >-
          count by (job) (up{job=~"pontoon.*"} == 1 unless on (job, instance) etcd_server_is_learner == 1)
          <= on (job) max by (job) (pontoon_voters{job=~"pontoon.*"}) / 2
          or on (job) max by (job) (up{job=~"pontoon.*"} unless on (job, instance) etcd_server_is_learner == 1) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No majority of the members answers"
          description: "Nothing can be written. Start the members that are down; only if their disks are lost for good, see `pontoon recover --help`."

      # A partitioned member, whether leader or follower, may keep reporting its last leader.
      - alert: PontoonMemberAlone
        expr: >-
          1 + sum by (job, instance) (etcd_network_active_peers{job=~"pontoon.*"})
          <= on (job, instance) pontoon_voters{job=~"pontoon.*"} / 2
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reaches no majority"
          description: "With itself, {{ $value }} members answer it, and it serves no writes and no linearizable reads. Are the others up, and is the network between them whole?"

      - alert: PontoonLeaderChanges
        expr: max by (job) (increase(etcd_server_leader_changes_seen_total{job=~"pontoon.*"}[15m])) >= 4
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The leader changed {{ $value | printf \"%.0f\" }} times in a quarter of an hour"
          description: "Slow disks, an overloaded machine, a bad network, or an election timeout that is too short for it. `pontoon events --explain` tells who missed the leader."

      - alert: PontoonPeerUnreachable
        expr: etcd_network_active_peers{job=~"pontoon.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} gets no answer from member {{ $labels.Remote }}"
          description: "If that member is up, the network between the two is broken, perhaps one way only."

      - alert: PontoonSlowPeer
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, To, le)
          (rate(etcd_network_peer_round_trip_time_seconds_bucket{job=~"pontoon.*"}[5m]))) > 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "From {{ $labels.instance }} to member {{ $labels.To }} and back takes {{ $value | humanizeDuration }}"
          description: "Every write waits for the nearest majority. With members this far apart, set longer heartbeat-interval and election-timeout."

      - alert: PontoonSlowFsync
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~"pontoon.*"}[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A sync of the log takes {{ $value | humanizeDuration }} on {{ $labels.instance }}"
          description: "Every write waits for it. Give the member a disk of its own, or a faster one; `pontoon doctor --data-dir` measures it."

      - alert: PontoonSlowApply
        expr: increase(etcd_server_slow_apply_total{job=~"pontoon.*"}[5m]) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is slow to apply what is committed"
          description: "Very large transactions, or a machine without processor time to spare."

      - alert: PontoonApplyBehind
        expr: >-
          etcd_server_proposals_committed_total{job=~"pontoon.*"}
          - etcd_server_proposals_applied_total{job=~"pontoon.*"} > 5000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} committed entries still to apply"
          description: "Its serializable reads are old, and its linearizable ones wait."

      - alert: PontoonProposalsFailing
        expr: increase(etcd_server_proposals_failed_total{job=~"pontoon.*"}[5m]) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Writes through {{ $labels.instance }} fail"
          description: "No leader, time-outs, or more at once than max-in-flight."

      - alert: PontoonReadsFailing
        expr: increase(etcd_server_read_indexes_failed_total{job=~"pontoon.*"}[5m]) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Linearizable reads through {{ $labels.instance }} fail"
          description: "It gets no answer from the leader in time."

      - alert: PontoonQuotaNearlyUsed
        expr: >-
          etcd_mvcc_db_total_size_in_bytes{job=~"pontoon.*"}
          / (etcd_server_quota_backend_bytes{job=~"pontoon.*"} > 0) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its quota"
          description: "At 100 % NOSPACE is raised and writes are refused. Compact and defragment, or raise quota-backend-bytes."

      - alert: PontoonAlarm
        expr: max by (job, type) (pontoon_alarm{job=~"pontoon.*"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "Alarm {{ $labels.type }} is raised"
          description: "NOSPACE: writes are refused until there is room (compact, defragment, raise quota-backend-bytes, free the disk) and `pontoon alarm disarm` was said. CORRUPT: reads are refused too. `pontoon alarm list` names the member."

      - alert: PontoonCertificateExpires
        expr: min by (job, instance, port) (pontoon_certificate_expiry_timestamp_seconds{job=~"pontoon.*"}) - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of the {{ $labels.port }} port of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"
          description: "Put a new one into the same files: it is read anew, without a restart."

      - alert: PontoonWritesRefused
        expr: >-
          sum by (job, instance) (increase(grpc_server_handled_total{job=~"pontoon.*",
          grpc_service="etcdserverpb.KV", grpc_method=~"Put|Txn", grpc_code="ResourceExhausted"}[5m])) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses writes"
          description: "NOSPACE is raised (see PontoonAlarm), or there are too many requests at once."

      - alert: PontoonCorrupt
        expr: sum by (job) (increase(grpc_server_handled_total{job=~"pontoon.*", grpc_code="DataLoss"}[10m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "Calls are refused as data is corrupt"
          description: "Members differ. `pontoon alarm list` names the one that was found to differ, `pontoon endpoint hashkv` compares them. Stop it, and look at its disk and memory before it may join again."

      - alert: PontoonDamagedVersions
        expr: max by (job, instance) (pontoon_damaged_versions{job=~"pontoon.*"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} damaged versions without a copy"
          description: "Reads of these versions and backups fail. `pontoon doctor` and the member's log name each key and revision. Start any member that is down. If none has a copy, overwrite or delete the keys, and compact."

      - alert: PontoonDiverged
        expr: max by (job, instance) (pontoon_diverged{job=~"pontoon.*"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "The data of {{ $labels.instance }} differs from that of other members"
          description: "Its clients may have read wrong data. Run `pontoon doctor` to see since when, and whether it has repaired itself. Start any voter that is down, and check this machine's memory."

      - alert: PontoonDigestUnchecked
        expr: >-
          changes(pontoon_digest_checked_index{job=~"pontoon.*"}[5m]) == 0
          and on (job, instance) increase(etcd_server_proposals_applied_total{job=~"pontoon.*"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "No majority has confirmed the data of {{ $labels.instance }} for 15 minutes"
          description: "A divergence would go unnoticed. Run `pontoon doctor`, and check whether this member lags or cannot reach the voters."

      # The archiver reports to one member at a time, and a restarted member reports 0, so take the maximum. The
      # second condition keeps the alert quiet for a cluster that has had no archiver for a week.
      - alert: PontoonArchiveLag
        expr: >-
          max by (job) (pontoon_archived_revision{job=~"pontoon.*"})
          < max by (job) (etcd_debugging_mvcc_current_revision{job=~"pontoon.*"} offset 1m)
          and max by (job) (max_over_time(pontoon_archived_revision{job=~"pontoon.*"}[7d])) > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The archive is more than a minute behind the cluster"
          description: "Newer writes cannot be restored, and a compaction will leave a gap. Check the archiver's log and `pontoon archive status`."

      # A restarted member forgets the location, so the maximum covers a week.
      - alert: PontoonArchiveIncomplete
        expr: >-
          time() - max by (job, location) (max_over_time(pontoon_archive_complete_timestamp_seconds{job=~"pontoon.*"}[7d])) > 120
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The archive {{ $labels.location }} is not current"
          description: "Its archiver has stopped, cannot upload, or has no intact base. Check the archiver's log and `pontoon archive status`."

      - alert: PontoonArchiveBaseOld
        expr: >-
          min by (job, location) (pontoon_archive_base_age_seconds{job=~"pontoon.*"}) > 2 * 86400
          and on (job) max by (job) (changes(etcd_debugging_mvcc_current_revision{job=~"pontoon.*"}[1d])) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The newest base of the archive {{ $labels.location }} is more than two days old"
          description: "A restore gets slower, and no files expire. Check the archiver's log for failed bases."

      - alert: PontoonArchiveFailing
        expr: max by (job, location) (increase(pontoon_archive_failures_total{job=~"pontoon.*"}[10m])) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Operations on the archive {{ $labels.location }} keep failing"
          description: "The archiver's log names the operation and the cause."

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
          description: "Some revisions may not be restorable. `pontoon archive verify` lists them."

      - alert: PontoonWatchersBehind
        expr: etcd_debugging_mvcc_slow_watcher_total{job=~"pontoon.*"} > 0
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "{{ $value }} watchers of {{ $labels.instance }} don't keep up"
          description: "Their clients read too slowly."

      - alert: PontoonFilesNearlyUsed
        expr: process_open_fds{job=~"pontoon.*"} / process_max_fds{job=~"pontoon.*"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of the files it may have open"
          description: "Beyond that no connection is taken. Raise LimitNOFILE, or see who holds so many connections."

      - alert: PontoonRestarts
        expr: resets(process_cpu_seconds_total{job=~"pontoon.*"}[1h]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} was started {{ $value }} times within an hour"
          description: "Its log says why it ended."
