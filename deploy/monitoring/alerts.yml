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
          description: 'Some or all partitions cannot be read or written. Run `corelane status` for the reasons. See docs/operate/disaster-recovery.md.'

      - alert: CorelaneClusterDegraded
        expr: min by (job) (corelane_cluster_health) == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: 'Cluster {{ $labels.job }} is degraded'
          description: 'Clients are served, but something needs attention. Run `corelane status` for the reasons. See docs/operate/monitoring.md.'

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
          description: '`corelane status` lists the partitions and files. See docs/operate/disaster-recovery.md.'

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
          description: 'Run `corelane health --ready` for the reason: a failed or full disk, an unresponsive shard, or no metadata quorum. See docs/operate/monitoring.md.'

      - alert: CorelaneDiskFull
        expr: max by (job, instance) (corelane_no_space) == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: 'The disk of {{ $labels.instance }} is full'
          description: 'The node is rejecting produce requests. Delete records or topics, or add space. See docs/troubleshoot/disk-full.md.'

      - alert: CorelanePartitionsOffline
        expr: sum by (job, instance) (corelane_logs_offline) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.instance }} has offline partitions'
          description: 'Segment files are missing or have had I/O errors. `corelane status` lists the partitions. See docs/operate/disaster-recovery.md.'

      - alert: CorelaneCorruptionFound
        expr: >-
          sum by (job, instance) (corelane_logs_corrupt) > 0
          or sum by (job, instance) (increase(corelane_scrub_corruptions_total[1h])) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: 'The scrubber found corrupt data on {{ $labels.instance }}'
          description: 'Check the disk. A cluster rebuilds the replica if it can, and `corelane status` lists the partitions that are still corrupt. See docs/operate/scrubbing.md.'

      - alert: CorelaneTieringStalled
        expr: corelane_tiering_bucket_unavailable + corelane_tiering_stalled_partitions > 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.instance }} cannot upload to the bucket'
          description: 'Tiered topics are filling the local disks. Run corelane remote status for the reason. See docs/operate/tiered-storage.md#when-uploads-stop.'

      - alert: CorelaneTieringFenced
        expr: corelane_tiering_fenced > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.instance }} is fenced from the bucket'
          description: 'Another copy of the cluster may own the bucket. If this is the copy to keep, run corelane remote adopt. See docs/operate/adopt-bucket.md.'

      - alert: CorelaneTieringDiverged
        expr: corelane_tiering_divergences_total > 0 unless corelane_tiering_divergences_total == corelane_tiering_divergences_total offset 1h
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: 'A log on {{ $labels.instance }} had other records than the bucket'
          description: 'One version was removed from the partition. The log of the node has the offsets. See docs/operate/tiered-storage.md#unclean-elections.'

      - alert: CorelaneTieredReadsFail
        expr: sum by (job, instance) (increase(corelane_remote_read_errors_total[2m])) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.instance }} cannot read tiered records'
          description: 'Consumers of old records are stalled. The log of the node has the cause. See docs/reference/object-storage.md#read-errors.'

      - alert: CorelaneTieredObjectCorrupt
        expr: sum by (job, instance) (increase(corelane_remote_corrupt_reads_total[1h])) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.instance }} found a missing or corrupt object in the bucket'
          description: 'Restore an earlier version of the object that the log of the node names. See docs/reference/object-storage.md#read-errors.'

      - alert: CorelanePartitionsLeaderless
        expr: min by (job) (corelane_partitions_leaderless) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: '{{ $value }} partitions in {{ $labels.job }} have no leader'
          description: 'These partitions are unavailable. Run `corelane cluster status` and start the nodes that are down. See docs/operate/disaster-recovery.md.'

      # This fires until the node restarts. A rate would miss a truncation before the first scrape.
      - alert: CorelaneCommittedRecordsTruncated
        expr: corelane_discarded_messages_total{reason="truncated"} > 0
        for: 0s
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.instance }} has truncated {{ $value }} committed records'
          description: 'A new leader lacked acknowledged records. The node saved them in its data directory, under truncated/. See docs/operate/disaster-recovery.md#recover-truncated-records.'

      - alert: CorelaneRecordsMayBeLost
        expr: max by (job) (corelane_loss_reports) > 0
        for: 0s
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.job }} has {{ $value }} loss reports'
          description: 'Replicas have truncated records that may have been acknowledged. List them with `corelane cluster losses`, recover them, and run `corelane cluster clear-losses`. See docs/operate/disaster-recovery.md#recover-truncated-records.'

      - alert: CorelaneAsyncUncleanStop
        expr: corelane_async_unclean_stop > 0 and on (job, instance) time() - process_start_time_seconds < 3600
        for: 0s
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} crashed after it had acknowledged records with durability=async'
          description: 'Its newest records may be lost if they had one replica or acks=1, or if a second node crashed too. See docs/develop/async-durability.md.'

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

      - alert: CorelaneDiskOffline
        expr: corelane_disk_offline{disk!=""} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: 'Disk {{ $labels.disk }} of {{ $labels.instance }} is offline'
          description: 'Run `corelane disks list`, and see the log of the node for the cause and docs/operate/disks.md for the remedy.'

      - alert: CorelaneDiskFilling
        expr: corelane_disk_free_bytes / corelane_disk_size_bytes < 0.15
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 'Only {{ $value | humanizePercentage }} of a disk of {{ $labels.instance }} is free'
          description: 'Find the largest topics with `corelane topic list --long` and lower their retention, or add space.'

      - alert: CorelaneDiskSlow
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(corelane_commit_latency_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 'p99 fsync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}'
          description: 'Every produce request waits for an fsync. Check dmesg, and check for other processes that use the disk.'

      # Paused forwards have their own, critical alert, and healthy applications can stay `unknown`.
      - alert: CorelaneNeedsAttention
        expr: max by (job, symptom, kind, vhost, name) (corelane_attention_seconds{symptom!~"forward-paused|unknown"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'The {{ $labels.kind }} {{ $labels.name }} needs attention: {{ $labels.symptom }} for {{ $value | humanizeDuration }}'
          description: '`corelane status --attention` names the client and the next command.'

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
          description: 'Replace the certificate file. The broker reloads it without a restart. See docs/operate/tls.md.'

  # Each node reports the partitions that it leads, so these rules combine the nodes.
  - name: corelane-queues
    rules:
      - alert: CorelaneQueueBacklogOld
        expr: max by (job, group, topic) (corelane_queue_oldest_age_seconds) > 3600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'The oldest unfinished record of share group {{ $labels.group }} on topic {{ $labels.topic }} is {{ $value | humanizeDuration }} old'
          description: '`corelane queue describe` shows what the records wait for. See docs/troubleshoot/queues.md#a-queue-falls-behind.'

      - alert: CorelaneQueueLocksExpire
        expr: >-
          sum by (job, group, topic) (rate(corelane_queue_lock_expired_records_total[15m]))
          / sum by (job, group, topic) (rate(corelane_queue_delivered_records_total[15m])) > 0.01
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value | humanizePercentage }} of the deliveries to share group {{ $labels.group }} on topic {{ $labels.topic }} end with an expired lock'
          description: 'Records may be processed several times. See docs/troubleshoot/queues.md#a-share-group-delivers-records-several-times.'

      - alert: CorelaneQueueBlockedByKey
        expr: sum by (job, group, topic) (corelane_queue_blocked_partitions) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'A key blocks {{ $value }} partitions of topic {{ $labels.topic }} for share group {{ $labels.group }}'
          description: '`corelane queue describe` shows the key and the offset. See "A key blocks a queue" in docs/troubleshoot/queues.md.'

      - alert: CorelaneDeadLettersWaiting
        expr: sum by (job, group, topic) (corelane_queue_dead_letter_waiting_records) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} dead letters of share group {{ $labels.group }} on topic {{ $labels.topic }} cannot be written'
          description: 'The records are kept. `corelane queue describe` shows the reason. See "Dead letters cannot be written" in docs/troubleshoot/queues.md.'

      - alert: CorelaneDeadLetterRateHigh
        expr: >-
          sum by (job, group, topic) (rate(corelane_queue_dead_lettered_records_total[15m]))
          / sum by (job, group, topic) (
            rate(corelane_queue_dead_lettered_records_total[15m]) + rate(corelane_queue_accepted_records_total[15m])
          ) > 0.01
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value | humanizePercentage }} of the records of share group {{ $labels.group }} on topic {{ $labels.topic }} become dead letters'
          description: '`corelane queue dead-letters` shows the records and the reasons. See "A queue gives up records" in docs/troubleshoot/queues.md.'

      # In the rules about discards, the part after `or` covers a series that is already above 0 at its first scrape.
      - alert: CorelaneQueueDiscardsRecords
        expr: >-
          sum by (job, group, topic) (increase(corelane_resource_discarded_messages_total{reason=~"rejected|delivery_limit",group!=""}[30m]) > 0
          or (corelane_resource_discarded_messages_total{reason=~"rejected|delivery_limit",group!=""} > 0
          unless corelane_resource_discarded_messages_total offset 30m))
        for: 0s
        labels: { severity: warning }
        annotations:
          summary: 'Share group {{ $labels.group }} has given up records of topic {{ $labels.topic }} without a dead-letter topic'
          description: '`corelane redrive --group GROUP --dead` delivers them again. See "A queue gives up records" in docs/troubleshoot/queues.md.'

      - alert: CorelaneQueueLosesRecords
        expr: >-
          sum by (job, group, topic) (increase(corelane_resource_discarded_messages_total{reason="overtaken",group!=""}[30m]) > 0
          or (corelane_resource_discarded_messages_total{reason="overtaken",group!=""} > 0
          unless corelane_resource_discarded_messages_total offset 30m))
        for: 0s
        labels: { severity: critical }
        annotations:
          summary: 'Records of topic {{ $labels.topic }} were deleted before share group {{ $labels.group }} had processed them'
          description: 'Raise the retention of the topic, or add consumers. See "A queue loses records to retention" in docs/troubleshoot/queues.md.'

      # This rule also covers the resources that have no series of their own.
      - alert: CorelaneMessagesDiscarded
        expr: >-
          sum by (job, protocol, reason) (increase(corelane_protocol_discarded_messages_total{reason=~"overtaken|delivery_limit|dead_letter_cycle|forward_.*|rule_skipped|slow_subscriber|backlog_limit|not_stored|corrupt"}[30m]) > 0
          or (corelane_protocol_discarded_messages_total{reason=~"overtaken|delivery_limit|dead_letter_cycle|forward_.*|rule_skipped|slow_subscriber|backlog_limit|not_stored|corrupt"} > 0
          unless corelane_protocol_discarded_messages_total offset 30m))
        for: 0s
        labels: { severity: warning }
        annotations:
          summary: 'Messages of the protocol {{ $labels.protocol }} in {{ $labels.job }} were discarded for the reason {{ $labels.reason }}'
          description: '`corelane discards` names the topics and queues. See docs/reference/discards.md.'

      # Only traffic that was steady for six hours counts, so that batch jobs do not trigger this rule.
      - alert: CorelaneTrafficStopped
        expr: >-
          sum by (job, protocol, direction) (rate(corelane_protocol_bytes_total[10m])) == 0
          and count_over_time((sum by (job, protocol, direction) (rate(corelane_protocol_bytes_total[10m])) > 0)[7h:10m]) >= 36
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'The {{ $labels.protocol }} traffic ({{ $labels.direction }}) of {{ $labels.job }} has stopped'
          description: 'Run `corelane connection list`. If the clients are gone, check the listener, its certificate and the audit log.'

      - alert: CorelaneMqttDeliveriesDropped
        expr: sum by (job) (increase(corelane_mqtt_dropped_messages_total[5m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 'MQTT subscribers of {{ $labels.job }} keep missing messages, because they are too slow at QoS 0 or their sessions are full'
          description: 'See docs/troubleshoot/missing-messages.md#an-mqtt-message-does-not-arrive.'

      - alert: CorelaneMqttPublishesDenied
        expr: >-
          sum by (job) (increase(corelane_discarded_messages_total{reason="denied"}[30m]) > 0
          or (corelane_discarded_messages_total{reason="denied"} > 0
          unless corelane_discarded_messages_total offset 30m))
        for: 0s
        labels: { severity: warning }
        annotations:
          summary: 'MQTT clients of {{ $labels.job }} publish to forbidden topics, and are not told that their messages are dropped'
          description: 'The audit log names the users and topics. See "Rejected messages" in docs/reference/mqtt.md.'

      - alert: CorelaneSubscriptionsNearlyFull
        expr: sum by (job) (corelane_mqtt_nearly_full_sessions) > 0 or sum by (job) (corelane_amqp_nearly_full_subscriptions) > 0 or sum by (job) (corelane_nearly_full_groups) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} MQTT sessions, durable subscriptions or groups in {{ $labels.job }} have used 80% of the limit of their backlog'
          description: 'The log names them. Connect their clients, delete them, or add disk space. See "Backlogs of subscribers" in docs/reference/discards.md.'

      - alert: CorelaneQueueMemoryHigh
        expr: max by (job, instance) (corelane_memory_used_bytes{kind="queues"} / corelane_memory_limit_bytes{kind="queues"}) > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'Queues use {{ $value | humanizePercentage }} of their memory on a shard of {{ $labels.instance }}'
          description: 'At 87.5%, large queues deliver no new records. At the limit, no queue is created. See docs/troubleshoot/queues.md#queues-run-out-of-memory.'

      - alert: CorelaneSelectorStalled
        expr: sum by (job, instance) (increase(corelane_amqp_stalled_searches_total[30m])) > 0
        for: 0s
        labels: { severity: warning }
        annotations:
          summary: 'A selector or browser on {{ $labels.instance }} has no memory to search further'
          description: 'The log names the queue. See "A selector stops searching" in docs/troubleshoot/queues.md.'

  # Each node reports the timers of the partitions that it leads.
  - name: corelane-timers
    rules:
      - alert: CorelaneTimersLate
        expr: max by (job, topic) (corelane_timers_lag_seconds) > 10
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: 'Delayed records of topic {{ $labels.topic }} are {{ $value | humanizeDuration }} late'
          description: 'The records are kept. Run `corelane status`, and look for a full disk or missing replicas. See "Delayed records are late" in docs/troubleshoot/delayed-records.md.'

      - alert: CorelaneTimersBlockRetention
        expr: corelane_timers_pinned_bytes / on (job, instance) group_left sum by (job, instance) (corelane_disk_size_bytes) > 0.05
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: 'Pending records of topic {{ $labels.topic }} keep expired segments on {{ $value | humanizePercentage }} of the disk of {{ $labels.instance }}'
          description: 'Retention stops at the oldest record that is still to be delivered. See "Pending records block retention" in docs/troubleshoot/delayed-records.md.'

      # With the default settings, this fires about 90 seconds before the broker parks the half message.
      - alert: CorelaneHalfMessagesUndecided
        expr: max by (job, topic) (corelane_half_oldest_undecided_age_seconds) > 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'A half message of topic {{ $labels.topic }} has been undecided for {{ $value | humanizeDuration }}'
          description: 'No checker responds to its check-backs, so the broker will park it. See docs/troubleshoot/half-messages.md.'
      - alert: CorelaneHalfMessagesParked
        expr: increase(corelane_half_parked_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} has parked half messages that stayed undecided'
          description: 'Consumers do not get them until they are redriven and committed. See docs/troubleshoot/half-messages.md.'

  # A queue is reported by the node that hosts it, and a connection by the node that has accepted it.
  - name: corelane-amqp
    rules:
      - alert: CorelaneAmqpPublishersBlocked
        expr: corelane_amqp_blocked_connections > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: '{{ $value }} AMQP connections to {{ $labels.instance }} cannot publish'
          description: 'A disk is full, on this node or on one that hosts their queues. See docs/troubleshoot/disk-full.md.'

      - alert: CorelaneAmqpPublishesNacked
        expr: sum by (job) (increase(corelane_amqp_nacked_messages_total[5m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 'Cluster {{ $labels.job }} keeps nacking published messages'
          description: 'Run `corelane status`. If the cluster is healthy, look for a queue at its reject-publish limit.'

      - alert: CorelaneAmqpMessagesUnroutable
        expr: sum by (job, vhost, exchange) (increase(corelane_resource_discarded_messages_total{reason="unroutable"}[5m])) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: 'Exchange {{ $labels.exchange }} in virtual host {{ $labels.vhost }} keeps dropping messages that match no binding'
          description: 'See docs/troubleshoot/missing-messages.md#an-amqp-message-does-not-arrive. Exclude exchanges from this rule if their subscribers are optional.'

      - alert: CorelaneJmsCommitsInDoubt
        expr: sum by (job) (increase(corelane_amqp10_commits_in_doubt_total[15m])) > 0
        labels: { severity: warning }
        annotations:
          summary: 'JMS, AMQP or STOMP commits on {{ $labels.job }} have failed with an unknown outcome'
          description: 'A queue was unavailable, and a client that repeats its sends may create duplicates. See docs/reference/transactions.md.'

      - alert: CorelaneJmsDeadLetters
        expr: sum by (job, vhost, queue) (corelane_amqp_queue_ready_messages{queue=~"amq[.]dlq[.].+"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'Queue {{ $labels.queue }} in virtual host {{ $labels.vhost }} holds {{ $value }} failed messages'
          description: 'Fix their consumer, and run `corelane redrive --queue` or purge the queue. See "Failed messages" in docs/reference/amqp10.md.'

      - alert: CorelaneJmsReceivesTimeOut
        expr: sum by (job) (increase(corelane_amqp10_drain_timeouts_total[5m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 'JMS or AMQP 1.0 consumers on {{ $labels.job }} receive nothing from queues that may have messages'
          description: 'A queue is unavailable, or a selector needs more than 30 seconds to search its backlog. Check `corelane queue list`.'

      - alert: CorelaneAmqpQueueLosesMessages
        expr: >-
          sum by (job, vhost, queue) (increase(corelane_resource_discarded_messages_total{reason="overtaken",queue!=""}[30m]) > 0
          or (corelane_resource_discarded_messages_total{reason="overtaken",queue!=""} > 0
          unless corelane_resource_discarded_messages_total offset 30m))
        for: 0s
        labels: { severity: critical }
        annotations:
          summary: 'Records were deleted before queue {{ $labels.queue }} in virtual host {{ $labels.vhost }} had delivered them'
          description: 'Raise the retention of its topic, or add consumers. See "A queue loses records to retention" in docs/troubleshoot/queues.md.'

      - alert: CorelaneMqttMemoryHigh
        expr: max by (job, instance, kind) (corelane_memory_used_bytes{kind=~"mqtt_sessions|mqtt_retained"} / corelane_memory_limit_bytes) > 0.65
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value | humanizePercentage }} of the budget {{ $labels.kind }} is in use on {{ $labels.instance }}'
          description: 'One user can fill 77%. Add memory, expire abandoned sessions, or clear retained messages. See docs/develop/mqtt/fleets.md.'

      - alert: CorelaneForwardPaused
        expr: max by (job) (corelane_forwards_paused) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: '{{ $value }} forwards in {{ $labels.job }} are paused because their owners lack a permission'
          description: '`corelane forward list` names each view, dead-letter target or rule, and the reason. See docs/operate/forwards.md.'

      - alert: CorelaneMqttPublishersWaiting
        expr: sum by (job) (corelane_mqtt_waiting_publishers) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'MQTT publishers in {{ $labels.job }} are waiting for room'
          description: 'Check the disks and `corelane namespace list`. See "Full disks and quotas" in docs/reference/mqtt.md.'

      - alert: CorelaneMqttWillsWaiting
        expr: sum by (job) (corelane_mqtt_waiting_wills) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'MQTT wills in {{ $labels.job }} are waiting for a destination'
          description: 'Look for a paused rule, a full queue or rejected retained messages. See "Sessions and wills" in docs/reference/mqtt.md.'

      - alert: CorelaneMqttRuleStalled
        expr: max by (job) (corelane_mqtt_rule_stalled_partitions) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'An MQTT rule in {{ $labels.job }} cannot publish its Kafka records'
          description: '`corelane mqtt rule list` names the rule and the reason. See "Repair a rule" in docs/develop/mqtt/rules.md.'

      - alert: CorelaneAmqpDeadLettersWaiting
        expr: sum by (job, vhost, queue) (corelane_amqp_queue_dead_letter_waiting_messages) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} dead letters of queue {{ $labels.queue }} in virtual host {{ $labels.vhost }} cannot be stored'
          description: 'The messages are kept. A queue behind the dead-letter or delayed exchange is missing, full or unavailable.'

      - alert: CorelaneNamespaceNearQuota
        expr: >-
          max by (job, tenant) (corelane_namespace_storage_bytes / corelane_namespace_storage_quota_bytes) >= 0.9
          or max by (job, tenant) (corelane_namespace_partitions / corelane_namespace_partitions_quota) >= 0.9
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: 'Namespace {{ $labels.tenant }} uses {{ $value | humanizePercentage }} of its storage or partition quota'
          description: 'Run corelane namespace describe, and then delete data or raise the quota.'

      - alert: CorelaneNamespaceFull
        expr: max by (job, tenant) (corelane_namespace_storage_bytes / corelane_namespace_storage_quota_bytes) > 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: 'Namespace {{ $labels.tenant }} exceeds its storage quota'
          description: 'Its Kafka producers fail and its AMQP publishers are blocked. Delete records, or raise the quota with corelane namespace alter.'

      - alert: CorelaneBackupFailed
        expr: max by (job) (corelane_backup_consecutive_failures) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: 'The last {{ $value }} cluster backups have failed'
          description: 'Run corelane backup status for the reason.'

      - alert: CorelaneBackupOverdue
        expr: >-
          time() - max by (job) (corelane_backup_last_success_timestamp_seconds)
          > 2 * (max by (job) (corelane_backup_interval_seconds) > 0)
        for: 1h
        labels: { severity: critical }
        annotations:
          summary: 'There is no cluster backup from the last two backup intervals'
          description: 'Run corelane backup status. Backups are failing, or take too long for backup.interval.ms.'

      - alert: CorelaneLinkFailing
        expr: max by (job) (corelane_links_failing) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} links cannot copy from their source'
          description: 'Run corelane link list and corelane link status for the reason.'

      - alert: CorelaneLinkBehind
        expr: max by (job) (corelane_link_lag_records) > 1000 and max by (job) (deriv(corelane_link_lag_records[10m])) >= 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: 'Mirrors are {{ $value }} offsets behind and are not catching up'
          description: 'A failover would lose these records. Run corelane link status.'

      - alert: CorelaneMirrorStopped
        expr: max by (job) (corelane_link_stopped_partitions) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: '{{ $value }} mirror partitions have stopped'
          description: 'They do not continue by themselves. Run corelane link status for the reason.'

      - alert: CorelaneLinkSourceWritten
        expr: max by (job) (corelane_link_written_source_topics) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: 'The sources of {{ $value }} promoted topics have received records'
          description: 'A producer still uses the old cluster, and its records are not copied. Run corelane link status.'

  - name: corelane-rocketmq
    rules:
      - alert: CorelaneRocketMqRequestsFail
        expr: >-
          sum by (job) (rate(corelane_rocketmq_failed_requests_total[5m]))
          / sum by (job) (rate(corelane_rocketmq_requests_total[5m])) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value | humanizePercentage }} of the RocketMQ requests to {{ $labels.job }} fail'
          description: 'The log line "RocketMQ request failed" names the client and the reason.'

      - alert: CorelaneRocketMqOneWayRequestsFail
        expr: sum by (job) (increase(corelane_rocketmq_failed_oneway_requests_total[5m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 'One-way RocketMQ requests to {{ $labels.job }} keep failing'
          description: 'Clients do not notice these failed sends, offset commits or transaction decisions. Search the log for "RocketMQ request failed".'

      # The first dead letter creates its topic, and therefore a series that does not start at 0.
      - alert: CorelaneRocketMqDeadLetters
        expr: >-
          count by (job, topic) (
            increase(corelane_topic_appended_records_total{topic=~".+[.]DLQ"}[15m]) > 0
            or (corelane_topic_appended_records_total{topic=~".+[.]DLQ"} > 0 unless corelane_topic_appended_records_total offset 15m)
          )
          and on (job) sum by (job) (corelane_rocketmq_requests_total) > 0
        labels: { severity: warning }
        annotations:
          summary: 'Topic {{ $labels.topic }} has new dead letters'
          description: 'Its consumer group gave up on these messages. See docs/troubleshoot/missing-messages.md#a-rocketmq-message-does-not-arrive.'
