{{- /* Rejects values that would lose the quorum or data, and records what the next run needs. */}}
{{- $name := include "mainstay.name" . }}
{{- $before := include "mainstay.before" . | fromJson }}
{{- $now := dict "members" (include "mainstay.members" .) "archive.url" .Values.archive.url
  "restore" (printf "%s %s" .Values.restore.url (include "mainstay.text" .Values.restore.at))
  "pod" (pick .Values "image" "imagePullSecrets" "resources" "flags" "pod" "restore" | toJson
    | print .Chart.Version | sha256sum)
  "tls.source" .Values.tls.source "tls.secrets" (toJson .Values.tls.secrets)
  "storage.size" .Values.storage.size "storage.className" .Values.storage.className }}

{{- if not (regexMatch "^[a-z][a-z0-9-]{0,36}$" $name) }}
{{- fail "The name must begin with a letter, and have no dot and at most 37 characters." }}
{{- end }}
{{- $reserved := print "^(name|at|join|founder|from-archive|config-file|read-replica|max-learners"
  "|force-new-cluster|unsafe-no-fsync|auto-repair|strict-reconfig-check|format-level-max"
  "|initial-cluster.*|discovery.*|peer-.*|.*-dir|.*-urls"
  "|cert-file|key-file|trusted-ca-file|client-cert-auth)$" }}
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
{{- $isFirst := include "mainstay.isFirst" . }}
{{- /* Even a failed installation may have filled the volumes. */}}
{{- if and (include "mainstay.exists" .) (or .Values.restore.url (and $isFirst $before)) }}
{{- if ne $now.restore (get $before "restore") }}
{{- fail "This release has data, so restore.* cannot change. Use a new namespace or a new name." }}
{{- end }}
{{- end }}
{{- /* Kubernetes restarts the last pod first, even while another one is down. */}}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if and $set (ne $now.pod (get $before "pod")) (not $isFirst) (not .Values.allowDowntime) }}
{{- $count := int $set.spec.replicas }}
{{- if and (gt $count 1) (eq (int $set.status.readyReplicas) (add1 (div $count 2))) }}
{{- $last := lookup "v1" "Pod" .Release.Namespace (printf "%s-%d" $name (sub $count 1)) }}
{{- range dig "status" "conditions" list $last }}
{{- if and (eq .type "Ready") (eq .status "True") }}
{{- fail "A member is down, so a restart would lose the quorum. Repair it, or set allowDowntime." }}
{{- end }}
{{- end }}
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
