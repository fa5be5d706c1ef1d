{{- /*
The database credential of each application: a Secret with its URL, and a job that creates its role. Both are hooks
that follow the migration, so that a refused credential ends the upgrade before a pod is replaced.
*/}}
{{- $seen := dict }}
{{- range $name, $process := include "runlane.processes" . | fromJson }}
{{- if $process.credential }}
{{- $choice := dict "workspaces" ($process.workspaces | default list | sortAlpha) "all" (not (not $process.allWorkspaces)) "secret" $process.secretName }}
{{- if hasKey $seen $process.credential }}
{{- if ne (toJson $choice) (get $seen $process.credential) }}
{{- fail (printf "The applications with the credential %s need the same workspaces, allWorkspaces and secretName." $process.credential) }}
{{- end }}
{{- else }}
{{- $_ := set $seen $process.credential (toJson $choice) }}
{{- $args := list "admin" "credential" "apply" }}
{{- range $choice.workspaces }}{{ $args = append $args (printf "--workspace=%s" .) }}{{ end }}
{{- if $choice.all }}{{ $args = append $args "--all-workspaces" }}{{ end }}
{{- $job := deepCopy $.Values.migrate }}
{{- $_ := set $job "args" $args }}
{{- $_ := set $job "secrets" (list "database_url" "database_system_url") }}
{{- $_ := set $job "workerSecretName" $process.secretName }}
{{- $context := dict "root" $ "name" "credential" "process" $job }}
{{- if $process.isSecretGenerated }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $process.secretName }}
  labels: {{- include "runlane.labels" $context | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation
data: {{ include "runlane.workerUrls" (dict "root" $ "name" $name "process" $process) }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- $fullName := printf "%s-credential-%s" $.Release.Name $process.credential }}
  name: {{ ternary (printf "%s-%s" (trunc 54 $fullName) (sha256sum $fullName | trunc 8)) $fullName (gt (len $fullName) 63) }}
  labels: {{- include "runlane.labels" $context | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "2"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    {{- with (include "runlane.options" $context | fromJson).annotations }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  backoffLimit: 2
  template: {{- include "runlane.pod" $context | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}
