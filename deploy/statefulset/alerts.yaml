# `critical` should page somebody, `warning` can wait until the morning. `runbook` names the section that says what to do.
# The chart replaces "prefixd" in the names of jobs by that of the release, and limits `absent` to the release.
# Outside Kubernetes, there are no labels `pod` and `namespace`, so the alerts name the `instance` and the `job`.
groups:
  - name: prefixd-clients
    rules:
      - alert: PrefixdNoReadyNode
        expr: max by (namespace, job) (prefixd_ready) == 0 or absent(prefixd_ready)
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: prefixd {{ with $labels.namespace }}in {{ . }} {{ end }}has no ready node
          description: Gateways get no hints. The pods are missing, pending or unready, or Prometheus can't reach them.
          runbook: docs/troubleshoot.md#node-down-or-not-ready
      # The findings cover wrong tokens and invalid messages, but only while no other caller is served.
      - alert: PrefixdLookupsFail
        expr: >-
          max by (namespace, job) (prefixd_findings{code="lookups_failing",severity="failing"}) > 0
          or sum by (namespace, job) (rate(prefixd_grpc_results_total{kind="lookup",code=~"TIMEOUT|CANCELLED|RESOURCE_EXHAUSTED|INTERNAL"}[2m]))
          > 0.1 * sum by (namespace, job) (rate(prefixd_grpc_results_total{kind="lookup",code="OK"}[2m]))
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: Lookups on prefixd in {{ or $labels.namespace $labels.job }} fail or time out
          description: Gateways route without hints. prefixd_grpc_results_total has the codes.
          runbook: docs/troubleshoot.md#calls-fail
      - alert: PrefixdLookupsSlow
        expr: histogram_quantile(0.95, sum by (namespace, job, pod, instance, le) (rate(prefixd_lookup_latency_seconds_bucket[5m]))) > 0.025
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 5% of the lookups on prefixd node {{ or $labels.pod $labels.instance }} take {{ $value | humanizeDuration }} or more
          description: Every request of a gateway waits for its lookup.
          runbook: docs/troubleshoot.md#calls-fail
      - alert: PrefixdReportsFail
        expr: >-
          max by (namespace, job) (prefixd_findings{code=~"reports_failing|writes_uncommitted",severity="writes_down"}) > 0
          or sum by (namespace, job) (rate(prefixd_grpc_results_total{kind="report",code=~"UNAVAILABLE|CANCELLED|DEADLINE_EXCEEDED|RESOURCE_EXHAUSTED|INTERNAL"}[2m]))
          > 0.5 * sum by (namespace, job) (rate(prefixd_grpc_results_total{kind="report",code="OK"}[2m]))
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: Reports to prefixd in {{ or $labels.namespace $labels.job }} fail
          description: Lookups are answered from an index that becomes stale. prefixd_grpc_results_total has the codes.
          runbook: docs/troubleshoot.md#calls-fail
      - alert: PrefixdHintsLost
        expr: >-
          sum by (namespace, job) (rate(prefixd_lookup_prompt_tokens_total{kind="matched"}[10m]))
          / sum by (namespace, job) (rate(prefixd_lookup_prompt_tokens_total{kind="asked"}[10m]))
          < 0.25 * sum by (namespace, job) (rate(prefixd_lookup_prompt_tokens_total{kind="matched"}[1d]))
          / sum by (namespace, job) (rate(prefixd_lookup_prompt_tokens_total{kind="asked"}[1d]))
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Lookups on prefixd in {{ or $labels.namespace $labels.job }} match only {{ $value | humanizePercentage }} of their tokens
          description: That is less than a quarter of the last day's share, so engines compute more of the prompts.
          runbook: docs/troubleshoot.md#hints-lost
  - name: prefixd-cluster
    rules:
      - alert: PrefixdNoLeader
        expr: >-
          count by (namespace, job) (prefixd_findings{code=~"no_cluster|no_quorum|no_leader"})
          == count by (namespace, job) (prefixd_ready)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: prefixd in {{ or $labels.namespace $labels.job }} has no leader
          description: Writes fail with UNAVAILABLE. Lookups are still answered, from data that gets stale. No acknowledged write is lost.
          runbook: docs/troubleshoot.md#no-leader
      - alert: PrefixdLeaderChurn
        expr: max by (namespace, job) (increase(prefixd_raft_leader_changes_total[15m])) > 5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: prefixd in {{ or $labels.namespace $labels.job }} changed its leader {{ $value | humanize }} times in 15 minutes
          description: Each change delays writes. Usual causes are a slow disk, too little CPU, or packet loss.
          runbook: docs/troubleshoot.md#leader-churn
      - alert: PrefixdQuorumMargin
        expr: max by (namespace, job) (prefixd_raft_quorum_margin) < 1 and max by (namespace, job) (prefixd_raft_members{kind="voter"}) > 2
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: prefixd in {{ or $labels.namespace $labels.job }} can lose no further node
          description: A node is down, unreachable or still catching up. Writes stop if another one fails.
          runbook: docs/troubleshoot.md#node-down-or-not-ready
      - alert: PrefixdDigestMismatch
        expr: prefixd_diverged > 0
        labels: { severity: critical }
        annotations:
          summary: The state of prefixd node {{ or $labels.pod $labels.instance }} differs from the majority
          description: Their digests at the same log index differ. This is a bug or corrupted memory. The node keeps serving, and may give wrong hints.
          runbook: docs/troubleshoot.md#digest-mismatch
      - alert: PrefixdMemberLags
        expr: max by (namespace, job, member) (prefixd_raft_member_lag_entries) > 5000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: prefixd member {{ $labels.member }} in {{ or $labels.namespace $labels.job }} is {{ $value | humanize }} log entries behind
          description: A quorum can't use it until it has caught up.
          runbook: docs/troubleshoot.md#member-lags
      - alert: PrefixdNodeStale
        expr: max by (namespace, job, pod, instance) (prefixd_stale_seconds) > 10
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The index of prefixd node {{ or $labels.pod $labels.instance }} is more than 10 s behind the cluster
          description: Its lookups miss recent reports. The node is cut off, or receives or applies the log too slowly.
          runbook: docs/troubleshoot.md#member-lags
      - alert: PrefixdIndexIncomplete
        expr: max by (namespace, job, code) (prefixd_findings{code=~"blocks_unplaced|blocks_missing"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The index in {{ or $labels.namespace $labels.job }} lacks blocks that the engines hold
          description: Gateways miss cached prompts. prefixd ctl status names the replicas and the fix.
          runbook: docs/troubleshoot.md#hits-are-too-few
      # These findings end after four minutes, when the engines are assumed to be gone.
      - alert: PrefixdEnginesSilent
        expr: max by (namespace, job) (prefixd_findings{code=~"engines_silent|all_engines_silent|sidecars_missing"}) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: Engines have stopped reporting to prefixd in {{ or $labels.namespace $labels.job }}
          description: If they still run, lookups miss their caches. prefixd doctor names the engines that still answer.
          runbook: docs/troubleshoot.md#hints-lost
      # Covers every finding that has no alert of its own, except those of a fleet that was scaled to zero.
      - alert: PrefixdFinding
        expr: >-
          max by (namespace, job, code) (prefixd_findings{
          severity=~"degraded|no_hints",
          code!~"node_not_ready|disk_problem|data_moved_aside|index_full",
          code!~"digest_mismatch|slow_disk|blocks_unplaced|blocks_missing",
          code!~"certificate_expiring|certificate_expired|file_rejected|settings_rejected",
          code!~"blind_routing|pool_saturated|engines_silent|all_engines_silent|sidecars_missing",
          code!~"no_engines|no_ready_pods|all_engines_stopped"
          }) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: prefixd in {{ or $labels.namespace $labels.job }} reports the finding {{ $labels.code }}
          description: prefixd ctl status describes the problem and its fix.
          runbook: docs/troubleshoot.md#other-findings
      - alert: PrefixdRequestsFail
        expr: max by (namespace, job) (prefixd_findings{severity="failing",code!="lookups_failing"}) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Clients of prefixd in {{ or $labels.namespace $labels.job }} get errors
          description: More than 5% of a model's requests fail, or clients refuse the certificate.
          runbook: docs/troubleshoot.md#slow-or-failing-requests
      - alert: PrefixdIndexFull
        expr: max by (namespace, job) (prefixd_findings{code="index_full"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The index of prefixd in {{ or $labels.namespace $labels.job }} is full
          description: It evicts blocks that engines still have, so hits are lost. Give the nodes more memory, or raise --max-index-bytes or --max-index-entries if one is set.
          runbook: docs/troubleshoot.md#index-full
      - alert: PrefixdReportsStopped
        expr: sum by (namespace, job) (rate(prefixd_ingest_updates_total[10m])) == 0 and sum by (namespace, job) (rate(prefixd_ingest_updates_total[10m] offset 30m)) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: No engine reports its cache to prefixd in {{ or $labels.namespace $labels.job }} any more
          description: Hints end with the time to live of the entries. Requests are still answered, but with more prefill.
          runbook: docs/troubleshoot.md#hints-lost
  - name: prefixd-routing
    rules:
      - alert: PrefixdHitsFell
        expr: >-
          sum by (namespace, job) (rate(prefixd_route_prompt_tokens_total{kind="cached"}[30m]))
          / sum by (namespace, job) (rate(prefixd_route_prompt_tokens_total{kind="asked"}[30m]))
          < 0.5 * sum by (namespace, job) (rate(prefixd_route_prompt_tokens_total{kind="cached"}[30m] offset 1d))
          / sum by (namespace, job) (rate(prefixd_route_prompt_tokens_total{kind="asked"}[30m] offset 1d))
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Only {{ $value | humanizePercentage }} of the prompt tokens in {{ or $labels.namespace $labels.job }} are cached, less than half of yesterday
          description: Engines compute more of the prompts, so answers begin later.
          runbook: docs/troubleshoot.md#hints-lost
      - alert: PrefixdRoutesBlindly
        expr: max by (namespace, job) (prefixd_findings{code="blind_routing"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: prefixd in {{ or $labels.namespace $labels.job }} refuses many requests, or routes them without their cache
          description: The label reason of prefixd_route_requests_total says why, and prefixd ctl status says what to do.
          runbook: docs/troubleshoot.md#slow-or-failing-requests
      - alert: PrefixdFirstTokenSlow
        expr: >-
          histogram_quantile(0.95, sum by (namespace, job, gen_ai_request_model, le)
          (rate(gen_ai_server_time_to_first_token_seconds_bucket[10m]))) > 10
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 5% of the requests for {{ $labels.gen_ai_request_model }} in {{ or $labels.namespace $labels.job }} wait {{ $value | humanizeDuration }} or more for their first token
          description: The access log splits the time of each request into its phases.
          runbook: docs/troubleshoot.md#slow-or-failing-requests
      - alert: PrefixdEngineFails
        expr: >-
          sum by (namespace, job, engine) (rate(prefixd_engine_errors_total[10m]))
          / sum by (namespace, job, engine) (rate(prefixd_engine_requests_total[10m])) > 0.1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The engine {{ $labels.engine }} in {{ or $labels.namespace $labels.job }} fails or refuses {{ $value | humanizePercentage }} of its requests
          description: Retries may hide this from clients, but other engines compute the prompts again.
          runbook: docs/troubleshoot.md#slow-or-failing-requests
      - alert: PrefixdTokensComputedAgain
        expr: >-
          sum by (namespace, job) (rate(prefixd_computed_tokens_total{cause!="new"}[10m]))
          / sum by (namespace, job) (rate(prefixd_key_tokens_total{gen_ai_token_type="input"}[10m])) > 0.25
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: The engines in {{ or $labels.namespace $labels.job }} compute {{ $value | humanizePercentage }} of the prompt tokens again
          description: The label cause of prefixd_computed_tokens_total says why.
          runbook: docs/troubleshoot.md#hits-are-too-few
      - alert: PrefixdRequestsWait
        expr: max by (namespace, job) (prefixd_findings{code="pool_saturated"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Requests keep waiting for saturated engines in {{ or $labels.namespace $labels.job }}
          description: prefixd_pool_needed_engines says how many engines each pool needs, and the overview names the scarce resource.
          runbook: docs/troubleshoot.md#slow-or-failing-requests
  - name: prefixd-node
    rules:
      - alert: PrefixdNodeDown
        expr: max by (namespace, job, pod, instance) (up{job="prefixd-nodes"}) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Prometheus can't reach prefixd node {{ or $labels.pod $labels.instance }}
          description: The process is down or starting, or port 8080 is blocked.
          runbook: docs/troubleshoot.md#node-down-or-not-ready
      - alert: PrefixdNodeNotReady
        expr: max by (namespace, job, pod, instance) (prefixd_ready) == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: prefixd node {{ or $labels.pod $labels.instance }} is running but not ready
          description: It gets no requests from clients. GET /readyz on the node returns the reason.
          runbook: docs/troubleshoot.md#node-down-or-not-ready
      - alert: PrefixdSlowFsync
        expr: histogram_quantile(0.99, sum by (namespace, job, pod, instance, le) (rate(prefixd_storage_fsync_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: fsync takes {{ $value | humanizeDuration }} (p99) on prefixd node {{ or $labels.pod $labels.instance }}
          description: Every write waits for fsync on a quorum. A leader hands over if its own disk stalls.
          runbook: docs/troubleshoot.md#slow-fsync
      - alert: PrefixdDiskStandsStill
        expr: prefixd_storage_log_write_pending_seconds > 10
        labels: { severity: warning }
        annotations:
          summary: A log write on prefixd node {{ or $labels.pod $labels.instance }} has been pending for {{ $value | humanizeDuration }}
          description: The disk is stalled. The node can neither vote nor store entries. The others continue, but writes stop if another disk stalls.
          runbook: docs/troubleshoot.md#slow-fsync
      - alert: PrefixdDiskFailed
        expr: prefixd_storage_disk_condition{condition="failed"} > 0
        labels: { severity: critical }
        annotations:
          summary: prefixd node {{ or $labels.pod $labels.instance }} runs without its disk
          description: It rejects writes, because its disk has failed or its files are damaged or outdated. Its status says what to do.
          runbook: docs/troubleshoot.md#disk-failed
      - alert: PrefixdDataMovedAside
        expr: max by (namespace, job, pod, instance) (prefixd_findings{code="data_moved_aside"}) > 0
        labels: { severity: warning }
        annotations:
          summary: prefixd node {{ or $labels.pod $labels.instance }} moved damaged or outdated files aside
          description: It started with an empty disk. Without peers, it has lost its policies and templates.
          runbook: docs/troubleshoot.md#disk-failed
      - alert: PrefixdDiskShort
        expr: sum by (namespace, job, pod, instance) (prefixd_storage_disk_condition{condition!="ok",condition!="failed"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: 'prefixd node {{ or $labels.pod $labels.instance }} rejects writes: disk space is below the reserve'
          description: It still answers lookups and can't lead. With two such nodes of three, all writes stop. It resumes by itself when there is space.
          runbook: docs/troubleshoot.md#disk-low
      - alert: PrefixdDiskLow
        expr: prefixd_storage_disk_free_bytes < 2 * prefixd_storage_disk_reserve_bytes
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: prefixd node {{ or $labels.pod $labels.instance }} has {{ $value | humanize1024 }}B of disk space left
          description: That is less than twice the reserve. Below the reserve it rejects writes.
          runbook: docs/troubleshoot.md#disk-low
      - alert: PrefixdDiskFills
        expr: predict_linear(prefixd_storage_disk_free_bytes[6h], 86400) < 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: The disk of prefixd node {{ or $labels.pod $labels.instance }} will be full within a day
          description: Projected from the last six hours. The log is purged after snapshots, so steady growth means a growing index or failing snapshots.
          runbook: docs/troubleshoot.md#disk-low
      - alert: PrefixdSnapshotOld
        expr: max by (namespace, job, pod, instance) (prefixd_storage_log_growth_ratio) > 2
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: A snapshot of prefixd node {{ or $labels.pod $labels.instance }} is overdue
          description: The log has grown by {{ $value | humanize }} times as much as calls for one. It fills the disk, and a restart replays all of it.
          runbook: docs/troubleshoot.md#disk-low
      - alert: PrefixdSnapshotSetAside
        expr: prefixd_storage_snapshots_set_aside_total > 0
        labels: { severity: warning }
        annotations:
          summary: prefixd node {{ or $labels.pod $labels.instance }} found a corrupted snapshot
          description: A snapshot on its disk failed verification. The node recovered without loss from an older one, its log or a peer. Replace the disk.
          runbook: docs/troubleshoot.md#disk-failed
      # Compares with the clock of Prometheus, because cluster time stays ahead after fast clocks were corrected.
      - alert: PrefixdClockSkew
        expr: >-
          abs(max by (namespace, job, pod, instance) (
          prefixd_cluster_timestamp_seconds + prefixd_clock_skew_seconds - timestamp(prefixd_clock_skew_seconds)
          )) > 5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The clock of prefixd node {{ or $labels.pod $labels.instance }} is {{ $value | humanize }} seconds off that of Prometheus
          description: One wrong clock is harmless. If most clocks are ahead, entries expire early at the next election. A positive value means its clock is ahead.
          runbook: docs/troubleshoot.md#clock-skew
      - alert: PrefixdCertificateExpires
        expr: prefixd_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: The {{ $labels.port }} certificate of prefixd node {{ or $labels.pod $labels.instance }} expires in {{ $value | humanizeDuration }}
          description: It should have been renewed by now. After it expires new connections fail; between nodes this stops writes.
          runbook: docs/troubleshoot.md#certificate-expires
      - alert: PrefixdCertificateEnds
        expr: prefixd_tls_certificate_expiry_timestamp_seconds - time() < 2 * 86400
        labels: { severity: critical }
        annotations:
          summary: The {{ $labels.port }} certificate of prefixd node {{ or $labels.pod $labels.instance }} expires in {{ $value | humanizeDuration }}
          description: After it expires new connections fail; between nodes this stops writes.
          runbook: docs/troubleshoot.md#certificate-expires
      - alert: PrefixdReloadFailed
        expr: max by (namespace, job, pod, instance, code) (prefixd_findings{code=~"file_rejected|settings_rejected"}) > 0
        labels: { severity: warning }
        annotations:
          summary: prefixd node {{ or $labels.pod $labels.instance }} could not reload a file
          description: It keeps using the old content. Usual causes are a key that doesn't match its certificate, an expired certificate or an invalid file; prefixd ctl status names the file and the reason.
          runbook: docs/troubleshoot.md#certificate-expires
  - name: prefixd-backup
    rules:
      # Uses series of kube-state-metrics, since the pod of a backup ends before it could be scraped.
      - alert: PrefixdBackupOld
        expr: time() - max by (namespace, cronjob) (kube_cronjob_status_last_successful_time{cronjob="prefixd-backup"} or kube_cronjob_created{cronjob="prefixd-backup"}) > 129600
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The last successful backup of prefixd in {{ or $labels.namespace $labels.job }} is {{ $value | humanizeDuration }} old
          description: Backups did not run, failed, or failed verification. Without kube-state-metrics this alert never fires.
          runbook: docs/troubleshoot.md#backup-old
