# Prometheus alert rules for Runlane. See docs/operations/monitoring.md.
# Several processes report the same installation-wide gauges, so the rules take their maximum.
groups:
  - name: runlane-processes
    rules:
      - alert: RunlaneProcessDown
        expr: up{job=~"runlane.*"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped."
          description: The process is stopped or frozen. Check its log and restart it.
      - alert: RunlaneProcessNotReady
        expr: runlane_process_ready == 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.process }} process at {{ $labels.instance }} is not making progress."
          description: /readyz on its metrics port names the problem. Run `runlane doctor`.
      - alert: RunlaneApiErrors
        expr: >-
          sum(rate(runlane_http_requests_total{status=~"5.."}[5m])) / sum(rate(runlane_http_requests_total[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: More than 5% of API requests fail.
          description: Check /readyz and the API's log.
      - alert: RunlaneWorkflowTasksFailing
        expr: sum by (workflow_type) (rate(temporal_workflow_task_execution_failed_total[5m])) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.workflow_type }} workflows cannot continue."
          description: Check the core worker's log. After an upgrade, consider rolling back.

  - name: runlane-scans
    rules:
      - alert: RunlaneRunsNotStarting
        expr: max(runlane_oldest_run_seconds{state="accepted"}) > 300
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A run was accepted more than five minutes ago and has not started.
          description: Check Temporal, the core worker and the lanes process with `runlane doctor`.
      - alert: RunlaneJobsStalled
        expr: >-
          max(runlane_open_jobs{status="pending"}) > 0 and max(runlane_open_runs{state="running"}) > 0
          unless (max(runlane_open_jobs{status="in_progress"}) > 0 or sum(rate(runlane_job_attempts_total[5m])) > 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Jobs are pending, but none has run for 15 minutes.
          description: "`runlane run show` gives the reason, such as a missing scan worker."
      - alert: RunlaneScanWorkerNotPolling
        expr: max(runlane_scan_workers{state="not_polling"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A scan worker is online but does not take work.
          description: Find it with `runlane worker list` and check its connection to the gateway.
      - alert: RunlaneJobAttemptsFailing
        expr: >-
          sum by (category) (increase(runlane_job_attempts_total{outcome=~"tool_failed|timed_out|fatal|lost"}[15m]))
          > clamp_min(0.25 * sum by (category) (increase(runlane_job_attempts_total[15m])), 10)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "More than 25% of {{ $labels.category }} attempts fail."
          description: Inspect the failed jobs with `runlane job list`.
      - alert: RunlaneMergesFailing
        expr: sum(increase(runlane_merge_failures_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: Scan results could not be merged into the inventory.
          description: Check the result worker's log. The results are kept and can be merged again.

  - name: runlane-events
    rules:
      - alert: RunlaneEventsNotPublished
        expr: max(bridge_outbox_oldest_seconds) > 120
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Events have been unpublished for more than two minutes.
          description: Check Redis and the lanes process with `runlane doctor`.
      - alert: RunlaneLaneLagging
        expr: >-
          (max by (lane) (bridge_lane_lag_seconds) > 300 or max by (lane) (bridge_lane_up) == 0)
          unless max by (lane) (bridge_lane_paused) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.lane }} lane is down or more than five minutes behind."
          description: Check the log of the lanes process.
      - alert: RunlaneEventsLost
        expr: max by (lane) (increase(bridge_lost_events_total[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: "Events were deleted before the {{ $labels.lane }} lane handled them."
          description: The lane was paused or down for longer than the outbox keeps events.
      - alert: RunlaneDeadLetters
        expr: max by (lane) (bridge_dlq_depth) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.lane }} lane has dead letters."
          description: Fix the cause, then redrive or discard them.
      - alert: RunlaneCommandsParked
        expr: max(runlane_commands_parked) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Commands to Temporal fail with unexpected errors.
          description: Search the log of the lanes process for command_parked.

  - name: runlane-work-queue
    rules:
      - alert: RunlaneWorkQueueDelayed
        expr: max by (queue) (runlane_work_oldest_due_seconds) > 900
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A work item in the {{ $labels.queue }} queue has been due for more than 15 minutes."
          description: Check that a queue worker handles its kind, or add slots.
