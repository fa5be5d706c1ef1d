# The Prometheus alert for Runlane. See docs/operations/monitoring.md.
# The API decides what is broken, and has already confirmed each failure, so the first rule does not wait.
groups:
  - name: runlane
    interval: 15s
    rules:
      - alert: RunlaneUnhealthy
        expr: max by (check) (runlane_health_failing) == 1
        labels: {severity: critical}
        annotations:
          summary: "The health check {{ $labels.check }} fails."
          description: >-
            {{ with printf "runlane_health_failing{check='%s'} == 1" $labels.check | query -}}
            {{ . | first | label "detail" }}{{ end }}
      # The API cannot report that it is down.
      - alert: RunlaneUnhealthy
        expr: absent(runlane_health_failing)
        for: 3m
        labels: {severity: critical, check: api, source: prometheus}
        annotations:
          summary: The health check api fails.
          description: No API process reports its health checks. Start `runlane admin serve api`, or check its metrics port.
