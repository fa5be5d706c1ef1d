{{/* Runlane's processes, and one named app-NAME for each application. Takes the chart's context. */}}
{{- define "runlane.processes" -}}
{{- $all := deepCopy .Values.processes -}}
{{- if or .Values.env.RUNLANE_WORK_APPS ($all.queue.env | default dict).RUNLANE_WORK_APPS -}}
{{- fail "processes.queue runs only Runlane's own tasks. Move RUNLANE_WORK_APPS and your image to an entry under applications." -}}
{{- end -}}
{{- range $name, $application := .Values.applications -}}
{{- if $application -}}
{{- $_ := set $all (printf "app-%s" $name) (include "runlane.application" (dict "root" $ "name" $name "application" $application) | fromJson) -}}
{{- end -}}
{{- end -}}
{{ toJson $all }}
{{- end }}

{{/* The other templates take a dict of root (the chart's context), name and process. */}}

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
{{- if hasPrefix "app-" .name }}
HOME: /tmp
RUNLANE_LOG_FORMAT: json
RUNLANE_STATE_DIR: /var/lib/runlane
{{- end }}
{{- if $values.caConfigMap }}
RUNLANE_CA_FILE: /etc/runlane/ca/ca.pem
{{- end }}
{{- if eq .name "scan" }}
RUNLANE_GATEWAY_PUBLIC_ADDRESS: {{ .root.Release.Name }}-gateway:7243
{{- else }}
RUNLANE_LISTEN_HOST: 0.0.0.0
RUNLANE_PUBLIC_URL: https://{{ required "Set host to the server's public name." $values.host }}
RUNLANE_GATEWAY_PUBLIC_ADDRESS: https://{{ $values.routes.grpcHost | default $values.host }}
{{- range list "RUNLANE_TEMPORAL_ADDRESS" "RUNLANE_S3_ENDPOINT" }}
{{ . }}: {{ required (printf "Set env.%s." .) (get $values.env .) | quote }}
{{- end }}
{{- end }}
{{- end }}

{{/* The chart's defaults, with the keys that the process replaces, even by an empty value. */}}
{{- define "runlane.options" -}}
{{- $options := deepCopy .root.Values -}}
{{- range $key, $value := .process }}{{ $_ := set $options $key $value }}{{ end -}}
{{ toJson $options }}
{{- end }}

{{- define "runlane.image" -}}
{{- $image := .root.Values.image -}}
{{- if $image.registry }}{{ trimSuffix "/" $image.registry }}/
{{- else if ne $image.pullPolicy "Never" }}
{{- fail "Set image.registry to the registry with Runlane's images, or image.pullPolicy=Never if each node has them." }}
{{- end }}
{{- ternary "runlane-scanner" "runlane" (eq .name "scan") }}:{{ $image.tag | default .root.Chart.AppVersion | toJson | trimAll "\"" }}
{{- end }}

{{- define "runlane.pod" -}}
{{- $values := .root.Values -}}
{{- $options := include "runlane.options" . | fromJson -}}
{{- $isScan := eq .name "scan" -}}
{{- $isJob := not (hasKey (include "runlane.processes" .root | fromJson) .name) -}}
{{- $isTrusted := not (or $isScan .process.credential) -}}
{{- $shared := ternary $values.env dict $isTrusted -}}
{{- if .process.credential }}{{ $shared = include "runlane.workerEnv" .root | fromJson }}{{ end -}}
{{- $env := mergeOverwrite (include "runlane.env" . | fromYaml) $shared (.process.env | default dict) -}}
{{- $annotations := $options.podAnnotations | default dict -}}
{{- if .process.isSecretGenerated -}}
{{- /* Replaces the pods when the password changes. */ -}}
{{- $_ := set $annotations "runlane/credential-checksum" (include "runlane.workerUrls" . | sha256sum) -}}
{{- end -}}
metadata:
  labels: {{ merge (include "runlane.labels" . | fromYaml) ($options.podLabels | default dict) | toJson }}
  annotations: {{ toJson $annotations }}
spec:
  restartPolicy: {{ ternary "Never" "Always" $isJob }}
  {{- range $key := list "nodeSelector" "tolerations" "affinity" "topologySpreadConstraints" "priorityClassName" "runtimeClassName" "imagePullSecrets" }}
  {{- with get $options $key }}
  {{ $key }}: {{ toJson . }}
  {{- end }}
  {{- end }}
  # Kubernetes would otherwise set RUNLANE_API_PORT to the URL of the service runlane-api.
  enableServiceLinks: false
  automountServiceAccountToken: {{ not (empty .process.kubernetesAccount) }}
  {{- if .process.kubernetesAccount }}
  serviceAccountName: {{ .process.kubernetesAccount }}
  {{- else if and $values.s3ServiceAccount (has "s3_access_key" .process.secrets) }}
  serviceAccountName: {{ $values.s3ServiceAccount }}
  {{- end }}
  # The pause container then reaps orphaned tool and handler processes.
  shareProcessNamespace: true
  terminationGracePeriodSeconds: {{ toJson $options.terminationGracePeriodSeconds }}
  securityContext: {{ mergeOverwrite (deepCopy $values.podSecurityContext) (.process.podSecurityContext | default dict) | toJson }}
  containers:
    - name: {{ .name }}
      image: {{ or .process.image (include "runlane.image" .) | quote }}
      imagePullPolicy: {{ $values.image.pullPolicy }}
      {{- with concat (ternary ($values.envFrom | default list) list $isTrusted) (.process.envFrom | default list) }}
      envFrom: {{ toJson . }}
      {{- end }}
      {{- with .process.command }}
      command: {{ toJson . }}
      {{- end }}
      args: {{ toJson .process.args }}
      env:
        {{- range $name, $value := $env }}
        {{- /* Without toJson, large numbers would be written with an exponent. */}}
        - {name: {{ $name }}, value: {{ ternary $value (toJson $value) (kindIs "string" $value) | quote }}}
        {{- end }}
        {{- with .process.workerSecretName }}
        - {name: RUNLANE_DATABASE_WORKER_URL, valueFrom: {secretKeyRef: {name: {{ . }}, key: runlane_database_worker_url}}}
        {{- end }}
      resources: {{ toJson $options.resources }}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      {{- if not $isJob }}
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
        secretName: {{ $options.secretName }}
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
