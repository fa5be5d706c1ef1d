{{- if .Values.networkPolicy.enabled }}
{{- $scan := .Values.networkPolicy.scan }}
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
  {{- if ne $name "scan" }}
  policyTypes: [Ingress]
  {{- else }}
  policyTypes: [Ingress, Egress]
  egress:
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    {{- range list "api" "gateway" }}
    - ports: [{port: {{ (get $.Values.processes .).port }}}]
      to:
        - podSelector:
            matchLabels: {{- include "runlane.labels" (dict "root" $ "name" .) | nindent 14 }}
    {{- end }}
    {{- /* IANA's special-purpose ranges, then Azure's host agent and GKE's default range of Services. */}}
    {{- $internal := list "0.0.0.0/8" "10.0.0.0/8" "100.64.0.0/10" "127.0.0.0/8" "169.254.0.0/16" "172.16.0.0/12" "192.0.0.0/24" "192.0.2.0/24" "192.88.99.0/24" "192.168.0.0/16" "198.18.0.0/15" "198.51.100.0/24" "203.0.113.0/24" "224.0.0.0/3" "168.63.129.16/32" "34.118.224.0/20" }}
    - to:
        - ipBlock: {cidr: 0.0.0.0/0, except: {{ concat $internal $scan.except | toJson }}}
        {{- range $scan.networks }}
        - ipBlock: {{ ternary (dict "cidr" .) . (kindIs "string" .) | toJson }}
        {{- end }}
    {{- if and (kindIs "map" $scan.s3) $scan.s3.to $scan.s3.ports }}
    - {{ toJson $scan.s3 }}
    {{- else if and $process.replicas (ne (toString $scan.s3) "public") }}
    {{- fail (printf "Set networkPolicy.scan.s3 to `public` if %s has a public address, or else to an egress rule with its `to` and `ports`. It is %s." (or $.Values.env.RUNLANE_S3_PUBLIC_URL $.Values.env.RUNLANE_S3_ENDPOINT) (toJson $scan.s3)) }}
    {{- end }}
    {{- range $scan.egress }}
    - {{ toJson . }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
