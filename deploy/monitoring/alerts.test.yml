# For promtool test rules. Each fault begins after minute 5; before that, its alert must not even be pending.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - { series: 'master_raft_term{job="m",instance="a"}', values: 1x5 stale }
      - { series: 'master_raft_term{job="other"}', values: 1x30 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeMastersAbsent"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeMastersAbsent",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'master_has_quorum{job="m",instance="a"}', values: 1x5 0x25 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeNoQuorum"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeNoQuorum",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'master_raft_voters{job="m",instance="a"}', values: 2x30 }
      - { series: 'master_raft_term{job="m",instance="a"}', values: 1x30 }
      - { series: 'master_raft_term{job="m",instance="b"}', values: 1x5 stale }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeMasterDown"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeMasterDown",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'master_service_ready{job="m",instance="a"}', values: 1x5 0x25 }
      - { series: 'master_has_quorum{job="m",instance="b"}', values: 1x30 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeMasterNotReady"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeMasterNotReady",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m",instance="a"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'master_leader_changes_total{job="m",instance="a"}', values: 1 2 3x3 4+1x25 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeFrequentElections"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeFrequentElections",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'master_stalls_total{job="m",instance="a"}', values: 0 1x4 2+1x25 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeMasterStalling"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeMasterStalling",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m",instance="a"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'master_clock_offset_seconds{job="m",instance="a"}', values: 30x5 -31x25 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeClockSkew"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeClockSkew",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m",instance="a"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'master_forward_failures_total{job="m",instance="a"}', values: 0 9x4 9+9x25 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeForwardingFails"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeForwardingFails",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m",instance="a"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'master_http_requests_total{job="m",path="/api/v1/nodes",status="200"}', values: 0+100x30 }
      - { series: 'master_http_requests_total{job="m",path="/api/v1/nodes",status="429"}', values: 0+1x5 9+50x25 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeApiErrors"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeApiErrors",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'mooncake_nodes{job="m",status="down"}', values: 0x5 1x25 }
      - { series: 'mooncake_nodes{job="m",status="up"}', values: 3x30 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeNodesDown"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeNodesDown",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'mooncake_jobs{job="m",status="failed"}', values: 4x20 5x10 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeJobsFailing"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeJobsFailing",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'mooncake_client_session_registered{job="n",instance="a"}', values: 1 0 1x3 0x25 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeNodeDisconnected"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeNodeDisconnected",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="n",instance="a"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'mooncake_client_store_writable{job="n",instance="a"}', values: 1x5 0x25 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeStoreReadOnly"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeStoreReadOnly",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="n",instance="a"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'mooncake_client_store_available_bytes{job="n",instance="a"}', values: 6x5 4x25 }
      - { series: 'mooncake_client_store_used_bytes{job="n",instance="a"}', values: 95x30 }
      - { series: 'mooncake_client_store_available_bytes{job="n",instance="evicts"}', values: 4x30 }
      - { series: 'mooncake_client_store_used_bytes{job="n",instance="evicts"}', values: 95x30 }
      - { series: 'mooncake_client_store_evicts{job="n",instance="evicts"}', values: 1x30 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeStoreAlmostFull"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeStoreAlmostFull",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="n",instance="a"}', value: 1 }]

  # With --min-free 20%, it fires at 25% free. A small --max-store-size on an empty disk does not count.
  - interval: 1m
    input_series:
      - { series: 'mooncake_client_store_available_bytes{job="n",instance="a"}', values: 6x5 4x25 }
      - { series: 'mooncake_client_disk_free_bytes{job="n",instance="a"}', values: 26x5 24x25 }
      - { series: 'mooncake_client_disk_capacity_bytes{job="n",instance="a"}', values: 100x30 }
      - { series: 'mooncake_client_store_available_bytes{job="n",instance="small"}', values: 4x30 }
      - { series: 'mooncake_client_disk_free_bytes{job="n",instance="small"}', values: 90x30 }
      - { series: 'mooncake_client_disk_capacity_bytes{job="n",instance="small"}', values: 100x30 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeDiskNearLimit"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeDiskNearLimit",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="n",instance="a"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'mooncake_client_store_deficit_bytes{job="n",instance="a"}', values: 0x5 4x25 }
      - { series: 'mooncake_client_store_evicts{job="n",instance="a"}', values: 1x30 }
      - { series: 'mooncake_client_store_deficit_bytes{job="n",instance="keeps"}', values: 4x30 }
      - { series: 'mooncake_client_store_evicts{job="n",instance="keeps"}', values: 0x30 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeStoreOverLimit"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeStoreOverLimit",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="n",instance="a"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'mooncake_lost_models{job="m",instance="a"}', values: 0x5 1x25 }
      - { series: 'mooncake_lost_models{job="m",instance="behind"}', values: 1x30 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeModelsLost"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job) (ALERTS{alertname="MooncakeModelsLost",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'mooncake_client_damaged_files_total{job="n",instance="a"}', values: 2x5 3x25 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeFilesDamaged"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeFilesDamaged",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="n",instance="a"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'master_tls_certificate_expiry_timestamp_seconds{job="m",instance="a"}', values: 1300000x5 1200000x25 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeCertificateExpiring"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeCertificateExpiring",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m",instance="a"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'mooncake_client_tls_certificate_expiry_timestamp_seconds{job="n",instance="a"}', values: 90000x5 80000x25 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeCertificateExpiryImminent"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeCertificateExpiryImminent",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="n",instance="a"}', value: 1 }]

  - interval: 1m
    input_series:
      # The reason and the leader change, with a gap between them.
      - { series: 'mooncake_waiting_placements{job="m",instance="a",reason="peer_refused"}', values: 0x5 1x5 0x18 }
      - { series: 'mooncake_waiting_placements{job="m",instance="b",reason="retry"}', values: 0x12 1x17 }
      - { series: 'mooncake_waiting_placements{job="busy",reason="queued"}', values: 9x30 }
      - { series: 'mooncake_waiting_placements{job="brief",reason="source_backoff"}', values: 0x9 1x5 0x14 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakePlacementsBlocked"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job) (ALERTS{alertname="MooncakePlacementsBlocked",alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{job="m"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'mooncake_expiring_tokens{job="m",instance="a"}', values: 0x5 1x70 }
      - { series: 'mooncake_expiring_tokens{job="m",instance="behind"}', values: 1x76 }
      - { series: 'mooncake_expiring_tokens{job="short-lived"}', values: 0x15 1x60 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeTokensExpiring"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job) (ALERTS{alertname="MooncakeTokensExpiring",alertstate="firing"})
        eval_time: 70m
        exp_samples: [{ labels: '{job="m"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'master_member_problem{job="m",member="2",code="master_stuck"}', values: _x6 1x25 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeRedundancyLost"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeRedundancyLost",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'master_log_dropped_lines_total{job="m",instance="a"}', values: 0x5 1+1x25 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeLogLinesDropped"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeLogLinesDropped",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m",instance="a"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'master_audit_log_lost_entries_total{job="m",instance="a"}', values: 0x5 1x25 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeAuditEntriesLost"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeAuditEntriesLost",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m",instance="a"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'mooncake_pin_wanted_nodes{job="m",instance="a",pin="chat"}', values: 3x80 }
      - { series: 'mooncake_pin_ready_nodes{job="m",instance="a",pin="chat"}', values: 3x5 2x75 }
      - { series: 'mooncake_pin_update_age_seconds{job="m",instance="a",pin="chat"}', values: 3600+60x80 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname=~"MooncakePin.*",alertstate="firing"}', eval_time: 55m, exp_samples: [] }
      - expr: sum by (pin) (ALERTS{alertname="MooncakePinShortOfNodes",alertstate="firing"})
        eval_time: 75m
        exp_samples: [{ labels: '{pin="chat"}', value: 1 }]
      - expr: sum by (pin) (ALERTS{alertname="MooncakePinUpdateStalled",alertstate="firing"})
        eval_time: 75m
        exp_samples: [{ labels: '{pin="chat"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'master_is_leader{job="m",instance="a"}', values: 1x30 }
      - { series: 'master_has_quorum{job="m",instance="a"}', values: 1x30 }
      - { series: 'master_is_leader{job="m",instance="b"}', values: 1x30 }
      - { series: 'master_has_quorum{job="m",instance="b"}', values: 0x5 1x25 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeClusterSplit"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeClusterSplit",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'master_recovery_epoch{job="m",instance="a"}', values: 0x30 }
      - { series: 'master_recovery_epoch{job="m",instance="b"}', values: 0x5 1x25 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeClusterSplit"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeClusterSplit",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'master_member_problem{job="m",instance="a",member="2",code="cluster_split"}', values: _x6 1x24 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeClusterSplit"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeClusterSplit",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'master_failure_tolerance{job="m",instance="a"}', values: 1x5 0x25 }
      - { series: 'master_raft_voters{job="m",instance="a"}', values: 3x30 }
      - { series: 'master_failure_tolerance{job="single"}', values: 0x30 }
      - { series: 'master_raft_voters{job="single"}', values: 1x30 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeNoFailureTolerance"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeNoFailureTolerance",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'master_cut_off_nodes{job="m",instance="a"}', values: 0x5 2x25 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeNodesCutOff"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeNodesCutOff",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'master_commit_seconds_bucket{job="m",instance="a",le="0.128"}', values: 0+100x5 500x25 }
      - { series: 'master_commit_seconds_bucket{job="m",instance="a",le="1.024"}', values: 0+100x30 }
      - { series: 'master_commit_seconds_bucket{job="m",instance="a",le="+Inf"}', values: 0+100x30 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeSlowCommits"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeSlowCommits",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'master_sync_seconds_bucket{job="m",instance="a",le="0.128"}', values: 0+100x5 500x25 }
      - { series: 'master_sync_seconds_bucket{job="m",instance="a",le="1.024"}', values: 0+100x30 }
      - { series: 'master_sync_seconds_bucket{job="m",instance="a",le="+Inf"}', values: 0+100x30 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeSlowDisk"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeSlowDisk",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m",instance="a"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'master_raft_term{job="m",instance="a"}', values: 1x30 }
      - { series: 'process_max_fds{job="m",instance="a"}', values: 1000x30 }
      - { series: 'process_open_fds{job="m",instance="a"}', values: 800x5 801x25 }
      - { series: 'process_max_fds{job="other"}', values: 1000x30 }
      - { series: 'process_open_fds{job="other"}', values: 999x30 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeMasterLowOnDescriptors"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeMasterLowOnDescriptors",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m",instance="a"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'master_raft_term{job="m",instance="a"}', values: 1x30 }
      - { series: 'process_resident_memory_bytes{job="m",instance="a"}', values: 2e9x5 3e9x25 }
      - { series: 'process_resident_memory_bytes{job="other"}', values: 9e9x30 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeMasterMemoryHigh"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeMasterMemoryHigh",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m",instance="a"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'master_data_bytes{job="m",instance="a"}', values: 4e9x5 5e9x25 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeMasterDataLarge"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeMasterDataLarge",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{ labels: '{job="m",instance="a"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'master_last_backup_timestamp_seconds{job="m",instance="a"}', values: 60x1600 }
      - { series: 'master_last_backup_timestamp_seconds{job="m",instance="b"}', values: 0x1600 }
      - { series: 'master_last_backup_timestamp_seconds{job="regular"}', values: 0+60x1600 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="MooncakeBackupOld"}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (job, instance) (ALERTS{alertname="MooncakeBackupOld",alertstate="firing"})
        eval_time: 1570m
        exp_samples: [{ labels: '{job="m"}', value: 1 }]

  # The leader changes at minute 20. The pin "brief" recovers in time.
  - interval: 1m
    input_series:
      - { series: 'mooncake_pin_degraded{job="m",instance="a",pin="chat"}', values: 0x5 1x13 stale }
      - { series: 'mooncake_pin_degraded{job="m",instance="a",pin="brief"}', values: 0x8 1 1 0x8 stale }
      - { series: 'mooncake_pin_down_engines{job="m",instance="a",pin="chat"}', values: 0x5 1x13 stale }
      - { series: 'mooncake_pin_down_engines{job="m",instance="b",pin="chat"}', values: _x21 1x20 }
      - { series: 'mooncake_pin_down_engines{job="m",instance="b",pin="brief"}', values: _x21 1x18 0 }
    promql_expr_test:
      - { expr: 'ALERTS{pin!=""}', eval_time: 5m, exp_samples: [] }
      - expr: sum by (pin) (ALERTS{alertname="MooncakePinDegraded",alertstate="firing"})
        eval_time: 10m
        exp_samples: [{ labels: '{pin="chat"}', value: 1 }]
      - expr: sum by (pin) (ALERTS{alertname="MooncakeEnginesDown",alertstate="firing"})
        eval_time: 40m
        exp_samples: [{ labels: '{pin="chat"}', value: 1 }]
