# Example alerts for a tenant's own Prometheus. Adapt the durations to your jobs and queues.
groups:
  - name: holdfast-tenant
    rules:
      - alert: HoldfastJobOverdue
        expr: max without (instance) (holdfast_job_overdue) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The next run of the job {{ $labels.name }} has not started in time.

      - alert: HoldfastJobFailed
        expr: max without (instance) (holdfast_job_last_outcome{outcome=~"failed|lost"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The last run of the job {{ $labels.name }} did not succeed ({{ $labels.outcome }}).

      - alert: HoldfastQueueUnattended
        expr: |
          max without (instance, state) (holdfast_queue_offers{state="available"}) > 0
          unless max without (instance, state) (holdfast_queue_offers{state="claimed"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The queue {{ $labels.queue }} has work, but no worker has claimed any.
