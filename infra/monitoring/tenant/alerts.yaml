# Example alerts for a tenant's own Prometheus. Adapt the durations to your jobs and queues.
groups:
  - name: holdfast-tenant
    rules:
      # The series are absent during an outage, when locks are most likely lost. increase() misses the losses of a long
      # one, so the second half compares each total with its last value before that.
      - alert: HoldfastLocksLost
        expr: |
          max without (instance, process) (
            increase(holdfast_tenant_holds_ended_total{reason=~"expired|stolen|forced|session_ended"}[5m]) > 0
            or holdfast_tenant_holds_ended_total{reason=~"expired|stolen|forced|session_ended"}
              - last_over_time(holdfast_tenant_holds_ended_total[1d] offset 5m) > 0)
        labels: {severity: warning}
        annotations:
          summary: Holders have lost locks ({{ $labels.reason }}).
          description: Run "holdfast locks lost", or open the console's Losses page.

      - alert: HoldfastJobOverdue
        expr: max without (instance, process) (holdfast_job_overdue) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The next run of the job {{ $labels.name }} has not started in time.
          description: The console's Jobs page shows its last run, and the time at which it became overdue.

      - alert: HoldfastJobFailed
        expr: max without (instance, process) (holdfast_job_last_outcome{outcome=~"failed|lost"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The last run of the job {{ $labels.name }} did not succeed ({{ $labels.outcome }}).

      - alert: HoldfastQueueUnattended
        expr: |
          max without (instance, process, state) (holdfast_queue_offers{state="available"}) > 0
          unless max without (instance, process, state) (holdfast_queue_offers{state="claimed"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The queue {{ $labels.queue }} has work, but no worker has claimed any.
