{{- range $name, $process := include "runlane.processes" . | fromJson }}
{{- $context := dict "root" $ "name" $name "process" $process }}
{{- $options := include "runlane.options" $context | fromJson }}
{{- if $process.replicas }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $.Release.Name }}-{{ $name }}
  labels: {{- include "runlane.labels" $context | nindent 4 }}
  annotations: {{ toJson ($options.annotations | default dict) }}
spec:
  replicas: {{ $process.replicas }}
  selector:
    matchLabels: {{- include "runlane.labels" $context | nindent 6 }}
  template: {{- include "runlane.pod" $context | nindent 4 }}
{{- end }}
{{- if $process.port }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-{{ $name }}
  labels: {{- include "runlane.labels" $context | nindent 4 }}
  annotations: {{ toJson ($options.serviceAnnotations | default dict) }}
spec:
  selector: {{- include "runlane.labels" $context | nindent 4 }}
  ports:
    - port: {{ $process.port }}
      appProtocol: {{ ternary "kubernetes.io/h2c" "http" (eq $name "gateway") }}
{{- end }}
{{- end }}
