{{/*
The process of an entry under `applications`. Takes a dict of root (the chart's context), name and application.
It has a `credential` and the `secretName` that holds its URL.
*/}}
{{- define "runlane.application" -}}
{{- $process := dict "replicas" 1 "args" list -}}
{{- range $key, $value := .application }}{{ $_ := set $process $key $value }}{{ end -}}
{{- if $process.secrets }}{{ fail (printf "Remove applications.%s.secrets. Pass your own secrets with envFrom or volumes." .name) }}{{ end -}}
{{- if and $process.workspaces $process.allWorkspaces }}{{ fail (printf "Set either workspaces or allWorkspaces in applications.%s." .name) }}{{ end -}}
{{- $_ := set $process "credential" ($process.credential | default .name) -}}
{{- $_ := set $process "isSecretGenerated" (not $process.secretName) -}}
{{- $_ := set $process "secretName" ($process.secretName | default (printf "%s-worker-%s" .root.Release.Name $process.credential)) -}}
{{- $_ := set $process "secrets" (list "database_worker_url" "database_direct_url") -}}
{{- if eq $process.secretName .root.Values.secretName -}}
{{- fail (printf "applications.%s.secretName must be a Secret of its own, because Runlane's has the system role's direct URL." .name) -}}
{{- end -}}
{{ toJson $process }}
{{- end }}

{{/*
The data of a generated Secret: the system role's URLs, with the credential's role and password instead.
Takes a dict of root, name and process.
*/}}
{{- define "runlane.workerUrls" -}}
{{- $root := .root -}}
{{- $server := (lookup "v1" "Secret" $root.Release.Namespace $root.Values.secretName).data | default dict -}}
{{- $remedy := printf "Set applications.%s.secretName to a Secret with the key runlane_database_worker_url." (trimPrefix "app-" .name) -}}
{{- if not $server.runlane_database_system_url -}}
{{- fail (printf "Cannot read runlane_database_system_url in the Secret %s. Create it first. `helm template` can read no Secret: %s" $root.Values.secretName $remedy) -}}
{{- end -}}
{{- $role := printf "app_%s" (replace "-" "_" .process.credential) -}}
{{- if gt (len $role) 40 }}{{ $role = printf "%s_%s" (trunc 31 $role) (sha256sum $role | trunc 8) }}{{ end -}}
{{- /* Several templates need the new password, so it is kept in the chart's context. */ -}}
{{- $drawn := printf "password of %s" $role -}}
{{- if not (hasKey $root $drawn) }}{{ $_ := set $root $drawn (randAlphaNum 48) }}{{ end -}}
{{- $login := printf "runlane_worker_%s:%s@" $role (get $root $drawn) -}}
{{- with (lookup "v1" "Secret" $root.Release.Namespace .process.secretName).data -}}
{{- $login = regexFind "runlane_worker_[^/]*@" (b64dec .runlane_database_worker_url) | default $login -}}
{{- end -}}
{{- $data := dict -}}
{{- range $key, $source := dict "runlane_database_worker_url" "runlane_database_system_url" "runlane_database_direct_url" "runlane_database_direct_url" -}}
{{- with get $server $source | b64dec | trim -}}
{{- if regexMatch "[?&](user|password|passfile|sslkey|sslpassword)=" . -}}
{{- fail (printf "%s has credentials among its parameters, so a worker's URL cannot be derived from it. %s" $source $remedy) -}}
{{- end -}}
{{- $_ := set $data $key (printf "postgresql://%s%s" $login (regexReplaceAll "^[a-z]+://([^/]*@)?" . "") | b64enc) -}}
{{- end -}}
{{- end -}}
{{ toJson $data }}
{{- end }}

{{/* The variables in `env` that an application's worker reads. The others may be secret. Takes the chart's context. */}}
{{- define "runlane.workerEnv" -}}
{{- $settings := "RUNLANE_(WORK_((ASYNC_)?SLOTS|MEMORY_LIMIT_MB|AGING_INTERVAL_S)|DATABASE_POOL_SIZE|DRAIN_TIMEOUT_S|LOG_(FORMAT|LEVEL)|REDACTION)|PIPELINE_WORK_\\w+" -}}
{{- $env := dict -}}
{{- range $name, $value := .Values.env -}}
{{- $isRead := regexMatch (printf "^(%s|(HTTPS?|NO)_PROXY|OTEL_\\w+|TZ)$" $settings) (upper $name) -}}
{{- /* Clients also accept a proxy's URL without a scheme. */ -}}
{{- $login := ternary "@" "://[^/]*@" (hasSuffix "_PROXY" (upper $name)) -}}
{{- $isSecret := or (regexMatch "_(HEADERS|CLIENT_KEY)$" $name) (regexMatch $login (toString $value)) -}}
{{- if and $isRead (not $isSecret) }}{{ $_ := set $env $name $value }}{{ end -}}
{{- end -}}
{{ toJson $env }}
{{- end }}
