# Recording and alert rules in the Prometheus operator's format. For plain Prometheus, extract the part under "spec":
#   sed '1,/^spec:/d' rules.yaml > holdfast.rules
# Scrape at least every 30 s. The "namespace" label, if present, separates multiple clusters.
# A server is identified by "instance" and, if its service has several processes, "process".
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: holdfast
spec:
  # All rules are in one group, so that alerts see the values recorded in the same evaluation.
  groups:
    - name: holdfast
      rules:
        - record: group:holdfast_committed_index:max
          expr: max by (namespace, group) (holdfast_group_committed_index)
        # Entries that were committed a minute ago and are not applied yet. Nodes are scraped at different moments,
        # so their latest indexes differ even in a healthy group.
        - record: replica:holdfast_lag_entries:offset1m
          expr: |
            clamp_min(
              group:holdfast_committed_index:max offset 1m
              - on (namespace, group) group_right () holdfast_group_applied_index, 0)
        # Compares digests wherever all replicas report the same index.
        - record: group:holdfast_digests_differ:bool
          expr: |
            max by (namespace, group) (
              max by (namespace, group, stride) (holdfast_group_digest)
                != bool min by (namespace, group, stride) (holdfast_group_digest)
              and
              max by (namespace, group, stride) (holdfast_group_digest_index)
                == min by (namespace, group, stride) (holdfast_group_digest_index))
        # How many more replicas may fail. Below 0 there is no majority.
        - record: group:holdfast_spare_replicas:max
          expr: max by (namespace, group) (ceil(holdfast_group_members / 2) - 1 - holdfast_group_members_away)
        - record: instance:holdfast_sync_seconds:p99_2m
          expr: histogram_quantile(0.99, rate(holdfast_sync_seconds_bucket[2m]))
        - record: instance:holdfast_event_loop_late_seconds:p99_2m
          expr: histogram_quantile(0.99, rate(holdfast_event_loop_late_seconds_bucket[2m]))
        - record: tenant_outcome:holdfast_admission_operations:rate2m
          expr: sum by (namespace, tenant, outcome) (rate(holdfast_admission_operations_total[2m]))
        # Nodes enforce the quotas on totals, and routers everything else.
        - record: tenant_reason:holdfast_refusals:rate2m
          expr: |
            sum by (namespace, tenant, reason) (
              rate(holdfast_tenant_refusals_total[2m])
              or label_join(rate(holdfast_tenant_quota_refusals_total[2m]), "reason", "", "quota"))
        # A claim that waits for an offer is an idle worker.
        - record: tenant:holdfast_timeouts:rate2m
          expr: sum by (namespace, tenant) (rate(holdfast_tenant_timeouts_total{waited_for!="offer"}[2m]))
        - record: tenant_quota:holdfast_used:ratio
          expr: |
            (
              max by (namespace, tenant, quota) (holdfast_tenant_used)
              or
              sum by (namespace, tenant, quota) (
                label_replace(rate(holdfast_admission_charged_total[2m]), "quota", "rate", "", ""))
            ) / max by (namespace, tenant, quota) (holdfast_tenant_quota > 0)

        # The other critical alerts need series from a running server. The range also finds targets that have vanished.
        - alert: HoldfastOutage
          expr: |
            max by (namespace, job) (max_over_time(up{job=~"holdfast-(node|router)"}[1d]))
            unless max by (namespace, job) (
              up{job=~"holdfast-(node|router)"} == 1
              unless on (namespace, job, instance) max without (process) (holdfast_process_up) == 0)
          for: 1m
          labels: {severity: critical}
          annotations:
            summary: All servers of the job {{ $labels.job }} are down or unreachable.
            runbook: docs/operations/runbooks.md#holdfastoutage

        - alert: HoldfastNoQuorum
          expr: group:holdfast_spare_replicas:max < 0
          for: 30s
          labels: {severity: critical}
          annotations:
            summary: Most replicas of group {{ $labels.group }} are down or unreachable.
            runbook: docs/operations/runbooks.md#holdfastnoquorum

        - alert: HoldfastNoLeader
          expr: |
            max by (namespace, group) (holdfast_group_ready) == 0
            or max by (namespace, group) (holdfast_group_led) == 0
          for: 30s
          labels: {severity: critical}
          annotations:
            summary: Group {{ $labels.group }} has no leader that serves requests.
            runbook: docs/operations/runbooks.md#holdfastnoleader

        - alert: HoldfastLeaderLost
          expr: max by (namespace, group) (increase(holdfast_group_leader_changes_total[5m])) > 0
          labels: {severity: info}
          annotations:
            summary: Group {{ $labels.group }} has a new leader, after a failure, a restart or a planned move.
            runbook: docs/operations/runbooks.md#holdfastleaderlost

        - alert: HoldfastFrequentElections
          expr: max by (namespace, group) (increase(holdfast_group_leader_changes_total[10m])) > 4
          labels: {severity: warning}
          annotations:
            summary: Group {{ $labels.group }} keeps changing its leader.
            runbook: docs/operations/runbooks.md#holdfastfrequentelections

        - alert: HoldfastRedundancyLost
          expr: max by (namespace, group) (holdfast_group_members_away) > 0
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: A replica of group {{ $labels.group }} is down or unreachable.
            runbook: docs/operations/runbooks.md#holdfastredundancylost

        - alert: HoldfastReplicaStuck
          expr: replica:holdfast_lag_entries:offset1m > 0 and changes(holdfast_group_applied_index[2m]) == 0
          for: 1m
          labels: {severity: warning}
          annotations:
            summary: >-
              Node {{ $labels.instance }}{{ with $labels.process }}#{{ . }}{{ end }}
              has stopped applying log entries in group {{ $labels.group }}.
            runbook: docs/operations/runbooks.md#holdfastreplicastuck

        - alert: HoldfastReplicaLagging
          expr: replica:holdfast_lag_entries:offset1m > 0 and changes(holdfast_group_applied_index[2m]) > 0
          for: 3m
          labels: {severity: warning}
          annotations:
            summary: >-
              Node {{ $labels.instance }}{{ with $labels.process }}#{{ . }}{{ end }}
              is over a minute behind in group {{ $labels.group }}.
            runbook: docs/operations/runbooks.md#holdfastreplicalagging

        - alert: HoldfastChangeStuck
          expr: |
            min by (namespace) (holdfast_controller_settled) == 0
            unless sum by (namespace) (holdfast_controller_groups_waiting{reason="pinned"} > 0)
              == sum by (namespace) (holdfast_controller_groups_waiting)
            unless sum by (namespace) (delta(holdfast_history_copied_ratio[2m]) > 0)
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: The cluster has not reached the wanted nodes, replicas and groups for 5 minutes.
            runbook: docs/operations/runbooks.md#holdfastchangestuck

        - alert: HoldfastReplicasDisagree
          expr: max_over_time(group:holdfast_digests_differ:bool[5m]) > 0
          labels: {severity: critical}
          annotations:
            summary: Replicas of group {{ $labels.group }} have different states at the same index.
            runbook: docs/operations/runbooks.md#holdfastreplicasdisagree

        - alert: HoldfastReplicaLostEntries
          expr: max by (namespace, group) (holdfast_group_members_diverged) > 0
          labels: {severity: critical}
          annotations:
            summary: A replica of group {{ $labels.group }} has lost entries that it had acknowledged.
            runbook: docs/operations/runbooks.md#holdfastreplicalostentries

        # The count lasts until the node restarts, and so does the alert.
        - alert: HoldfastRaftViolation
          expr: max by (namespace, group) (holdfast_group_protocol_violations_total) > 0
          labels: {severity: critical}
          annotations:
            summary: A replica of group {{ $labels.group }} has received a message that violates Raft's protocol.
            runbook: docs/operations/runbooks.md#holdfastraftviolation

        - alert: HoldfastMemoryLow
          expr: max by (namespace, tenant) (max_over_time(holdfast_memory_largest_tenant_bytes[1m]))
          labels: {severity: warning}
          annotations:
            summary: >-
              A node is running short of memory. Tenant {{ $labels.tenant }} is among its largest, with about
              {{ $value | humanize1024 }}B.
            runbook: docs/operations/runbooks.md#holdfastmemorylow

        - alert: HoldfastTenantsPaused
          expr: max by (namespace, instance, process) (max_over_time(holdfast_memory_paused_tenants[1m])) > 0
          labels: {severity: critical}
          annotations:
            summary: >-
              The largest tenants get no further locks, because {{ $labels.instance }}{{ with $labels.process }}#{{ . }}{{ end }}
              is short of memory.
            runbook: docs/operations/runbooks.md#holdfasttenantspaused

        - alert: HoldfastTargetDown
          expr: up{job=~"holdfast-(node|router|agent)"} == 0
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: Prometheus cannot scrape {{ $labels.instance }}.
            runbook: docs/operations/runbooks.md#holdfasttargetdown

        - alert: HoldfastProcessDown
          expr: holdfast_process_up == 0
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: Process {{ $labels.process }} of {{ $labels.instance }} is down or does not respond.
            runbook: docs/operations/runbooks.md#holdfastprocessdown

        - alert: HoldfastProcessRestarting
          expr: changes(process_start_time_seconds{job=~"holdfast-(node|router|agent)"}[10m]) > 2
          labels: {severity: warning}
          annotations:
            summary: >-
              {{ $labels.instance }}{{ with $labels.process }}#{{ . }}{{ end }} has restarted {{ $value }} times in 10 minutes.
            runbook: docs/operations/runbooks.md#holdfastprocessrestarting

        - alert: HoldfastRouterNotAdmitting
          expr: holdfast_meta_fresh == 0
          for: 30s
          labels: {severity: critical}
          annotations:
            summary: >-
              Router {{ $labels.instance }}{{ with $labels.process }}#{{ . }}{{ end }}
              has lost contact with the meta group and rejects new acquires.
            runbook: docs/operations/runbooks.md#holdfastrouternotadmitting

        - alert: HoldfastAgentDisconnected
          expr: min without (key) (holdfast_agent_upstream_connected) == 0
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: Agent {{ $labels.instance }} cannot reach any router.
            runbook: docs/operations/runbooks.md#holdfastagentdisconnected

        - alert: HoldfastRedisUnreachable
          expr: holdfast_redis_shared == 0
          for: 3m
          labels: {severity: warning}
          annotations:
            summary: >-
              Router {{ $labels.instance }}{{ with $labels.process }}#{{ . }}{{ end }}
              cannot use Redis and has fallen back to local rate limits.
            runbook: docs/operations/runbooks.md#holdfastredisunreachable

        - alert: HoldfastDiskFilling
          expr: |
            holdfast_disk_available_bytes / holdfast_disk_size_bytes < 0.1
            or holdfast_disk_available_bytes / holdfast_disk_size_bytes < 0.5
              and predict_linear(holdfast_disk_available_bytes[1h], 4 * 3600) < 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: >-
              The disk of {{ $labels.instance }}{{ with $labels.process }}#{{ . }}{{ end }}
              is over 90 % full, or will be full within 4 hours.
            runbook: docs/operations/runbooks.md#holdfastdiskfilling

        - alert: HoldfastHistoryShortOfDisk
          expr: holdfast_disk_available_bytes < 2 * 2^30 and on (namespace, instance, process) holdfast_history_recording
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: >-
              The disk of {{ $labels.instance }}{{ with $labels.process }}#{{ . }}{{ end }}
              has less than 2 GiB free. Its history is deleted to keep 1 GiB free.
            runbook: docs/operations/runbooks.md#holdfasthistoryshortofdisk

        - alert: HoldfastRecorderStopped
          expr: holdfast_history_recording == 0
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: >-
              Node {{ $labels.instance }}{{ with $labels.process }}#{{ . }}{{ end }}
              keeps no history, because its recorder has stopped.
            runbook: docs/operations/runbooks.md#holdfastrecorderstopped

        - alert: HoldfastHistoryIncomplete
          expr: holdfast_history_copied_ratio < 1 unless delta(holdfast_history_copied_ratio[2m]) > 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: >-
              Node {{ $labels.instance }}{{ with $labels.process }}#{{ . }}{{ end }}
              lacks a part of the history, and is not receiving it.
            runbook: docs/operations/runbooks.md#holdfasthistoryincomplete

        - alert: HoldfastSlowDisk
          expr: instance:holdfast_sync_seconds:p99_2m > 0.1
          for: 3m
          labels: {severity: warning}
          annotations:
            summary: >-
              Disk syncs on {{ $labels.instance }}{{ with $labels.process }}#{{ . }}{{ end }}
              take over 100 ms (p99).
            runbook: docs/operations/runbooks.md#holdfastslowdisk

        - alert: HoldfastSlowNode
          expr: avg_over_time(holdfast_node_slow[2m]) > 0.5
          for: 1m
          labels: {severity: warning}
          annotations:
            summary: >-
              Node {{ $labels.instance }}{{ with $labels.process }}#{{ . }}{{ end }}
              is much slower than the other nodes and should lead no group.
            runbook: docs/operations/runbooks.md#holdfastslownode

        - alert: HoldfastSlowEventLoop
          expr: instance:holdfast_event_loop_late_seconds:p99_2m > 0.25
          for: 3m
          labels: {severity: warning}
          annotations:
            summary: >-
              The event loop of {{ $labels.instance }}{{ with $labels.process }}#{{ . }}{{ end }}
              runs over 250 ms late (p99).
            runbook: docs/operations/runbooks.md#holdfastsloweventloop

        - alert: HoldfastOverloaded
          expr: rate(holdfast_overload_rejections_total[2m]) > 0
          for: 1m
          labels: {severity: warning}
          annotations:
            summary: >-
              Router {{ $labels.instance }}{{ with $labels.process }}#{{ . }}{{ end }}
              rejects new work because a {{ $labels.server }} is short of CPU time.
            runbook: docs/operations/runbooks.md#holdfastoverloaded

        # A router runs in one thread, so one core is its limit.
        - alert: HoldfastRouterShortOfCpu
          expr: rate(process_cpu_seconds_total{job="holdfast-router"}[5m]) > 0.8
          for: 1m
          labels: {severity: warning}
          annotations:
            summary: >-
              Router {{ $labels.instance }}{{ with $labels.process }}#{{ . }}{{ end }}
              has used over 80 % of a core for 5 minutes.
            runbook: docs/operations/runbooks.md#holdfastroutershortofcpu

        # A node runs all its groups in one thread, so one core is its limit.
        - alert: HoldfastLeadersShortOfCpu
          expr: |
            rate(process_cpu_seconds_total[5m]) > 0.8
            and on (namespace, instance, process) holdfast_group_leading{group!="0"} == 1
          for: 1m
          labels: {severity: warning}
          annotations:
            summary: >-
              Node {{ $labels.instance }}{{ with $labels.process }}#{{ . }}{{ end }}
              leads shard groups and has used over 80 % of a core for 5 minutes.
            runbook: docs/operations/runbooks.md#holdfastleadersshortofcpu

        - alert: HoldfastClockWrong
          expr: abs(holdfast_clock_ahead_seconds) > 1
          for: 3m
          labels: {severity: warning}
          annotations:
            summary: >-
              The clock of {{ $labels.instance }}{{ with $labels.process }}#{{ . }}{{ end }}
              differs from the clocks of most nodes by over a second.
            runbook: docs/operations/runbooks.md#holdfastclockwrong

        - alert: HoldfastCertificateExpiring
          expr: holdfast_certificate_warning_timestamp_seconds < time()
          labels: {severity: warning}
          annotations:
            summary: >-
              The certificate {{ $labels.file }} of {{ $labels.instance }}{{ with $labels.process }}#{{ . }}{{ end }}
              expires soon, and has not been renewed.
            runbook: docs/operations/runbooks.md#holdfastcertificateexpiring

        - alert: HoldfastKeyExpiring
          expr: >-
            min by (namespace, tenant, key) (holdfast_key_expiry_timestamp_seconds{replaced="false"}) - time() < 14 * 86400
          labels: {severity: warning}
          annotations:
            summary: The API key {{ $labels.key }} of tenant {{ $labels.tenant }} expires within 14 days.
            runbook: docs/operations/runbooks.md#holdfastkeyexpiring

        - alert: HoldfastCertificateUnusable
          expr: holdfast_certificate_reload_errors > 0
          for: 3m
          labels: {severity: warning}
          annotations:
            summary: >-
              The server {{ $labels.instance }}{{ with $labels.process }}#{{ . }}{{ end }}
              cannot use its new certificate files.
            runbook: docs/operations/runbooks.md#holdfastcertificateunusable

        - alert: HoldfastTenantThrottled
          # A call that a quota only delays is no refusal, so its rejected attempts count too.
          expr: |
            tenant_reason:holdfast_refusals:rate2m > 0
            or sum by (namespace, tenant, reason) (label_join(
              tenant_outcome:holdfast_admission_operations:rate2m{outcome=~"rate|in_flight"}, "reason", "", "outcome")) > 0
          for: 3m
          labels: {severity: warning}
          annotations:
            summary: Operations of tenant {{ $labels.tenant }} are being rejected ({{ $labels.reason }}).
            runbook: docs/operations/runbooks.md#holdfasttenantthrottled

        - alert: HoldfastTenantTimeouts
          expr: tenant:holdfast_timeouts:rate2m > 0
          for: 3m
          labels: {severity: warning}
          annotations:
            summary: Acquires of tenant {{ $labels.tenant }} keep timing out.
            runbook: docs/operations/runbooks.md#holdfasttenanttimeouts

        # Nodes export these series as 0 before the first loss, so increase() counts that one too.
        - alert: HoldfastTenantLostLocks
          expr: |
            sum by (namespace, tenant, reason) (
              increase(holdfast_tenant_holds_ended_total{reason=~"expired|stolen|forced|session_ended"}[5m])) > 0
          labels: {severity: warning}
          annotations:
            summary: Tenant {{ $labels.tenant }} has lost locks in the last 5 minutes ({{ $labels.reason }}).
            description: Run "holdfast locks lost --tenant {{ $labels.tenant }}", or open the console's Losses page.
            runbook: docs/operations/runbooks.md#holdfasttenantlostlocks

        - alert: HoldfastTenantDeadlock
          expr: sum by (namespace, tenant) (holdfast_tenant_deadlocks_current) > 0
          for: 30s
          labels: {severity: warning}
          annotations:
            summary: Programs of tenant {{ $labels.tenant }} are waiting for each other's locks.
            runbook: docs/operations/runbooks.md#holdfasttenantdeadlock

        - alert: HoldfastTenantNearQuota
          expr: tenant_quota:holdfast_used:ratio{quota!="rate"} > 0.9
          for: 3m
          labels: {severity: warning}
          annotations:
            summary: Tenant {{ $labels.tenant }} uses over 90 % of its {{ $labels.quota }} quota.
            runbook: docs/operations/runbooks.md#holdfasttenantnearquota
