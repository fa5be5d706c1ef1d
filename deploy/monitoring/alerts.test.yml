# Unit tests of the alert rules: promtool test rules alerts.test.yml
rule_files: [alerts.yml]
tests:
  - name: Pending jobs are stalled only if nothing runs
    interval: 1m
    input_series:
      - {series: 'runlane_open_runs{state="running"}', values: 1x60}
      - {series: 'runlane_open_jobs{status="pending"}', values: 5x60}
      - {series: 'runlane_open_jobs{status="in_progress"}', values: 1x20 0x40}
      - {series: runlane_job_attempts_total, values: 7x60}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 20m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{alertname="RunlaneJobsStalled"}', value: 1}]

  - name: A paused lane is not reported as lagging
    interval: 1m
    input_series:
      - {series: 'bridge_lane_lag_seconds{lane="audit"}', values: 600x10}
      - {series: 'bridge_lane_paused{lane="audit"}', values: 1x10}
      - {series: 'bridge_lane_lag_seconds{lane="projects"}', values: 600x10}
      - {series: 'bridge_lane_paused{lane="projects"}', values: 0x10}
    promql_expr_test:
      - expr: count by (alertname, lane) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="RunlaneLaneLagging", lane="projects"}', value: 1}]

  - name: A few failed attempts do not raise an alert
    interval: 1m
    input_series:
      - {series: 'runlane_job_attempts_total{category="few", outcome="lost"}', values: 0+0.2x40}
      - {series: 'runlane_job_attempts_total{category="many", outcome="lost"}', values: 0+5x40}
      - {series: 'runlane_job_attempts_total{category="many", outcome="completed"}', values: 0+5x40}
    promql_expr_test:
      - expr: count by (alertname, category) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{alertname="RunlaneJobAttemptsFailing", category="many"}', value: 1}]
