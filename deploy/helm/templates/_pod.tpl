{{/* These templates take a dict of root (the chart's context), name and process. */}}

{{- define "runlane.labels" -}}
app.kubernetes.io/name: runlane
app.kubernetes.io/instance: {{ .root.Release.Name | quote }}
app.kubernetes.io/component: {{ .name }}
{{- end }}

{{- define "runlane.env" -}}
{{- $values := .root.Values -}}
RUNLANE_SECRETS_DIR: /etc/runlane/secrets
RUNLANE_METRICS_HOST: 0.0.0.0
RUNLANE_METRICS_PORT: "9464"
RUNLANE_API_URL: http://{{ .root.Release.Name }}-api:8300
{{- if $values.caConfigMap }}
RUNLANE_CA_FILE: /etc/runlane/ca/ca.pem
{{- end }}
{{- if eq .name "scan" }}
RUNLANE_GATEWAY_PUBLIC_ADDRESS: {{ .root.Release.Name }}-gateway:7243
{{- else }}
RUNLANE_API_HOST: 0.0.0.0
RUNLANE_GATEWAY_HOST: 0.0.0.0
RUNLANE_PUBLIC_URL: https://{{ required "Set host to the server's public name." $values.host }}
RUNLANE_GATEWAY_PUBLIC_ADDRESS: https://{{ $values.host }}
{{- range list "RUNLANE_TEMPORAL_ADDRESS" "RUNLANE_S3_ENDPOINT" }}
{{ . }}: {{ required (printf "Set env.%s." .) (get $values.env .) | quote }}
{{- end }}
{{- end }}
{{- end }}

{{- define "runlane.pod" -}}
{{- $values := .root.Values -}}
{{- $isScan := eq .name "scan" -}}
{{- $image := ternary "scannerImage" "image" $isScan -}}
{{- $env := mergeOverwrite (include "runlane.env" . | fromYaml) (ternary dict $values.env $isScan) (.process.env | default dict) -}}
metadata:
  labels: {{- include "runlane.labels" . | nindent 4 }}
spec:
  restartPolicy: {{ ternary "Never" "Always" (eq .name "migrate") }}
  # Kubernetes would otherwise set RUNLANE_API_PORT to the URL of the service runlane-api.
  enableServiceLinks: false
  automountServiceAccountToken: false
  {{- if and $values.s3ServiceAccount (has "s3_access_key" .process.secrets) }}
  serviceAccountName: {{ $values.s3ServiceAccount }}
  {{- end }}
  # The pause container then reaps orphaned tool and handler processes.
  shareProcessNamespace: true
  terminationGracePeriodSeconds: {{ .process.terminationGracePeriodSeconds | default 70 }}
  imagePullSecrets: {{ toJson $values.imagePullSecrets }}
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    fsGroup: 10001
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: {{ .name }}
      image: {{ .process.image | default (get $values $image) | required (printf "Set %s to an image built from the Dockerfile." $image) | quote }}
      args: {{ toJson .process.args }}
      env:
        {{- range $name, $value := $env }}
        {{- /* Without toJson, large numbers would be written with an exponent. */}}
        - {name: {{ $name }}, value: {{ ternary $value (toJson $value) (kindIs "string" $value) | quote }}}
        {{- end }}
      resources: {{ toJson (.process.resources | default $values.resources) }}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      {{- if ne .name "migrate" }}
      {{- $port := ternary .process.port 9464 (eq .name "api") }}
      ports: [{name: metrics, containerPort: 9464}]
      startupProbe: {httpGet: {path: /healthz, port: {{ $port }}}, periodSeconds: 5, failureThreshold: 60}
      livenessProbe: {httpGet: {path: /healthz, port: {{ $port }}}, timeoutSeconds: 10, failureThreshold: 6}
      readinessProbe: {httpGet: {path: /readyz, port: {{ $port }}}, timeoutSeconds: 10}
      {{- end }}
      volumeMounts:
        - {name: tmp, mountPath: /tmp}
        - {name: state, mountPath: /var/lib/runlane}
        - {name: secrets, mountPath: /etc/runlane/secrets, readOnly: true}
        {{- if $values.caConfigMap }}
        - {name: ca, mountPath: /etc/runlane/ca, readOnly: true}
        {{- end }}
        {{- range .process.volumeMounts }}
        - {{ toJson . }}
        {{- end }}
  volumes:
    - {name: tmp, emptyDir: {}}
    - {name: state, emptyDir: {}}
    - name: secrets
      secret:
        secretName: {{ $values.secretName }}
        # A process names any missing setting that it needs.
        optional: true
        items:
          {{- range .process.secrets | default (list "none") }}{{/* An empty list would mount every key. */}}
          - {key: runlane_{{ . }}, path: runlane_{{ . }}}
          {{- end }}
    {{- with $values.caConfigMap }}
    - {name: ca, configMap: {name: {{ . }}}}
    {{- end }}
    {{- range .process.volumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
