# promtool test rules rules_test.yml
#
# Each test simulates one problem on some of three members. It checks that the matching alert, and no related
# alert, fires at the expected time.
rule_files: [rules.yml]
evaluation_interval: 15s

tests:
  - name: a healthy cluster is quiet
    interval: 15s
    input_series:
      - {series: 'up{job="pontoon", instance="n1"}', values: '1x120'}
      - {series: 'up{job="pontoon", instance="n2"}', values: '1x120'}
      - {series: 'up{job="pontoon", instance="n3"}', values: '1x120'}
      - {series: 'pontoon_members{job="pontoon", instance="n1"}', values: '3x120'}
      - {series: 'pontoon_voters{job="pontoon", instance="n1"}', values: '3x120'}
      - {series: 'etcd_server_has_leader{job="pontoon", instance="n1"}', values: '1x120'}
      - {series: 'etcd_server_leader_changes_seen_total{job="pontoon", instance="n1"}', values: '1x60 2x60'}
      - {series: 'etcd_network_active_peers{job="pontoon", instance="n1", Local="a", Remote="b"}', values: '1x120'}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="pontoon", instance="n1", To="b", le="0.1"}', values: '0+10x120'}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="pontoon", instance="n1", To="b", le="+Inf"}', values: '0+10x120'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="pontoon", instance="n1", le="0.064"}', values: '0+10x120'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="pontoon", instance="n1", le="+Inf"}', values: '0+10x120'}
      - {series: 'etcd_server_slow_apply_total{job="pontoon", instance="n1"}', values: '7x120'}
      - {series: 'etcd_server_proposals_committed_total{job="pontoon", instance="n1"}', values: '0+9000x120'}
      - {series: 'etcd_server_proposals_applied_total{job="pontoon", instance="n1"}', values: '0+9000x120'}
      - {series: 'etcd_server_proposals_failed_total{job="pontoon", instance="n1"}', values: '0x60 3x60'}
      - {series: 'etcd_server_read_indexes_failed_total{job="pontoon", instance="n1"}', values: '0x60 3x60'}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="pontoon", instance="n1"}', values: '70x120'}
      - {series: 'etcd_server_quota_backend_bytes{job="pontoon", instance="n1"}', values: '100x120'}
      - {series: 'pontoon_alarm{job="pontoon", instance="n1", type="NOSPACE"}', values: '0x120'}
      - {series: 'pontoon_alarm{job="pontoon", instance="n1", type="CORRUPT"}', values: '0x120'}
      - {series: 'pontoon_diverged{job="pontoon", instance="n1"}', values: '0x120'}
      - {series: 'pontoon_other_cluster{job="pontoon", instance="n1"}', values: '0x120'}
      - {series: 'pontoon_damaged_versions{job="pontoon", instance="n1"}', values: '0x120'}
      - {series: 'pontoon_digest_checked_index{job="pontoon", instance="n1"}', values: '0+9000x120'}
      - {series: 'pontoon_certificate_expiry_timestamp_seconds{job="pontoon", instance="n1", port="client"}', values: '1300000x120'}
      - {series: 'grpc_server_handled_total{job="pontoon", instance="n1", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="OK"}', values: '0+10x120'}
      - {series: 'grpc_server_handled_total{job="pontoon", instance="n1", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="ResourceExhausted"}', values: '0x120'}
      - {series: 'grpc_server_handled_total{job="pontoon", instance="n1", grpc_service="etcdserverpb.KV", grpc_method="Range", grpc_code="DataLoss"}', values: '0x120'}
      - {series: 'etcd_debugging_mvcc_slow_watcher_total{job="pontoon", instance="n1"}', values: '0x50 3x10 0x60'}
      - {series: 'process_open_fds{job="pontoon", instance="n1"}', values: '50x120'}
      - {series: 'process_max_fds{job="pontoon", instance="n1"}', values: '1000x120'}
      - {series: 'process_cpu_seconds_total{job="pontoon", instance="n1"}', values: '0+1x60 0+1x60'}
    promql_expr_test: &quiet
      - {expr: 'ALERTS', eval_time: 5m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 16m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 30m, exp_samples: []}

  - name: a quota of 0 is none
    interval: 15s
    input_series:
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="pontoon", instance="n1"}', values: '70x120'}
      - {series: 'etcd_server_quota_backend_bytes{job="pontoon", instance="n1"}', values: '0x120'}
    promql_expr_test: *quiet

  - name: one member of three is down
    interval: 15s
    input_series:
      - {series: 'up{job="pontoon", instance="n1"}', values: '1x40'}
      - {series: 'up{job="pontoon", instance="n2"}', values: '1x40'}
      - {series: 'up{job="pontoon", instance="n3"}', values: '1x7 0x32'}
      - {series: 'pontoon_voters{job="pontoon", instance="n1"}', values: '3x40'}
      - {series: 'pontoon_voters{job="pontoon", instance="n3"}', values: '3x7 stale'}
      - {series: 'etcd_network_active_peers{job="pontoon", instance="n1", Local="a", Remote="b"}', values: '1x40'}
      - {series: 'etcd_network_active_peers{job="pontoon", instance="n1", Local="a", Remote="c"}', values: '1x7 0x32'}
    alert_rule_test:
      - alertname: PontoonMemberDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: pontoon, instance: n3}
            exp_annotations:
              summary: "n3 is down or unreachable"
              description: >-
                Prometheus cannot scrape this member. Check its process, its log and the network, and run `pontoon
                doctor` to check the quorum.
              runbook: docs/operating/troubleshooting.md#a-member-is-down
      - {alertname: PontoonNoMajority, eval_time: 5m, exp_alerts: []}
      - {alertname: PontoonMemberAlone, eval_time: 5m, exp_alerts: []}

  - name: two members of three are down
    interval: 15s
    input_series:
      - {series: 'up{job="pontoon", instance="n1"}', values: '1x40'}
      - {series: 'up{job="pontoon", instance="n2"}', values: '0x40'}
      - {series: 'up{job="pontoon", instance="n3"}', values: '0x40'}
      - {series: 'pontoon_voters{job="pontoon", instance="n1"}', values: '3x40'}
      - {series: 'etcd_server_has_leader{job="pontoon", instance="n1"}', values: '1x4 0x35'}
      - {series: 'etcd_network_active_peers{job="pontoon", instance="n1", Local="a", Remote="b"}', values: '1x8 0x31'}
      - {series: 'etcd_network_active_peers{job="pontoon", instance="n1", Local="a", Remote="c"}', values: '1x8 0x31'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="PontoonMemberDown", severity="warning"}', value: 2}
          - {labels: '{alertname="PontoonNoLeader", severity="critical"}', value: 1}
          - {labels: '{alertname="PontoonMemberAlone", severity="critical"}', value: 1}
          - {labels: '{alertname="PontoonPeerUnreachable", severity="warning"}', value: 2}
          - {labels: '{alertname="PontoonNoMajority", severity="critical"}', value: 1}

  - name: read replicas do not count towards the majority
    interval: 15s
    input_series:
      - {series: 'up{job="pontoon", instance="n1"}', values: '1x40'}
      - {series: 'up{job="pontoon", instance="n2"}', values: '0x40'}
      - {series: 'up{job="pontoon", instance="n3"}', values: '0x40'}
      - {series: 'up{job="pontoon", instance="r1"}', values: '1x40'}
      - {series: 'etcd_server_is_learner{job="pontoon", instance="n1"}', values: '0x40'}
      - {series: 'etcd_server_is_learner{job="pontoon", instance="r1"}', values: '1x40'}
      - {series: 'pontoon_voters{job="pontoon", instance="n1"}', values: '3x40'}
    promql_expr_test:
      - expr: count(ALERTS{alertname="PontoonNoMajority", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{}', value: 1}]

  - name: all members are down
    interval: 15s
    input_series:
      - {series: 'up{job="pontoon", instance="n1"}', values: '0x40'}
      - {series: 'up{job="pontoon", instance="n2"}', values: '0x40'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="PontoonMemberDown"}', value: 2}
          - {labels: '{alertname="PontoonNoMajority"}', value: 1}

  - name: a member is not scraped
    interval: 15s
    input_series:
      - {series: 'up{job="pontoon", instance="n1"}', values: '1x120'}
      - {series: 'up{job="pontoon", instance="n2"}', values: '1x120'}
      - {series: 'pontoon_members{job="pontoon", instance="n1"}', values: '3x120'}
      - {series: 'pontoon_members{job="pontoon", instance="n2"}', values: '3x120'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="PontoonMemberMissing"}', value: 1}

  - name: an archiver that moves to another member is not lagging
    interval: 15s
    input_series:
      - {series: 'etcd_debugging_mvcc_current_revision{job="pontoon", instance="n1"}', values: '100+10x80'}
      - {series: 'pontoon_archived_revision{job="pontoon", instance="n1"}', values: '95+10x20 0x60'}
      - {series: 'pontoon_archived_revision{job="pontoon", instance="n2"}', values: '0x28 385+10x51'}
      - {series: 'pontoon_archive_late{job="pontoon", instance="n1", location="a"}', values: '0x80'}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="PontoonArchiveLag", alertstate="firing"})', eval_time: 8m, exp_samples: []}
      - {expr: 'count(ALERTS{alertname="PontoonArchiveLag", alertstate="firing"})', eval_time: 19m, exp_samples: []}

  - name: an idle cluster is not lagging
    interval: 15s
    input_series:
      - {series: 'etcd_debugging_mvcc_current_revision{job="pontoon", instance="n1"}', values: '100x80'}
      - {series: 'pontoon_archived_revision{job="pontoon", instance="n1"}', values: '100x80'}
      - {series: 'pontoon_archive_late{job="pontoon", instance="n1", location="a"}', values: '0x80'}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="PontoonArchiveLag", alertstate="firing"})', eval_time: 19m, exp_samples: []}

  - name: a cluster without an archiver is not lagging
    interval: 15s
    input_series:
      - {series: 'etcd_debugging_mvcc_current_revision{job="pontoon", instance="n1"}', values: '100+10x80'}
      - {series: 'pontoon_archived_revision{job="pontoon", instance="n1"}', values: '0x80'}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="PontoonArchiveLag", alertstate="firing"})', eval_time: 19m, exp_samples: []}

  - name: a stopped archiver is lagging, also after the members restart
    interval: 15s
    input_series:
      - {series: 'etcd_debugging_mvcc_current_revision{job="pontoon", instance="n1"}', values: '100+10x80'}
      - {series: 'pontoon_archived_revision{job="pontoon", instance="n1"}', values: '95+10x20 295x29 0x30'}
      - {series: 'pontoon_archive_late{job="pontoon", instance="n1", location="a"}', values: '0x22 1x57'}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="PontoonArchiveLag", alertstate="firing"})', eval_time: 7m, exp_samples: []}
      - {expr: 'count(ALERTS{alertname="PontoonArchiveLag", alertstate="firing"})', eval_time: 11m, exp_samples: [{labels: '{}', value: 1}]}
      - {expr: 'count(ALERTS{alertname="PontoonArchiveLag", alertstate="firing"})', eval_time: 19m, exp_samples: [{labels: '{}', value: 1}]}

  - name: a location that has never been stored to alerts until it is retired
    interval: 15s
    input_series:
      - {series: 'etcd_debugging_mvcc_current_revision{job="pontoon", instance="n1"}', values: '100+10x80'}
      - {series: 'pontoon_archived_revision{job="pontoon", instance="n1"}', values: '0x80'}
      - {series: 'pontoon_archive_late{job="pontoon", instance="n1", location="a"}', values: '1x40 stale'}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname=~"PontoonArchive.*", alertstate="firing"})', eval_time: 9m, exp_samples: [{labels: '{}', value: 2}]}
      - {expr: 'count(ALERTS{alertname=~"PontoonArchive.*", alertstate="firing"})', eval_time: 12m, exp_samples: []}

  - name: a current archive does not hide one that has stopped, is failing, or has a new gap
    interval: 1m
    input_series:
      - {series: 'etcd_debugging_mvcc_current_revision{job="pontoon", instance="n1"}', values: '100+10x80'}
      - {series: 'pontoon_archive_late{job="pontoon", instance="n1", location="good"}', values: '0x80'}
      - {series: 'pontoon_archive_base_age_seconds{job="pontoon", instance="n1", location="good"}', values: '0+60x80'}
      - {series: 'pontoon_archive_failures_total{job="pontoon", instance="n1", location="good"}', values: '0x50 3x29'}
      - {series: 'pontoon_archive_gaps{job="pontoon", instance="n1", location="good"}', values: '1x80'}
      - {series: 'pontoon_archive_damaged_files{job="pontoon", instance="n1", location="good"}', values: '0x80'}
      - {series: 'pontoon_archive_late{job="pontoon", instance="n1", location="bad"}', values: '0x10 1x70'}
      - {series: 'pontoon_archive_base_age_seconds{job="pontoon", instance="n1", location="bad"}', values: '180000+60x80'}
      - {series: 'pontoon_archive_failures_total{job="pontoon", instance="n1", location="bad"}', values: '0+1x80'}
      - {series: 'pontoon_archive_gaps{job="pontoon", instance="n1", location="bad"}', values: '0x20 1x59'}
    promql_expr_test:
      - expr: count by (alertname, location) (ALERTS{alertstate="firing", alertname=~"PontoonArchive.*"})
        eval_time: 75m
        exp_samples:
          - {labels: '{alertname="PontoonArchiveIncomplete", location="bad"}', value: 1}
          - {labels: '{alertname="PontoonArchiveBaseOld", location="bad"}', value: 1}
          - {labels: '{alertname="PontoonArchiveFailing", location="bad"}', value: 1}
          - {labels: '{alertname="PontoonArchiveDamaged", location="bad"}', value: 1}

  - name: a mass delete alerts, but small deletes and a replaced member do not
    interval: 15s
    input_series:
      - {series: 'etcd_debugging_mvcc_keys_total{job="pontoon", instance="n1"}', values: '1000x10 700x90'}
      - {series: 'etcd_debugging_mvcc_keys_total{job="pontoon-small", instance="n1"}', values: '50x10 0x90'}
      - {series: 'etcd_debugging_mvcc_keys_total{job="pontoon-large", instance="n1"}', values: '9000x10 8700x90'}
      - {series: 'etcd_debugging_mvcc_keys_total{job="pontoon-large", instance="n2"}', values: '9000x10 0x90'}
    promql_expr_test:
      - expr: 'count by (alertname, job) (ALERTS{alertstate="firing"})'
        eval_time: 3m
        exp_samples: [{labels: '{alertname="PontoonMassDelete", job="pontoon"}', value: 1}]
      - {expr: 'ALERTS', eval_time: 20m, exp_samples: []}

  - name: deleting most of the store is critical
    interval: 15s
    input_series:
      - {series: 'etcd_debugging_mvcc_keys_total{job="pontoon", instance="n1"}', values: '1000x10 499x90'}
      - {series: 'etcd_debugging_mvcc_keys_total{job="pontoon-half", instance="n1"}', values: '1000x10 500x90'}
    promql_expr_test:
      - expr: 'count by (alertname, job) (ALERTS{alertstate="firing", severity="critical"})'
        eval_time: 3m
        exp_samples: [{labels: '{alertname="PontoonMostKeysDeleted", job="pontoon"}', value: 1}]

  - name: every problem inside a member alerts
    interval: 15s
    input_series:
      - {series: 'etcd_server_leader_changes_seen_total{job="pontoon", instance="n1"}', values: '0x80 1+1x40'}
      - {series: 'etcd_network_active_peers{job="pontoon", instance="n1", Local="a", Remote="b"}', values: '0x120'}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="pontoon", instance="n1", To="b", le="0.1"}', values: '0+1x120'}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="pontoon", instance="n1", To="b", le="0.4"}', values: '0+10x120'}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="pontoon", instance="n1", To="b", le="+Inf"}', values: '0+10x120'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="pontoon", instance="n1", le="0.064"}', values: '0+9x120'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="pontoon", instance="n1", le="0.512"}', values: '0+10x120'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="pontoon", instance="n1", le="+Inf"}', values: '0+10x120'}
      - {series: 'etcd_server_slow_apply_total{job="pontoon", instance="n1"}', values: '0+1x120'}
      - {series: 'etcd_server_proposals_committed_total{job="pontoon", instance="n1"}', values: '0+9000x120'}
      - {series: 'etcd_server_proposals_applied_total{job="pontoon", instance="n1"}', values: '0+100x120'}
      - {series: 'etcd_server_proposals_failed_total{job="pontoon", instance="n1"}', values: '0+1x120'}
      - {series: 'etcd_server_read_indexes_failed_total{job="pontoon", instance="n1"}', values: '0+1x120'}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="pontoon", instance="n1"}', values: '90x120'}
      - {series: 'etcd_server_quota_backend_bytes{job="pontoon", instance="n1"}', values: '100x120'}
      - {series: 'pontoon_alarm{job="pontoon", instance="n1", type="NOSPACE"}', values: '1x120'}
      - {series: 'pontoon_alarm{job="pontoon", instance="n2", type="NOSPACE"}', values: '1x120'}
      - {series: 'pontoon_alarm{job="pontoon", instance="n1", type="CORRUPT"}', values: '0x120'}
      - {series: 'pontoon_diverged{job="pontoon", instance="n1"}', values: '1x120'}
      - {series: 'pontoon_other_cluster{job="pontoon", instance="n1"}', values: '1x120'}
      - {series: 'pontoon_damaged_versions{job="pontoon", instance="n1"}', values: '1x120'}
      - {series: 'pontoon_digest_checked_index{job="pontoon", instance="n1"}', values: '7x120'}
      - {series: 'pontoon_certificate_expiry_timestamp_seconds{job="pontoon", instance="n1", port="client"}', values: '1300000x120'}
      - {series: 'pontoon_certificate_expiry_timestamp_seconds{job="pontoon", instance="n1", port="peer", kind="ca"}', values: '1200000x120'}
      - {series: 'grpc_server_handled_total{job="pontoon", instance="n1", grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_code="ResourceExhausted"}', values: '0+1x120'}
      - {series: 'grpc_server_handled_total{job="pontoon", instance="n1", grpc_service="etcdserverpb.KV", grpc_method="Range", grpc_code="DataLoss"}', values: '0+1x120'}
      - {series: 'etcd_debugging_mvcc_slow_watcher_total{job="pontoon", instance="n1"}', values: '2x120'}
      - {series: 'pontoon_memory_state_bytes{job="pontoon", instance="n1"}', values: '90x120'}
      - {series: 'pontoon_memory_state_limit_bytes{job="pontoon", instance="n1"}', values: '100x120'}
      - {series: 'pontoon_admission_wait_seconds_total{job="pontoon", instance="n2", pool="memory"}', values: '0+30x120'}
      - {series: 'pontoon_admission_wait_seconds_total{job="pontoon", instance="n3", pool="reads"}', values: '0+30x120'}
      - {series: 'process_open_fds{job="pontoon", instance="n1"}', values: '900x120'}
      - {series: 'process_max_fds{job="pontoon", instance="n1"}', values: '1000x120'}
      - {series: 'process_cpu_seconds_total{job="pontoon", instance="n1"}', values: '5 6 1 2 3 1 2 1 2x112'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 28m
        exp_samples:
          - {labels: '{alertname="PontoonLeaderChanges", severity="warning"}', value: 1}
          - {labels: '{alertname="PontoonPeerUnreachable", severity="warning"}', value: 1}
          - {labels: '{alertname="PontoonSlowPeer", severity="warning"}', value: 1}
          - {labels: '{alertname="PontoonSlowFsync", severity="warning"}', value: 1}
          - {labels: '{alertname="PontoonSlowApply", severity="warning"}', value: 1}
          - {labels: '{alertname="PontoonApplyBehind", severity="warning"}', value: 1}
          - {labels: '{alertname="PontoonProposalsFailing", severity="warning"}', value: 1}
          - {labels: '{alertname="PontoonReadsFailing", severity="warning"}', value: 1}
          - {labels: '{alertname="PontoonMemoryShort", severity="warning"}', value: 2}
          - {labels: '{alertname="PontoonQuotaNearlyUsed", severity="warning"}', value: 1}
          - {labels: '{alertname="PontoonAlarm", severity="critical"}', value: 1}
          - {labels: '{alertname="PontoonCertificateExpires", severity="warning"}', value: 1}
          - {labels: '{alertname="PontoonWritesRefused", severity="critical"}', value: 1}
          - {labels: '{alertname="PontoonCorrupt", severity="critical"}', value: 1}
          - {labels: '{alertname="PontoonOtherCluster", severity="critical"}', value: 1}
          - {labels: '{alertname="PontoonDiverged", severity="critical"}', value: 1}
          - {labels: '{alertname="PontoonDamagedVersions", severity="critical"}', value: 1}
          - {labels: '{alertname="PontoonDigestUnchecked", severity="warning"}', value: 1}
          - {labels: '{alertname="PontoonWatchersBehind", severity="info"}', value: 1}
          - {labels: '{alertname="PontoonFilesNearlyUsed", severity="warning"}', value: 1}
          - {labels: '{alertname="PontoonRestarts", severity="warning"}', value: 1}
      # The alerts' message templates are expanded.
      - {expr: 'count(ALERTS{alertname="PontoonSlowPeer", To="b", instance="n1"})', eval_time: 28m, exp_samples: [{labels: '{}', value: 1}]}
      - {expr: 'count(ALERTS{alertname="PontoonAlarm", type="NOSPACE"})', eval_time: 28m, exp_samples: [{labels: '{}', value: 1}]}
      - {expr: 'count(ALERTS{alertname="PontoonCertificateExpires", port="peer", kind="ca"})', eval_time: 28m, exp_samples: [{labels: '{}', value: 1}]}
