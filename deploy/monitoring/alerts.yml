# Alert rules for Prometheus. Each cluster is one job, with "quorate" in its name.
groups:
  - name: quorate
    rules:
      - alert: QuorateServerDown
        expr: up{job=~".*quorate.*"} == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus"
          description: >-
            Start the server, or replace it. If it runs, Prometheus' page /targets has the reason.
            See docs/operations/clusters.md.

      - alert: QuorateNotScraped
        expr: absent(up{job=~".*quorate.*"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Prometheus knows no server of Quorate
          description: Give it a job with "quorate" in its name.

      - alert: QuorateMetricsMissing
        expr: >-
          up{job=~".*quorate.*"} == 1 unless on (job, instance)
          (quorate_raft_quorum and quorate_gossip_queue and on (job, instance) quorate_storage_bytes)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A part of {{ $labels.instance }} does not answer
          description: Run `quorate actors list` against it, and read its log.

      - alert: QuorateNoQuorum
        expr: max by (job) (quorate_raft_quorum) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no majority, and takes no writes"
          description: Start the stopped voters. If they are lost for good, see docs/operations/recovery.md#recover-from-the-loss-of-a-majority.

      - alert: QuorateServerCutOff
        expr: quorate_raft_quorum == 0 and on (job) quorate_raft_quorum == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} hears no leader, though its cluster has one"
          description: Run `quorate status` and `quorate reachability` against it.

      - alert: QuorateMemberFailed
        expr: max by (job) (quorate_gossip_members{status="failed"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has a failed member"
          description: "`quorate members` names it. Start it, or replace it and run `quorate force-leave NAME`."

      - alert: QuorateTooFewVoters
        expr: max by (job) (quorate_raft_voters) < 3
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} would not survive the failure of a voter"
          description: >-
            Add a server. `quorate raft peers` says why a standby has no vote.
            See docs/operations/clusters.md.

      - alert: QuorateNoFailureTolerance
        expr: >-
          min by (job) (quorate_raft_failure_tolerance and quorate_raft_quorum == 1 and quorate_raft_voters >= 3) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} would not survive the failure of one more voter"
          description: Start or replace the voters that `quorate health` names, and restart no other until then.

      - alert: QuorateTwoClusters
        expr: max by (job) (quorate_gossip_other_clusters) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has met another cluster with its key"
          description: >-
            The two share no data. `quorate health` names the other one.
            See docs/operations/recovery.md#two-clusters-have-met.

      - alert: QuorateDiverged
        expr: quorate_raft_diverged == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has writes that its cluster has lost"
          description: >-
            An older copy of a data directory was put back.
            See docs/reference/troubleshooting.md#an-older-copy-was-put-back.

      - alert: QuorateReplicasDiffer
        expr: max by (job) (quorate_replicas_differ) == 1
        labels: {severity: critical}
        annotations:
          summary: "The replicas of {{ $labels.job }} differ"
          description: >-
            No resync will end it. `quorate replicas diff` shows the keys.
            See docs/operations/recovery.md#choose-a-store-when-replicas-differ.

      - alert: QuorateStoreInQuarantine
        expr: quorate_replica_quarantined == 1
        labels: {severity: critical}
        annotations:
          summary: "The store of {{ $labels.instance }} differs from the majority's"
          description: >-
            It serves nothing until a leader has resynced it.
            See docs/reference/troubleshooting.md#quarantine-and-resync.

      - alert: QuorateStoreDiffered
        expr: quorate_replica_evidence > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has kept a store that differed"
          description: >-
            Test the machine's memory, then remove the evidence.
            See docs/reference/troubleshooting.md#quarantine-and-resync.

      - alert: QuorateFrequentElections
        expr: max by (job) (changes(quorate_raft_term[15m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} elects leaders often"
          description: Look for an overloaded server, a slow disk or a bad link.

      - alert: QuorateFollowerBehind
        expr: max by (job, peer) (quorate_raft_peer_lag) > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Server {{ $labels.peer }} does not keep up with its leader
          description: "`quorate raft peers` names it. Check its disk and its network."

      - alert: QuorateDiskFailing
        expr: quorate_storage_failing == 1
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.instance }} takes no writes
          description: >-
            Free some space, or find out why the disk hangs. The server goes on by itself.
            See docs/operations/clusters.md#the-disk-is-full.

      - alert: QuorateDiskSlow
        expr: histogram_quantile(0.99, rate(quorate_storage_commit_seconds_bucket{file="raft.db"}[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} syncs slowly
          description: Give it a faster disk, or one of its own.

      - alert: QuorateStoreFull
        expr: max by (job) (quorate_store_full) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has a full store, and refuses growth"
          description: >-
            Run `quorate sizes` and delete data, or raise the memory limit or --quota on every server.
            See docs/operations/clusters.md#set-limits.

      - alert: QuorateStoreNearQuota
        expr: max by (job) (quorate_store_bytes / (quorate_store_quota_bytes > 0)) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} uses over 80% of its quota"
          description: Run `quorate sizes` and delete data, or raise --quota on every server.

      - alert: QuorateStoreNearBudget
        expr: max by (job) (quorate_store_budget_ratio) > 0.7
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} uses over 70% of its memory budget"
          description: Run `quorate sizes` and delete data, or raise the memory limit on every server.

      # Your own exceptions count too, so leave out the methods that usually raise one: {method!="Shop.log_in"}.
      # A Django task counts from its first failure, because it is not retried and may run only once a day.
      - alert: QuorateMethodFailing
        expr: >-
          (sum by (job, class, method) (increase(quorate_method_errors_total[5m])) >= 10
          or sum by (job, class, method) (increase(quorate_method_errors_total{class="django-tasks"}[5m])) > 0)
          / sum by (job, class, method) (increase(quorate_method_seconds_count[5m])) > 0.95
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Nearly all calls of {{ or $labels.method \"some methods\" }} fail in {{ $labels.job }}"
          description: Look for the exception in your application's log.

      # Fit the time to your queues, and leave out those that hold items on purpose: {queue!="history"}.
      - alert: QuorateQueueBacklog
        expr: max by (job, class, queue) (quorate_queue_oldest_seconds) > 15 * 60
        labels: {severity: warning}
        annotations:
          summary: "An item has waited for over 15 minutes in {{ or $labels.queue \"a queue\" }} of {{ or $labels.class $labels.job }}"
          description: >-
            Start consumers, or more of them. The status page shows the fullest queues.
            See docs/operations/deploy.md.

      - alert: QuorateQueueItemsFailed
        expr: max by (job, class, queue) (quorate_queue_items{state="failed"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Items have been dead-lettered in {{ or $labels.queue \"a queue\" }} of {{ or $labels.class $labels.job }}"
          description: >-
            The status page shows them with their errors. Resend or drop them.
            See docs/applications/jobs.md#when-a-job-fails.

      # A server forgets its backups when it restarts, so this looks back. Fit both times to your schedule.
      - alert: QuorateBackupMissing
        expr: time() - max by (job) (max_over_time(quorate_backup_timestamp_seconds[25h])) > 25 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has had no backup for 25 hours"
          description: >-
            Give the servers --backup-to, or read the errors of `quorate backup --every`.
            See docs/operations/backups.md.

      - alert: QuorateBackupFailing
        expr: max by (job) (quorate_backup_failing) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} cannot back up"
          description: >-
            `quorate health` says why. Writes go on, but may be lost with the servers' disks.
            See docs/operations/backups.md#when-the-target-fails.

      # Keep the limit above --ship-every.
      - alert: QuorateWritesNotShipped
        expr: max by (job) (quorate_backup_unshipped_seconds) > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has not shipped the writes of the last {{ $value | humanizeDuration }}"
          description: >-
            `quorate health` says why. These writes would be lost with the servers' disks.
            See docs/operations/backups.md#when-the-target-fails.

      - alert: QuorateRequestsSlow
        expr: histogram_quantile(0.99, rate(quorate_gateway_request_seconds_bucket[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Requests to {{ $labels.instance }} take over a second
          description: Run `quorate top` against it.

      - alert: QuorateRequestsFailing
        expr: >-
          rate(quorate_gateway_refused_total[5m]) + rate(quorate_gateway_unknown_outcomes_total[5m])
          > 0.05 * rate(quorate_gateway_requests_total[5m])
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Over 5% of the requests to {{ $labels.instance }} fail
          description: They are refused, or their outcome is unknown. The clients' errors say why.

      - alert: QuorateClientsLimited
        expr: rate(quorate_rate_limited_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps turning a client away"
          description: Slow the client down, or raise --rate-limit.

      - alert: QuorateOverloaded
        expr: avg_over_time(quorate_loop_lag_seconds[5m]) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lacks processor time"
          description: Give it a processor of its own, or send it less.

      - alert: QuorateActorRestarted
        expr: increase(quorate_actor_restarts_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.actor }} has restarted in {{ $labels.instance }}"
          description: The server's log says why.

      - alert: QuorateServerRestarting
        expr: changes(process_start_time_seconds{job=~".*quorate.*"}[15m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} starts again and again"
          description: Read the last line of each run in its log, and check its memory.

      - alert: QuorateFilesRunningOut
        expr: process_open_fds{job=~".*quorate.*"} / process_max_fds > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses over 80% of its open files"
          description: Raise its limit (ulimit -n), or look for a client that leaks connections.

      - alert: QuorateClockWrong
        expr: abs(quorate_clock_offset_seconds) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The clock of {{ $labels.instance }} differs from the cluster's time
          description: >-
            Synchronize the clocks with NTP, because rows expire at the wrong time if a majority is wrong.
            See docs/reference/classes.md#which-time-counts.

      - alert: QuorateCertificateExpiring
        expr: quorate_tls_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: A certificate, CA or CRL of {{ $labels.instance }} has less than 14 days left
          description: The server's status names the file. Replace it, and the server reads it by itself.

      - alert: QuorateCertificateFailing
        expr: quorate_tls_failing == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A certificate, CA or CRL of {{ $labels.instance }} is out of date, or its new files are refused
          description: >-
            The server's log says why.
            See docs/operations/security.md#renew-or-revoke-a-certificate.

      - alert: QuorateChangesDenied
        expr: increase(quorate_audit_changes_total{outcome="denied"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has denied an operator's change"
          description: The lines of quorate.audit.denied in its log name the caller.
