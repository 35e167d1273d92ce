# critical: clients are not served, wake somebody. warning: look at it today.
groups:
  - name: corelane
    rules:
      - alert: CorelaneDown
        expr: up{job=~"corelane.*"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.instance }} does not answer'
          description: 'Look at its log, and start it. If it runs, admin.listener must be where Prometheus can reach it.'

      - alert: CorelaneNotReady
        expr: corelane_ready == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.instance }} does not serve all clients'
          description: '`corelane health --ready` says why: a failed or full disk, a shard that is stuck, a node that is cut off.'

      - alert: CorelaneDiskFull
        expr: max by (job, instance) (corelane_no_space) == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.instance }} refuses records for want of space'
          description: '`corelane topic list`, then trim or delete. See "A disk that is full" in docs/operations.md.'

      - alert: CorelanePartitionsOffline
        expr: sum by (job, instance) (corelane_logs_offline) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: 'files of partitions have failed on {{ $labels.instance }}'
          description: '`corelane status` names them. See docs/durability.md.'

      - alert: CorelanePartitionsLeaderless
        expr: max by (job) (corelane_partitions_leaderless) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: 'nobody serves {{ $value }} partitions of {{ $labels.job }}'
          description: '`corelane cluster status`; start the nodes that are down.'

      - alert: CorelaneNodeFenced
        expr: max by (job) (corelane_nodes_fenced) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'a node of {{ $labels.job }} counts as down'
          description: '`corelane cluster status`; start it, or replace it. Stop no other.'

      - alert: CorelaneUnderReplicated
        expr: max by (job) (corelane_partitions_under_replicated) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} partitions of {{ $labels.job }} lack a copy'
          description: '`corelane cluster status`. If all nodes are up, a disk or the network is too slow.'

      - alert: CorelaneDiskFilling
        expr: corelane_disk_free_bytes / corelane_disk_size_bytes < 0.15
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value | humanizePercentage }} of the disk of {{ $labels.instance }} are free'
          description: '`corelane topic list` shows what takes it; shorten retention.ms, or add space.'

      - alert: CorelaneDiskSlow
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(corelane_commit_latency_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 'syncs on {{ $labels.instance }} take {{ $value | humanizeDuration }}'
          description: 'Every producer waits for so long. Look at dmesg, and at who else uses the disk.'

      - alert: CorelaneGroupFallsBehind
        expr: max by (job, group, topic) (corelane_group_lag_records > 1000 and deriv(corelane_group_lag_records[15m]) > 0)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: 'group {{ $labels.group }} falls behind in {{ $labels.topic }}'
          description: '`corelane group describe` shows in which partitions, and whose they are.'

      - alert: CorelaneTransactionsTimeOut
        expr: sum by (job) (increase(corelane_transactions_timed_out_total[30m])) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: 'transactions of {{ $labels.job }} are left open until their time is over'
          description: 'Consumers with read_committed wait meanwhile. The log names their ids, and so does `corelane transactions list --open`.'

      - alert: CorelaneRestarts
        expr: resets(corelane_uptime_seconds[30m]) >= 3
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} starts again and again'
          description: 'Look at the end of its log before each start, and at dmesg for want of memory.'

      - alert: CorelaneCertificateExpires
        expr: corelane_certificate_left_seconds > 0 < 14 * 86400
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 'a certificate of {{ $labels.instance }} holds for {{ $value | humanizeDuration }}'
          description: 'Replace its file; no restart is needed. See docs/security.md.'
