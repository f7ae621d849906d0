# Prometheus alert rules. They assume one scrape job for the masters of each cluster; see docs/monitoring.md.
groups:
  - name: mooncake
    rules:
      - alert: MooncakeMastersAbsent
        expr: >-
          absent(master_raft_term)
          or (group by (job) (last_over_time(master_raft_term[1d])) unless group by (job) (master_raft_term))
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: No master can be scraped
          description: Start the masters, or fix the scrape configuration.

      - alert: MooncakeNoQuorum
        expr: max by (job) (master_has_quorum) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The masters have no quorum
          description: Nothing can be changed until a majority is back. Run mooncakectl doctor.

      - alert: MooncakeClusterSplit
        expr: >-
          count by (job) (master_is_leader == 1 and master_has_quorum == 1) > 1
          or max by (job) (master_recovery_epoch) != min by (job) (master_recovery_epoch)
          or max by (job) (master_member_problem{code="cluster_split"}) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The masters have split into two clusters
          description: Run mooncakectl doctor with every master as an endpoint. It says how to keep either cluster.

      # A cluster of one never had any tolerance.
      - alert: MooncakeNoFailureTolerance
        expr: max by (job) (master_failure_tolerance) == 0 and max by (job) (master_raft_voters) > 1
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: One more failed master would cost the quorum
          description: Restart no master. Repair or replace the one that mooncakectl cluster status names.

      - alert: MooncakeNodesCutOff
        expr: max by (job) (master_cut_off_nodes) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} nodes are running but cannot reach the leader"
          description: mooncakectl cluster status names them. Check the firewall, routes and DNS between them and the leader.

      - alert: MooncakeSlowCommits
        expr: histogram_quantile(0.99, sum by (job, le) (rate(master_commit_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Over 1% of writes take more than 500 ms to commit
          description: Check the masters' sync latency, the network between them, and their CPU limits.

      - alert: MooncakeSlowDisk
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(master_sync_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Over 1% of the syncs of master {{ $labels.instance }} take more than 250 ms
          description: Give its data directory an SSD that it does not share with models or logs.

      # Other programs export process_* too.
      - alert: MooncakeMasterLowOnDescriptors
        expr: process_open_fds > 0.8 * process_max_fds and on (job, instance) master_raft_term
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Master {{ $labels.instance }} uses over 80% of its file descriptors
          description: Raise its limit (LimitNOFILE), or find the caller that leaks connections.

      - alert: MooncakeMasterMemoryHigh
        expr: process_resident_memory_bytes > 2 * 2^30 and on (job, instance) master_raft_term
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Master {{ $labels.instance }} uses over 2 GiB of memory
          description: Check its memory limit. Shorten --job-retention-s, or remove retired nodes and unused models.

      - alert: MooncakeMasterDataLarge
        expr: master_data_bytes > 4 * 2^30
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The data directory of master {{ $labels.instance }} is over 4 GiB
          description: Check its free space, and its log for snapshots that fail.

      # The range outlasts the replacement of the master that was told of the backup.
      - alert: MooncakeBackupOld
        expr: time() - max by (job) (max_over_time(master_last_backup_timestamp_seconds[1d])) > 86400
        for: 2h
        labels: { severity: warning }
        annotations:
          summary: No backup has been saved for over a day
          description: Schedule mooncakectl cluster snapshot save, or find out why it fails.

      - alert: MooncakeMasterDown
        expr: count by (job) (master_raft_term) < max by (job) (master_raft_voters)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A master is down
          description: Another failure may cost the quorum. mooncakectl doctor names the master.

      - alert: MooncakeMasterNotReady
        expr: master_service_ready == 0 and on (job) max by (job) (master_has_quorum) == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: Master {{ $labels.instance }} is not ready
          description: It lags or cannot reach the leader. Read its /readyz and its log.

      - alert: MooncakeRedundancyLost
        expr: max by (job, member, code) (master_member_problem{code!="cluster_split"}) == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: Master {{ $labels.member }} has the problem {{ $labels.code }}
          description: Another failure may cost the quorum. mooncakectl cluster status gives the cause and the remedy.

      - alert: MooncakeLogLinesDropped
        expr: >-
          increase(master_log_dropped_lines_total[10m]) > 0
          or increase(mooncake_client_log_dropped_lines_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: The log of {{ $labels.instance }} is losing lines
          description: Restart the journal or container runtime that reads its standard error, or free its disk.

      - alert: MooncakeAuditEntriesLost
        expr: >-
          increase(master_audit_log_lost_entries_total[1h]) > 0
          or increase(mooncake_client_access_log_lost_entries_total[1h]) > 0
        labels: { severity: critical }
        annotations:
          summary: The audit or access log of {{ $labels.instance }} is losing entries
          description: Check that file's disk and permissions. The entries went to standard error instead.

      - alert: MooncakeFrequentElections
        expr: max by (job) (increase(master_leader_changes_total[10m])) > 4
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: The leader keeps changing
          description: Check disk and network latency, CPU steal and the election timers.

      - alert: MooncakeMasterStalling
        expr: increase(master_stalls_total[10m]) > 2
        labels: { severity: warning }
        annotations:
          summary: Master {{ $labels.instance }} keeps pausing for over a second
          description: Check memory pressure, CPU limits and its disk.

      - alert: MooncakeClockSkew
        expr: abs(master_clock_offset_seconds) > 30
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The clock of master {{ $labels.instance }} differs from cluster time by over 30 s
          description: Enable NTP there. If every master reports this, run `mooncakectl doctor`.

      - alert: MooncakeForwardingFails
        expr: rate(master_forward_failures_total[2m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Master {{ $labels.instance }} cannot forward requests
          description: Check the leader's advertised HTTP address and the firewall.

      - alert: MooncakeApiErrors
        expr: >-
          sum by (job) (rate(master_http_requests_total{path=~"/api/.*",status=~"429|5.."}[5m]))
          / sum by (job) (rate(master_http_requests_total{path=~"/api/.*"}[5m])) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Over 5% of API requests fail
          description: For 429, reduce polling. For 5xx, read the masters' logs.

      - alert: MooncakeNodesDown
        expr: min by (job) (mooncake_nodes{status="down"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Nodes are down
          description: Start them, or remove retired ones with mooncakectl nodes remove.

      - alert: MooncakeJobsFailing
        expr: min by (job) (mooncake_jobs{status="failed"} - mooncake_jobs{status="failed"} offset 15m) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: A job failed in the last 15 minutes
          description: Run mooncakectl jobs list --status failed.

      - alert: MooncakeModelsLost
        expr: min by (job) (mooncake_lost_models) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} protected model versions have no intact copy left"
          description: Run mooncakectl models list. Distribute them again, or delete them.

      # The reasons of WaitReason::is_blocked. The range bridges elections, and the start of each new attempt.
      - alert: MooncakePlacementsBlocked
        expr: >-
          sum by (job) (max_over_time(mooncake_waiting_placements{
          reason=~"peer_certificate|peer_refused|peer_connection|source_backoff|node_offline|space|retry"}[2m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Transfers have been blocked for 10 minutes
          description: Run mooncakectl doctor. mooncakectl jobs get shows the cause on each node.

      - alert: MooncakePinShortOfNodes
        expr: max by (job, pin) (mooncake_pin_wanted_nodes - mooncake_pin_ready_nodes) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: Pin {{ $labels.pin }} lacks its current version on {{ $value }} nodes
          description: Run mooncakectl pin list, which says what each pin is waiting for.

      - alert: MooncakePinUpdateStalled
        expr: max by (job, pin) (mooncake_pin_update_age_seconds) > 2 * 3600
        labels: { severity: warning }
        annotations:
          summary: An update of pin {{ $labels.pin }} has been pending for over two hours
          description: Run mooncakectl pin list. Fix or cordon the nodes that it waits for, lower --min-ready, or roll back.

      - alert: MooncakePinDegraded
        expr: max by (job, pin) (mooncake_pin_degraded) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: The rollout of pin {{ $labels.pin }} has stopped or spent its budget, or all of its engines are down
          description: Run mooncakectl doctor. Roll back, or fix the engines and run mooncakectl pin update NAME --resume-reloads.

      # The range bridges elections, and the restarts of an engine that keeps crashing.
      - alert: MooncakeEnginesDown
        expr: max by (job, pin) (max_over_time(mooncake_pin_down_engines[2m])) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: Pin {{ $labels.pin }} has had engines down for 30 minutes
          description: Run mooncakectl pin list, then mooncakectl pin get NAME, which shows their nodes and errors.

      # A token that lasts under 4 hours expires before this fires.
      - alert: MooncakeTokensExpiring
        expr: min by (job) (mooncake_expiring_tokens) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} API tokens expire soon"
          description: Run mooncakectl token list. Create replacements, and revoke the old tokens.

      - alert: MooncakeNodeDisconnected
        expr: mooncake_client_session_registered == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.instance }} has no session with the leader
          description: Read its /readyz, and check its --masters, secret and certificate.

      - alert: MooncakeStoreReadOnly
        expr: mooncake_client_store_writable == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Node {{ $labels.instance }} cannot write to its store
          description: Check the permissions of its --root, and the kernel log for disk errors.

      - alert: MooncakeStoreAlmostFull
        expr: >-
          mooncake_client_store_available_bytes
          <= 0.05 * (mooncake_client_store_available_bytes + mooncake_client_store_used_bytes)
          unless mooncake_client_store_evicts == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The store of node {{ $labels.instance }} is 95% full
          description: Delete models, start the node with --evict, or add space.

      - alert: MooncakeDiskNearLimit
        expr: >-
          mooncake_client_store_available_bytes < 0.05 * mooncake_client_disk_capacity_bytes
          and mooncake_client_disk_free_bytes < 0.25 * mooncake_client_disk_capacity_bytes
          unless mooncake_client_store_evicts == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: New models may take less than 5% more of the disk of node {{ $labels.instance }}
          description: Free other files or delete models, before transfers fail or a kubelet evicts pods.

      - alert: MooncakeStoreOverLimit
        expr: mooncake_client_store_deficit_bytes > 0 and mooncake_client_store_evicts == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.instance }} cannot evict enough to stay within --min-free or --max-store-size
          description: Free other files on its disk, or delete models. mooncakectl models get says what keeps each one.

      - alert: MooncakeFilesDamaged
        expr: increase(mooncake_client_damaged_files_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.instance }} found damaged model files
          description: They are repaired automatically. Check its disk, and what else writes there.

      - alert: MooncakeCertificateExpiring
        expr: >-
          (master_tls_certificate_expiry_timestamp_seconds or mooncake_client_tls_certificate_expiry_timestamp_seconds)
          - time() < 14 * 86400
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The certificate of {{ $labels.instance }} expires within 14 days
          description: Renew it with mooncakectl certs issue. No restart is needed.

      - alert: MooncakeCertificateExpiryImminent
        expr: >-
          (master_tls_certificate_expiry_timestamp_seconds or mooncake_client_tls_certificate_expiry_timestamp_seconds)
          - time() < 86400
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The certificate of {{ $labels.instance }} expires within a day
          description: New connections will fail. Renew it with mooncakectl certs issue.
