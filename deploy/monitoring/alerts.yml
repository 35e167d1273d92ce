# Prometheus alert rules for Corelane.
#
# Severity "critical" means that clients are affected: page the on-call engineer.
# Severity "warning" means that the problem needs attention within a day.
groups:
  - name: corelane
    rules:
      # A node that is cut off from the others reports an outage even if they are fine, so the rules about the
      # whole cluster use the best value of any node.
      - alert: CorelaneClusterUnavailable
        expr: min by (job) (corelane_cluster_health) == 2
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: 'Cluster {{ $labels.job }} is unavailable'
          description: 'Some or all partitions cannot be read or written. Run `corelane status` for the reasons. See docs/operations/disaster-recovery.md.'

      - alert: CorelaneClusterDegraded
        expr: min by (job) (corelane_cluster_health) == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: 'Cluster {{ $labels.job }} is degraded'
          description: 'Clients are served, but something needs attention. Run `corelane status` for the reasons. See docs/operations/monitoring.md.'

      - alert: CorelaneConfigDrift
        expr: max by (job, setting) (corelane_config_drift) == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.setting }} differs between the nodes of {{ $labels.job }}'
          description: 'Security or durability depends on which node a client reaches. `corelane status` shows the values. Give all nodes the same value.'

      - alert: CorelaneCorruptData
        expr: max by (job) (corelane_cluster_problems{reason="corrupt_data"}) > 0
        for: 30s
        labels: { severity: warning }
        annotations:
          summary: 'A node in {{ $labels.job }} has corrupt or missing data'
          description: '`corelane status` lists the partitions and files. See docs/operations/disaster-recovery.md.'

      - alert: CorelaneDown
        expr: up{job=~"corelane.*"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: 'Corelane node {{ $labels.instance }} is down'
          description: 'Prometheus cannot scrape the node. Check its log and start it. If it is running, check that admin.listener is reachable from Prometheus.'

      - alert: CorelaneNotReady
        expr: corelane_ready == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: 'Corelane node {{ $labels.instance }} is not ready'
          description: 'Run `corelane health --ready` for the reason: a failed or full disk, an unresponsive shard, or no metadata quorum. See docs/operations/monitoring.md.'

      - alert: CorelaneDiskFull
        expr: max by (job, instance) (corelane_no_space) == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: 'The disk of {{ $labels.instance }} is full'
          description: 'The node is rejecting produce requests. Delete records or topics, or add space. See "Free space on a full disk" in docs/operations/troubleshooting.md.'

      - alert: CorelanePartitionsOffline
        expr: sum by (job, instance) (corelane_logs_offline) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.instance }} has offline partitions'
          description: 'Segment files are missing or have had I/O errors. `corelane status` lists the partitions. See docs/operations/disaster-recovery.md.'

      - alert: CorelaneCorruptionFound
        expr: >-
          sum by (job, instance) (corelane_logs_corrupt) > 0
          or sum by (job, instance) (increase(corelane_scrub_corruptions_total[1h])) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: 'The scrubber found corrupt data on {{ $labels.instance }}'
          description: 'Check the disk. A cluster rebuilds the replica if it can, and `corelane status` lists the partitions that are still corrupt. See docs/operations/scrubbing.md.'

      - alert: CorelanePartitionsLeaderless
        expr: min by (job) (corelane_partitions_leaderless) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: '{{ $value }} partitions in {{ $labels.job }} have no leader'
          description: 'These partitions are unavailable. Run `corelane cluster status` and start the nodes that are down. See docs/operations/disaster-recovery.md.'

      # This fires until the node restarts. A rate would miss a truncation before the first scrape.
      - alert: CorelaneCommittedRecordsTruncated
        expr: corelane_committed_records_truncated_total > 0
        for: 0s
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.instance }} has truncated {{ $value }} committed records'
          description: 'A new leader lacked acknowledged records. The node saved them in its data directory, under truncated/. See "Recover truncated records" in docs/operations/disaster-recovery.md.'

      - alert: CorelaneNodeFenced
        expr: max by (job) (corelane_nodes_fenced) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'A node in {{ $labels.job }} is fenced'
          description: 'The controller considers a node down. Find it with `corelane cluster status`, then start or replace it. Do not stop another node in the meantime.'

      - alert: CorelaneUnderReplicated
        expr: min by (job) (corelane_partitions_under_replicated) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} partitions in {{ $labels.job }} are under-replicated'
          description: 'Run `corelane cluster status`. If all nodes are up, look for a slow disk or network link.'

      - alert: CorelaneDiskFilling
        expr: corelane_disk_free_bytes / corelane_disk_size_bytes < 0.15
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 'Only {{ $value | humanizePercentage }} of the disk of {{ $labels.instance }} is free'
          description: 'Find the largest topics with `corelane topic list --long` and lower their retention, or add space.'

      - alert: CorelaneDiskSlow
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(corelane_commit_latency_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 'p99 fsync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}'
          description: 'Every produce request waits for an fsync. Check dmesg, and check for other processes that use the disk.'

      - alert: CorelaneGroupFallsBehind
        expr: max by (job, group, topic) (corelane_group_lag_records > 1000 and deriv(corelane_group_lag_records[15m]) > 0)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: 'Consumer lag of group {{ $labels.group }} on topic {{ $labels.topic }} is growing'
          description: '`corelane group describe` shows the lag and the assigned consumer of each partition.'

      - alert: CorelaneTransactionsTimeOut
        expr: sum by (job) (increase(corelane_transactions_timed_out_total[30m])) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: 'Transactions in {{ $labels.job }} are timing out'
          description: 'An open transaction blocks read_committed consumers until it times out. The broker log and `corelane transactions list --open` show the transactional ids.'

      - alert: CorelaneRestarts
        expr: resets(corelane_uptime_seconds[30m]) >= 3
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: 'Corelane node {{ $labels.instance }} is restarting repeatedly'
          description: 'Check the last log lines before each restart, and check dmesg for OOM kills.'

      - alert: CorelaneCertificateExpires
        expr: corelane_certificate_expiry_seconds > 0 < 14 * 86400
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 'A TLS certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}'
          description: 'Replace the certificate file. The broker reloads it without a restart. See docs/operations/security.md.'
