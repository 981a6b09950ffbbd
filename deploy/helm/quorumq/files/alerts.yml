# What needs a person. Names and types of the metrics are checked by tests/tidy/test_metrics.py,
# and the rules by tests/operations/test_alerts.py and tests/operations/alerts. Give each cluster a
# job of its own, whose name begins with quorumq.
#
# The broker decides what quorumq_problem reports, as it does for the console and `quorumq cluster health`.
groups:
  - name: quorumq
    rules:
      - alert: QuorumqNodeDown
        expr: up{job=~"quorumq.*"} == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} does not answer: with three replicas the next one down stops partitions. If it has left the cluster, remove it from the targets."
      - alert: QuorumqNodeUnreachable
        # With service discovery, a node that has no pod or address is not a target and has no `up`.
        expr: max by (job, peer_id) (quorumq_peer_alive) == 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "No other node hears from node {{ $labels.peer_id }}. Start it, check its network, or replace it."
      - alert: QuorumqForeignNode
        expr: max by (job, peer_id) (quorumq_peer_foreign) == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "A node of another cluster answers at the address of node {{ $labels.peer_id }}. Records that clients send there do not reach this cluster. Stop that node."
      - alert: QuorumqNoTargets
        expr: absent(up{job=~"quorumq.*"})
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "Prometheus knows no quorumq node, so no other alert can fire."
      - alert: QuorumqNotReady
        # While another of its workers is ready, QuorumqWorkerDown fires instead.
        expr: quorumq_ready == 0 unless on (job, instance) quorumq_worker_ready == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} sees no leader of the controller, or is stopping."
      - alert: QuorumqWorkerDown
        expr: quorumq_worker_ready == 0 and on (job, instance) quorumq_worker_ready == 1 and on (job, instance) quorumq_ready == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Worker {{ $labels.worker }} of {{ $labels.instance }} is not ready, although others of that node are. See the node's log."
      - alert: QuorumqWorkerRestarted
        expr: increase(quorumq_worker_restarts_total[1h]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "Worker {{ $labels.worker }} of {{ $labels.instance }} ended unexpectedly and was restarted. See the node's log, and check its memory."
      - alert: QuorumqNoLeader
        # The least of what the nodes see: one that is cut off knows no leaders.
        # Among many topics a node omits the healthy ones, so every node must miss some leader.
        expr: min by (job, topic) (quorumq_topic_leaderless_partitions) > 0 and on (job) min by (job) (sum by (job, instance) (quorumq_topic_leaderless_partitions)) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.topic }} have no leader: they take no records. `quorumq topic describe` names them."
      - alert: QuorumqUnderReplicated
        expr: sum by (job, topic) (quorumq_topic_under_replicated_partitions) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.topic }} lack a replica that is in sync: `quorumq cluster health` says which nodes are in trouble."
      - alert: QuorumqFragileTopics
        # Raise the limit by the number of topics that have fewer replicas on purpose.
        expr: max by (job) (quorumq_fragile_topics) > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} topics have fewer than three replicas, so the failure of one node can stop them. `quorumq cluster health` names them."
      - alert: QuorumqRequestsHeld
        expr: quorumq_waiting_requests > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Requests wait on {{ $labels.instance }}, for a leader or for room: producers stand still."
      - alert: QuorumqReplicaFailed
        expr: quorumq_failed_replicas > 0
        labels: {severity: page}
        annotations:
          summary: "A replica on {{ $labels.instance }} stopped after an error or cannot be opened: see its log, and docs/operate/operations.md."
      - alert: QuorumqDiskFull
        expr: quorumq_disk_full == 1
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} refuses records: its disk has too little room."
          description: '{{ range printf "sort_desc(topk(3, sum by (topic) (quorumq_topic_backlog_bytes{job=%q}) > 0))" $labels.job | query }}{{ .Labels.topic }} holds {{ .Value | humanize1024 }}B. {{ end }}See docs/operate/operations.md#a-full-disk.'
      - alert: QuorumqMemoryAlarm
        expr: quorumq_memory_alarm == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} is near its memory_limit and slows or blocks publishers: see docs/operate/memory.md."
      - alert: QuorumqConnectionsRefused
        expr: sum by (job, instance, listener) (increase(quorumq_refused_connections_total[5m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: "The {{ $labels.listener }} port of {{ $labels.instance }} turns connections away at its limit. `quorumq cluster health` and its log name who holds them."
      - alert: QuorumqDataSetAside
        expr: quorumq_set_aside_bytes > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has set damaged data aside: see `quorumq cluster health`."
      - alert: QuorumqRemoteStoreFailing
        expr: quorumq_remote_store_failing == 1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} cannot use the remote store, so its disk fills and old records may be unreadable: see `quorumq cluster health`."
      - alert: QuorumqRemoteStoreUnowned
        expr: quorumq_remote_store_unowned == 1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "The cluster of {{ $labels.instance }} does not own its remote store, so its disks fill: see `quorumq cluster health`."
      - alert: QuorumqRemoteObjectDamaged
        expr: quorumq_remote_damaged_objects > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has found objects of the remote store missing or damaged: see `quorumq cluster health`."
      - alert: QuorumqDiskFilling
        # The range bridges the pauses in which a disk does not fill.
        expr: max by (job, node_id) (last_over_time(quorumq_problem{kind="disk_filling"}[15m])) * on (job, node_id) group_right () max by (job, instance, node_id) (quorumq_node_info)
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full within a day, as it fills now."
          description: '{{ range printf "sort_desc(topk(3, sum by (topic) (quorumq_topic_backlog_bytes{job=%q}) > 0))" $labels.job | query }}{{ .Labels.topic }} holds {{ .Value | humanize1024 }}B. {{ end }}See docs/operate/operations.md#a-full-disk.'
      - alert: QuorumqDiskHangs
        # A disk that also blocks writes stops the whole node, which raises QuorumqNodeDown instead.
        expr: quorumq_flush_running_seconds > 5
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The disk of {{ $labels.instance }} has not finished a flush for {{ $value | humanizeDuration }}: the node stores nothing, and its partitions have a replica less."
      - alert: QuorumqDiskLagsBehind
        expr: quorumq_disk_slow + quorumq_disk_hangs > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "The disk of {{ $labels.instance }} is much slower than those of the other nodes, which have taken its leaderships. See docs/operate/operations.md#a-slow-or-hanging-disk."
      - alert: QuorumqSlowDisk
        expr: rate(quorumq_flush_seconds_sum[5m]) / rate(quorumq_flush_seconds_count[5m]) > 0.05
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "A flush on {{ $labels.instance }} takes {{ $value | humanizeDuration }} on average; every producer waits for it."
      - alert: QuorumqNodeStalls
        expr: rate(quorumq_loop_gap_seconds_count[5m]) - ignoring (le) rate(quorumq_loop_gap_seconds_bucket{le="0.2"}[5m]) > 0.05
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} stands still for more than 0.2 s again and again: its machine lacks processors or memory. All that it leads waits, or moves to others."
      - alert: QuorumqLeadersChange
        expr: rate(quorumq_elections_won_total[5m]) > 0.1
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "Leaderships keep coming to {{ $labels.instance }}: network, disk or load."
      - alert: QuorumqBehind
        expr: quorumq_apply_lag_max_entries > 10000
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} applies later than the cluster commits."
      - alert: QuorumqClockOff
        expr: max by (job, node_id) (quorumq_problem{kind="clock_off"}) * on (job, node_id) group_right () max by (job, instance, node_id) (quorumq_node_info)
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The clock of {{ $labels.instance }} is {{ $value | humanizeDuration }} off the others'."
      - alert: QuorumqClockJumped
        # It does not wait, because data is safe only for clock_jump_grace_ms.
        # A node cannot tell a long stop from a wrong clock, so the clock of Prometheus decides.
        # The range covers nodes that are scraped just before and after the grace period ends.
        expr: max by (job) (quorumq_clock_jump_seconds > 0 unless (quorumq_clock_timestamp_seconds - timestamp(quorumq_clock_timestamp_seconds) < 60 and on (job) max_over_time(quorumq_clock_downtime_seconds[2m]) > 0))
        labels: {severity: page}
        annotations:
          summary: "The clocks of {{ $labels.job }} jumped forward by {{ $value | humanizeDuration }}, or the cluster was stopped for that long. If the clocks are wrong, correct them before retention and expiry delete data."
      - alert: QuorumqLongDowntime
        # This is the only warning if the clock of Prometheus is as wrong as those of the nodes.
        expr: max by (job) (quorumq_clock_downtime_seconds) > 0
        labels: {severity: ticket}
        annotations:
          summary: "By its clocks, {{ $labels.job }} was stopped for {{ $value | humanizeDuration }}. Retention and expiry count that time after clock_jump_grace_ms."
      - alert: QuorumqThrottling
        expr: rate(quorumq_throttled_requests_total[5m]) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} refuses requests: more is asked of it than it can do."
      - alert: QuorumqNobodyConsumes
        expr: max by (job, topic, subscription) (quorumq_problem{kind="no_consumers"})
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} records are in the backlog of {{ $labels.topic }} ({{ $labels.subscription }}), which has no consumer."
      - alert: QuorumqConsumersBehind
        # It begins at 30 minutes. Where work takes longer, add a limit in seconds, such as `> 7200`.
        expr: max by (job, topic, subscription) (quorumq_problem{kind="consumers_behind"})
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "A record has been unsettled in {{ $labels.topic }} ({{ $labels.subscription }}) for {{ $value | humanizeDuration }}: its consumers hang, fail or are too slow. `quorumq session list` shows who holds how many, `quorumq record browse` which fail."
      - alert: QuorumqStreamBlocked
        expr: max by (job, topic, subscription, record) (quorumq_problem{kind="stream_blocked"})
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The record {{ $labels.record }} holds back its partition of {{ $labels.topic }} ({{ $labels.subscription }}) after {{ $value | humanize }} failed attempts. `quorumq cluster health` says why it fails, and `quorumq record cancel` skips it."
      - alert: QuorumqTransactionStalls
        # It begins at 2 minutes. Where transactions are meant to stay open longer, as Flink's do between checkpoints, add a limit in seconds.
        expr: max by (job, topic) (quorumq_problem{kind="transaction_stalls"})
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "An open transaction has held back a partition of {{ $labels.topic }} for {{ $value | humanizeDuration }}. `quorumq topic describe` names it, and `quorumq transaction abort` ends it."
      - alert: QuorumqConsumersFail
        expr: sum by (job) (rate(quorumq_failed_records_total[15m])) > 0.1 * sum by (job) (rate(quorumq_delivered_records_total[15m]))
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "More than a tenth of what consumers get fails. `quorumq lag` shows where it waits to be tried again."
      - alert: QuorumqDeadLetters
        # While queues give up records, it names each topic that has gained dead letters. It has no
        # topic if there is none. Here and in QuorumqRecordsExpire, the alternative counters are for
        # nodes of earlier releases.
        expr: |
          (
            sum by (job, topic) (
              max by (job, topic, subscription) (quorumq_problem{kind=~"dead_letters|dead_letters_wait|no_dead_letter_target"}) > 0
              unless max by (job, topic, subscription) (quorumq_problem{kind=~"dead_letters|dead_letters_wait|no_dead_letter_target"})
                <= max by (job, topic, subscription) (quorumq_problem{kind=~"dead_letters|dead_letters_wait|no_dead_letter_target"} offset 1h)
            )
            and on (job) round(sum by (job) ((increase(quorumq_plain_dead_letters_total[1h]) + increase(quorumq_routed_dead_letters_total[1h])) or increase(quorumq_plain_dead_letters_total[1h]) or increase(quorumq_dead_letters_total[1h]))) > 0
          )
          or on (job) round(sum by (job) ((increase(quorumq_plain_dead_letters_total[1h]) + increase(quorumq_routed_dead_letters_total[1h])) or increase(quorumq_plain_dead_letters_total[1h]) or increase(quorumq_dead_letters_total[1h]))) > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ if $labels.topic }}{{ $labels.topic }} has gained dead letters within an hour, and holds {{ $value | humanize }}. `quorumq dlq list {{ $labels.topic }}` shows why they failed, and `quorumq dlq redrive` retries them.{{ else }}Queues gave up {{ $value | humanize }} records within an hour, and no topic has gained dead letters. `quorumq lag` shows the queues.{{ end }}"
      - alert: QuorumqDeadLettersLost
        expr: round(sum by (job) (increase(quorumq_lost_dead_letters_total[1h]))) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} dead letters were lost within an hour. Check that each dead-letter exchange exists and routes to a queue that has room."
      - alert: QuorumqRetentionDropsRecords
        # Five minutes is Alertmanager's default group_interval, so it sends even a single loss.
        # The comparison finds a loss between two distant scrapes, as at the start after a long stop.
        expr: count by (job) (increase(quorumq_retention_dropped_records_total[5m]) > 0 or (quorumq_retention_dropped_records_total > 0) != last_over_time(quorumq_retention_dropped_records_total[1d] offset 5m))
        labels: {severity: page}
        annotations:
          summary: "Retention is removing unsettled records. `quorumq lag` shows where: raise its topic's retention, or add consumers."
      - alert: QuorumqRecordsLostToRetention
        expr: round(sum by (job) (increase(quorumq_retention_dropped_records_total[1h]))) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} unsettled records were removed by retention within an hour. `quorumq lag` shows where."
      - alert: QuorumqRecordsExpire
        expr: round(sum by (job) (increase(quorumq_ttl_discarded_records_total[1h]) or increase(quorumq_ttl_dropped_records_total[1h]))) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} unprocessed records expired and were discarded within an hour. `quorumq lag` shows where."
      - alert: QuorumqAttemptLimitReached
        expr: round(sum by (job) (increase(quorumq_attempt_limit_dropped_records_total[1h]))) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} records reached their attempt limit within an hour. `quorumq lag` shows where."
      - alert: QuorumqPublishersStopped
        expr: max by (job, topic, subscription) (quorumq_problem{kind="publishers_stopped"}) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Disk space is short, and {{ $labels.topic }} refuses records because nobody consumes its backlog ({{ $labels.subscription }}). `quorumq cluster health` names a remedy."
      - alert: QuorumqDeadLettersWait
        expr: max by (job, topic, subscription) (quorumq_problem{kind=~"dead_letters_wait|no_dead_letter_target"}) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} dead letters of {{ $labels.topic }} ({{ $labels.subscription }}) stay in their queue, because its dead-letter target is unset, missing, full or unavailable. `quorumq dlq list` shows them."
      - alert: QuorumqScheduleOverdue
        expr: max by (job) (quorumq_schedule_overdue_seconds) > 60
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "An occurrence of a schedule is {{ $value | humanizeDuration }} late. `quorumq schedule list` shows what blocks it."
      - alert: QuorumqScheduleBlocked
        expr: max by (job) (quorumq_schedules_blocked) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} schedules cannot store their next occurrence. `quorumq schedule list --blocked` says why."
      - alert: QuorumqMirrorStopped
        expr: max by (job, mirror) (quorumq_mirror_stopped) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "Mirror {{ $labels.mirror }} or a part of it has stopped. `quorumq mirror status {{ $labels.mirror }}` says why."
      - alert: QuorumqMirrorBehind
        expr: max by (job, mirror) (quorumq_problem{kind="mirror_behind"})
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Mirror {{ $labels.mirror }} is {{ $value | humanizeDuration }} behind its source. A forced promotion would lose that much."
      - alert: QuorumqDamagedFrames
        expr: increase(quorumq_damaged_frames_total[1h]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "What other nodes sent arrived damaged at {{ $labels.instance }}: a network card, a cable or memory fails, or an unknown peer speaks to its peers' port. Its log names the sender."
      - alert: QuorumqDamagedRecords
        expr: increase(quorumq_errors_total{reason=~"CORRUPT|INTERNAL"}[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} answered {{ $labels.reason }}: damage on its disk, or a bug. See its log."
      - alert: QuorumqCertificateExpiresSoon
        # ACME clients renew a public certificate only when a third of its 45 or 90 days is left.
        expr: >-
          quorumq_tls_expiry_timestamp_seconds{certificate!="public"} - time() < 30 * 86400
          or quorumq_tls_expiry_timestamp_seconds{certificate="public"} - time() < 10 * 86400
        labels: {severity: ticket}
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}. Renew it, or rotate the CA."
      - alert: QuorumqCertificateAboutToExpire
        expr: quorumq_tls_expiry_timestamp_seconds - time() < 2 * 86400
        labels: {severity: page}
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires within two days. New connections will fail then."
      - alert: QuorumqTlsReloadFailed
        expr: quorumq_tls_reload_failed == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The TLS files of {{ $labels.instance }} are invalid, and it would not start with them. Its log names the cause."
      - alert: QuorumqEncryptionProblem
        expr: quorumq_encryption_problems > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has an unusable or exposed encryption key, or cannot finish encrypting its data. See `quorumq cluster encryption`."
