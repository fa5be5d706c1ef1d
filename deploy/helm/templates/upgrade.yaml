{{- /*
The first hook of an upgrade. If the database needs a migration, it stops the release's pods and migrates.
Its service account is the chart's only access to Kubernetes' API, and exists only while the hooks run.
*/}}
{{- $processes := dict }}
{{- range $name, $process := include "runlane.processes" . | fromJson }}
{{- $entry := pick $process "image" "replicas" "workspaces" }}
{{- if $process.allWorkspaces }}{{ $_ := set $entry "all_workspaces" true }}{{ end }}
{{- $_ := set $processes $name $entry }}
{{- end }}
{{- $plan := dict "release" .Release.Name "backup" ((.Values.upgrade).backup | default "") "processes" $processes }}
{{- $name := printf "%s-upgrade" .Release.Name }}
{{- $job := deepCopy .Values.migrate }}
{{- $_ := set $job "command" (list "python" "-P" "-m" "runlane.cli.kubernetes_upgrade") }}
{{- $_ := set $job "args" (list (toJson $plan)) }}
{{- $_ := set $job "kubernetesAccount" $name }}
{{- /* The buckets are left to the Job `migrate`, which may need another service account for them. */}}
{{- $_ := set $job "secrets" (without $job.secrets "s3_access_key" "s3_secret_key") }}
{{- $_ := set $job "env" (mergeOverwrite ($job.env | default dict) (dict "RUNLANE_S3_ENDPOINT" "")) }}
{{- $context := dict "root" $ "name" "upgrade" "process" $job }}
{{- range $kind := list "ServiceAccount" "Role" "RoleBinding" }}
---
apiVersion: {{ ternary "v1" "rbac.authorization.k8s.io/v1" (eq $kind "ServiceAccount") }}
kind: {{ $kind }}
metadata:
  name: {{ $name }}
  labels: {{- include "runlane.labels" $context | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "-2"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
{{- if eq $kind "Role" }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  - {apiGroups: [apps], resources: [deployments], verbs: [list]}
  - {apiGroups: [apps], resources: [deployments/scale], verbs: [patch]}
{{- else if eq $kind "RoleBinding" }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ $.Release.Namespace | quote }}}]
{{- end }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  labels: {{- include "runlane.labels" $context | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "-1"
    # It stays until the next upgrade, because its log has the time to which a rollback recovers.
    helm.sh/hook-delete-policy: before-hook-creation
    helm.sh/hook-output-log-policy: hook-succeeded,hook-failed
    {{- with (include "runlane.options" $context | fromJson).annotations }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  # A retry would stop the installed version again after a refused migration.
  backoffLimit: 0
  template: {{- include "runlane.pod" $context | nindent 4 }}
