{{/* The labels of a component. Takes (list ROOT COMPONENT). */}}
{{- define "mainstay.labels" -}}
{{- dict "app.kubernetes.io/name" "mainstay" "app.kubernetes.io/component" (last .)
  "app.kubernetes.io/instance" (include "mainstay.name" (first .)) | toJson }}
{{- end }}

{{/* The prefix of all names. In a subchart, it must differ from that of the parent's objects. */}}
{{- define "mainstay.name" -}}
{{ .Release.Name }}{{ if not .Chart.IsRoot }}-{{ .Chart.Name }}{{ end }}
{{- end }}

{{- define "mainstay.domain" -}}
{{ include "mainstay.name" . }}-peers.{{ .Release.Namespace }}.svc
{{- end }}

{{/* All members, as in --initial-cluster. */}}
{{- define "mainstay.members" -}}
{{- range $n := until (int .Values.members) }}
{{- $pod := printf "%s-%d" (include "mainstay.name" $) $n }}
{{- if $n }},{{ end }}{{ $pod }}=https://{{ $pod }}.{{ include "mainstay.domain" $ }}:2380
{{- end }}
{{- end }}

{{/* A value as text. Helm reads the numbers of a file as floats, and would print 8e+09. */}}
{{- define "mainstay.text" -}}
{{ if kindIs "float64" . }}{{ int64 . }}{{ else }}{{ . }}{{ end }}
{{- end }}

{{/* The name of a secret with a certificate. Takes (list ROOT server|peer|client-USER). */}}
{{- define "mainstay.secret" -}}
{{- $given := (first .).Values.tls.secrets }}
{{- get (dict "server" $given.server "peer" $given.peer "client-root" $given.root) (last .)
  | default (printf "%s-%s" (include "mainstay.name" (first .)) (last .)) }}
{{- end }}

{{/* Not empty if the release exists, or if `helm uninstall` has left a volume of it. */}}
{{- define "mainstay.exists" -}}
{{- if .Release.IsUpgrade }}yes{{ end }}
{{- range until 7 }}
{{- $claim := printf "data-%s-%d" (include "mainstay.name" $) . }}
{{- if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $claim }}yes{{ end }}
{{- end }}
{{- end }}

{{/* Not empty until the first installation has succeeded. See hooks.yaml. */}}
{{- define "mainstay.isFirst" -}}
{{- $permit := printf "%s-bootstrap" (include "mainstay.name" .) }}
{{- if not (include "mainstay.exists" .) }}yes{{ end }}
{{- if (lookup "v1" "ConfigMap" .Release.Namespace $permit).data }}yes{{ end }}
{{- end }}

{{/* The data of state.yaml before this upgrade, as JSON. */}}
{{- define "mainstay.before" -}}
{{- $state := printf "%s-state" (include "mainstay.name" .) }}
{{- $data := (lookup "v1" "ConfigMap" .Release.Namespace $state).data }}
{{- and (include "mainstay.exists" .) $data | default dict | toJson }}
{{- end }}

{{/* The start of a pod template, up to its first volumes. Takes (list ROOT COMPONENT). */}}
{{- define "mainstay.pod" -}}
{{- $ := first . -}}
metadata:
  labels: {{ include "mainstay.labels" . }}
  annotations: {{ toJson $.Values.pod.annotations }}
spec:
  automountServiceAccountToken: false
  {{- /* A service named "etcd" would otherwise set variables that begin with ETCD_. */}}
  enableServiceLinks: false
  imagePullSecrets: {{ toJson $.Values.imagePullSecrets }}
  {{- range $field, $value := omit $.Values.pod "annotations" }}
  {{- if $value }}
  {{ $field }}: {{ toJson $value }}
  {{- end }}
  {{- end }}
  topologySpreadConstraints:
    - topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" (eq (last .) "member") }}
      maxSkew: 1
      nodeTaintsPolicy: Honor
      labelSelector: {matchLabels: {{ include "mainstay.labels" . }}}
    - topologyKey: topology.kubernetes.io/zone
      whenUnsatisfiable: ScheduleAnyway
      maxSkew: 1
      labelSelector: {matchLabels: {{ include "mainstay.labels" . }}}
  volumes:
    - {name: tmp, emptyDir: {}}
    - name: root
      {{- if has (last .) (list "member" "archive-expire") }}
      emptyDir: {}
      {{- else }}
      secret:
        secretName: {{ include "mainstay.secret" (list $ "client-root") }}
        defaultMode: 288
        {{- /* The first hook of an upgrade runs before the chart can replace a deleted secret. */}}
        optional: {{ and (eq (last .) "hook") (eq $.Values.tls.source "helm") }}
      {{- end }}
    {{- $archive := ternary $.Values.restore $.Values.archive (eq (last .) "member") }}
    - name: archive
      {{- if and $archive.url (not (has (last .) (list "hook" "admin"))) }}
      secret:
        secretName: {{ $archive.secret }}
        items: [{key: archive.key, path: archive.key}]
        defaultMode: 288
        optional: {{ eq (last .) "member" }}
      {{- else }}
      emptyDir: {}
      {{- end }}
{{- end }}

{{/* What all containers share, up to their first mounts. Takes (list ROOT HOST_OF_ENDPOINT). */}}
{{- define "mainstay.container" -}}
{{- $ := first . }}
{{- $service := printf "%s.%s.svc" (include "mainstay.name" $) $.Release.Namespace -}}
image: {{ quote $.Values.image }}
imagePullPolicy: IfNotPresent
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
env:
  - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  {{- /* The list is not in the pod itself, so scaling restarts no member. */}}
  - name: MEMBERS
    valueFrom: {configMapKeyRef: {name: {{ include "mainstay.name" $ }}-state, key: members}}
  - name: ETCDCTL_ENDPOINTS
    value: https://{{ last . | default $service }}:2379
  - {name: ETCDCTL_CACERT, value: /etc/mainstay/root/ca.crt}
  - {name: ETCDCTL_CERT, value: /etc/mainstay/root/tls.crt}
  - {name: ETCDCTL_KEY, value: /etc/mainstay/root/tls.key}
  - {name: MAINSTAY_SUPERVISOR, value: helm}
  - {name: MAINSTAY_ARCHIVE_KEY_FILE, value: /etc/mainstay/archive/archive.key}
volumeMounts:
  - {name: tmp, mountPath: /tmp}
  - {name: root, mountPath: /etc/mainstay/root, readOnly: true}
  - {name: archive, mountPath: /etc/mainstay/archive, readOnly: true}
{{- end }}

{{/* The pod template of a job that runs mainstayctl. Takes (list ROOT ARGUMENT...). */}}
{{- define "mainstay.hook" -}}
{{ include "mainstay.pod" (list (first .) "hook") }}
  restartPolicy: Never
  containers:
    - name: mainstayctl
      command: {{ prepend (rest .) "mainstayctl" | toJson }}
      resources: {requests: {cpu: 10m, memory: 32Mi}, limits: {memory: 128Mi}}
      {{- include "mainstay.container" (list (first .) "") | nindent 6 }}
{{- end }}
