{{- /* Rejects values that would lose the quorum or data, and records what the next run needs. */}}
{{- $name := include "mainstay.name" . }}
{{- $before := include "mainstay.before" . | fromJson }}
{{- $now := dict "members" (include "mainstay.members" .) "archive.url" .Values.archive.url
  "restore" (printf "%s %s" .Values.restore.url (include "mainstay.text" .Values.restore.at))
  "tls.source" .Values.tls.source "tls.secrets" (toJson .Values.tls.secrets)
  "storage.size" .Values.storage.size "storage.className" .Values.storage.className }}

{{- if not (regexMatch "^[a-z][a-z0-9-]{0,36}$" $name) }}
{{- fail "The name must begin with a letter, and have no dot and at most 37 characters." }}
{{- end }}
{{- $reserved := print "^(name|at|join|founder|from-archive|config-file|read-replica|max-learners"
  "|force-new-cluster|unsafe-no-fsync|auto-repair|strict-reconfig-check|format-level-max"
  "|initial-cluster.*|discovery.*|peer-.*|.*-dir|.*-urls|cert-file|key-file|trusted-ca-file)$" }}
{{- range keys .Values.flags }}
{{- if regexMatch $reserved . }}
{{- fail (printf "flags.%s could lose the quorum or data, so the chart does not accept it." .) }}
{{- end }}
{{- end }}
{{- range $key, $value := pick .Values "archive" "restore" }}
{{- if and $value.url (not $value.secret) }}
{{- fail (printf "%s.url needs %s.secret." $key $key) }}
{{- end }}
{{- end }}
{{- if and (or .Values.restore.secret .Values.restore.at) (not .Values.restore.url) }}
{{- fail "restore.url is empty, so the cluster would be empty too." }}
{{- end }}
{{- with trimSuffix "/" .Values.archive.url }}
{{- if eq . (trimSuffix "/" $.Values.restore.url) }}
{{- fail "A restored cluster has a new history, so archive.url must differ from restore.url." }}
{{- end }}
{{- end }}
{{- if and .Values.restore.url (not (include "mainstay.isFirst" .)) }}
{{- if ne $now.restore (get $before "restore") }}
{{- fail "This release has data. Restore into a new namespace or under a new name." }}
{{- end }}
{{- end }}
{{- if $before }}
{{- $fixed := list "tls.source" "tls.secrets" "storage.size" "storage.className" }}
{{- /* An installation on old volumes cannot ask the cluster to remove members first. */}}
{{- range ternary (list "members") $fixed .Release.IsInstall }}
{{- if ne (get $before .) (get $now .) }}
{{- fail (printf "%s cannot change in this step. The cluster has %q." . (get $before .)) }}
{{- end }}
{{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-state
  labels: {{ include "mainstay.labels" (list . "member") }}
  annotations: {helm.sh/resource-policy: keep}
data: {{- toYaml $now | nindent 2 }}
