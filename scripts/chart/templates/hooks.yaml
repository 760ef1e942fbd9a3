{{- /*
All pods run with --join, so a blank one waits until a running cluster lists it. Only the ConfigMap
NAME-bootstrap permits the first pod to create or restore a cluster. A container reads it at each
start, and a hook deletes it as soon as the cluster responds.

The membership changes before the pods do. All jobs of hooks have one name, so each one deletes its
predecessor, and no job of an interrupted upgrade can undo a later one.
*/}}
{{- $name := include "mainstay.name" . }}
{{- $labels := include "mainstay.labels" (list . "hook") }}
{{- $sync := list . "member" "sync" (include "mainstay.members" .) }}
{{- $after := "post-install,post-upgrade,post-rollback" }}
{{- $jobs := dict "0" (concat $sync (list "--yes" "--previous=$(MEMBERS)"))
  "3" (concat $sync (list "--yes" "--wait" "--timeout=24h")) }}
{{- if .Values.auth.enabled }}
{{- $_ := set $jobs "4" (list . "auth" "enable" "--create-root" "--command-timeout=1m") }}
{{- end }}

{{- if include "mainstay.isFirst" . }}
{{- $_ := set $jobs "1" (append $sync "--timeout=24h") }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-bootstrap
  labels: {{ $labels }}
  annotations: {helm.sh/hook: "pre-install,pre-upgrade"}
data:
  ETCD_FOUNDER: {{ $name }}-0
  ETCD_INITIAL_CLUSTER_TOKEN: {{ uuidv4 }}
  {{- with .Values.restore.url }}
  ETCD_FROM_ARCHIVE: {{ quote . }}
  {{- end }}
  {{- with .Values.restore.at }}
  ETCD_AT: {{ include "mainstay.text" . | quote }}
  {{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-bootstrap
  labels: {{ $labels }}
  annotations:
    helm.sh/hook: {{ $after }}
    helm.sh/hook-weight: "2"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
---
# With `helm install --wait`, no hook runs until the pods are ready. So this job adds the members.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-add-members-{{ .Release.Revision }}
  labels: {{ $labels }}
spec:
  template: {{- include "mainstay.hook" (get $jobs "1") | nindent 4 }}
{{- end }}

{{- range $weight, $command := $jobs }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-hook
  labels: {{ $labels }}
  annotations:
    helm.sh/hook: {{ ternary "pre-upgrade,pre-rollback" $after (eq $weight "0") }}
    helm.sh/hook-weight: {{ quote $weight }}
    helm.sh/hook-output-log-policy: hook-failed
spec:
  {{- if eq $weight "0" }}
  # Helm gives up after five minutes by default, and no member should be removed after that.
  activeDeadlineSeconds: 280
  backoffLimit: 0
  {{- end }}
  ttlSecondsAfterFinished: 600
  template: {{- include "mainstay.hook" $command | nindent 4 }}
{{- end }}
