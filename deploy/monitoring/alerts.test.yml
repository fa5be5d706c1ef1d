# Unit tests of the alert: promtool test rules alerts.test.yml
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - name: Replicas and a changing message give one alert, which ends with the repair
    interval: 1m
    input_series:
      - {series: 'runlane_health_failing{instance="a", check="s3"}', values: 0 stale _ _ 0}
      - {series: 'runlane_health_failing{instance="a", check="s3", detail="Down."}', values: _ 1 stale}
      - {series: 'runlane_health_failing{instance="a", check="s3", detail="Slow."}', values: _ _ 1 1 stale}
      - {series: 'runlane_health_failing{instance="b", check="s3", detail="Slow."}', values: _ _ 1 1 stale}
    alert_rule_test:
      - {alertname: RunlaneUnhealthy, eval_time: 0m}
      - alertname: RunlaneUnhealthy
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, check: s3}
            exp_annotations: {summary: The health check s3 fails., description: Slow.}
      - {alertname: RunlaneUnhealthy, eval_time: 4m}

  - name: A stopped API is reported, but not one that starts or restarts
    interval: 1m
    input_series:
      - {series: 'runlane_health_failing{check="s3"}', values: _ _ 0 stale _ 0 stale _ _ _ 0}
    alert_rule_test:
      - {alertname: RunlaneUnhealthy, eval_time: 1m45s}
      - {alertname: RunlaneUnhealthy, eval_time: 4m45s}
      - alertname: RunlaneUnhealthy
        eval_time: 9m
        exp_alerts:
          - exp_labels: {severity: critical, check: api, source: prometheus}
            exp_annotations:
              summary: The health check api fails.
              description: No API process reports its health checks. Start `runlane admin serve api`, or check its metrics port.
      - {alertname: RunlaneUnhealthy, eval_time: 10m}
