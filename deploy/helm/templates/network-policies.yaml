{{- if .Values.networkPolicy.enabled }}
{{- $scan := .Values.networkPolicy.scan }}
{{- /* IANA's special-purpose ranges, then Azure's host agent and GKE's default range of Services. */}}
{{- $internal := list "0.0.0.0/8" "10.0.0.0/8" "100.64.0.0/10" "127.0.0.0/8" "169.254.0.0/16" "172.16.0.0/12" "192.0.0.0/24" "192.0.2.0/24" "192.88.99.0/24" "192.168.0.0/16" "198.18.0.0/15" "198.51.100.0/24" "203.0.113.0/24" "224.0.0.0/3" "168.63.129.16/32" "34.118.224.0/20" }}
{{- range $name, $process := include "runlane.processes" . | fromJson }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $.Release.Name }}-{{ $name }}
spec:
  podSelector:
    matchLabels: {{- include "runlane.labels" (dict "root" $ "name" $name) | nindent 6 }}
  {{- /* The API and the gateway authenticate their clients. The metrics ports do not. */}}
  {{- $ingress := list }}
  {{- with $process.port }}{{ $ingress = append $ingress (dict "ports" (list (dict "port" .))) }}{{ end }}
  {{- with $.Values.networkPolicy.metricsFrom }}{{ $ingress = append $ingress (dict "from" . "ports" (list (dict "port" 9464))) }}{{ end }}
  ingress: {{ toJson $ingress }}
  {{- if not (or (eq $name "scan") $process.credential) }}
  policyTypes: [Ingress]
  {{- else }}
  {{- $rules := ternary $scan $.Values.networkPolicy.applications (eq $name "scan") }}
  {{- /* A rule without ports would allow everything. */}}
  {{- if and $process.credential (not (($rules).database).ports) }}
  {{- fail "Set networkPolicy.applications.database to an egress rule with PostgreSQL's `ports`. With --reuse-values, use --reset-then-reuse-values." }}
  {{- end }}
  policyTypes: [Ingress, Egress]
  egress:
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    {{- range ternary (list "api" "gateway") (list "api") (eq $name "scan") }}
    - ports: [{port: {{ (get $.Values.processes .).port }}}]
      to:
        - podSelector:
            matchLabels: {{- include "runlane.labels" (dict "root" $ "name" .) | nindent 14 }}
    {{- end }}
    - to:
        - ipBlock: {cidr: 0.0.0.0/0, except: {{ concat $internal $rules.except | toJson }}}
        {{- range $rules.networks }}
        - ipBlock: {{ ternary (dict "cidr" .) . (kindIs "string" .) | toJson }}
        {{- end }}
    {{- if $process.credential }}
    - {{ toJson $rules.database }}
    {{- else if and (kindIs "map" $scan.s3) $scan.s3.to $scan.s3.ports }}
    - {{ toJson $scan.s3 }}
    {{- else if and $process.replicas (ne (toString $scan.s3) "public") }}
    {{- fail (printf "Set networkPolicy.scan.s3 to `public` if %s has a public address, or else to an egress rule with its `to` and `ports`. It is %s." (or $.Values.env.RUNLANE_S3_PUBLIC_URL $.Values.env.RUNLANE_S3_ENDPOINT) (toJson $scan.s3)) }}
    {{- end }}
    {{- range concat $rules.egress ($process.egress | default list) }}
    - {{ toJson . }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
