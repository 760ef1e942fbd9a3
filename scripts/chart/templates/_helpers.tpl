{{/* The labels that select a component. Takes (list ROOT COMPONENT). */}}
{{- define "mainstay.labels" -}}
{{- dict "app.kubernetes.io/name" "mainstay" "app.kubernetes.io/component" (last .)
  "app.kubernetes.io/instance" (include "mainstay.name" (first .)) | toJson }}
{{- end }}

{{/* All labels of a component's objects. Takes (list ROOT COMPONENT). */}}
{{- define "mainstay.allLabels" -}}
{{- merge (include "mainstay.labels" . | fromJson) (default dict (first .).Values.commonLabels) | toJson }}
{{- end }}

{{/* The prefix of all names. In a subchart, it must differ from that of the parent's objects. */}}
{{- define "mainstay.name" -}}
{{- $suffix := .Values.nameOverride | default (ternary "" .Chart.Name .Chart.IsRoot) }}
{{- .Values.fullnameOverride | default (list .Release.Name $suffix | compact | join "-") }}
{{- end }}

{{/* The metadata of an object, as JSON. Takes (list ROOT COMPONENT SUFFIX_OF_ITS_NAME). */}}
{{- define "mainstay.metadata" -}}
{{- $ := first . }}
{{- $all := dict "name" (print (include "mainstay.name" $) (last .))
  "labels" (include "mainstay.allLabels" (initial .) | fromJson) }}
{{- /* After `helm template` without a namespace, kubectl or Kustomize may still choose one. */}}
{{- with without (list $.Release.Namespace) "default" }}{{ $_ := set $all "namespace" (first .) }}{{ end }}
{{- toJson $all }}
{{- end }}

{{/* What the names of a StatefulSet's objects have after the prefix. Takes member or replica. */}}
{{- define "mainstay.infix" }}{{ if eq . "replica" }}-replica{{ end }}{{ end }}

{{/* The domain of a StatefulSet's pods. Takes (list ROOT member|replica). */}}
{{- define "mainstay.domain" -}}
{{ include "mainstay.name" (first .) }}{{ include "mainstay.infix" (last .) }}-peers.$(NAMESPACE).svc
{{- end }}

{{/* The components that run the server, as JSON. */}}
{{- define "mainstay.servers" -}}
{{ if .Values.readReplicas }}["member", "replica"]{{ else }}["member"]{{ end }}
{{- end }}

{{- define "mainstay.scheme" }}{{ ternary "http" "https" .Values.tls.plainClients }}{{ end }}

{{- define "mainstay.checksum" }}{{ toJson .Values | print .Chart.Version | sha256sum }}{{ end }}

{{/* A value as text. Helm reads the numbers of a file as floats, and would print 8e+09. */}}
{{- define "mainstay.text" -}}
{{ if kindIs "float64" . }}{{ int64 . }}{{ else }}{{ . }}{{ end }}
{{- end }}

{{/* The name of a secret with a certificate. Takes (list ROOT [replica-]server|[replica-]peer|client-USER). */}}
{{- define "mainstay.secret" -}}
{{- $tls := (first .).Values.tls }}
{{- $purpose := ternary (trimPrefix "replica-" (last .)) (last .) (eq $tls.source "secrets") }}
{{- get (dict "server" $tls.secrets.server "peer" $tls.secrets.peer "client-root" $tls.secrets.root) $purpose
  | default (printf "%s-%s" (include "mainstay.name" (first .)) $purpose) }}
{{- end }}

{{/* The server's flags that name no certificate and no pod, as JSON. */}}
{{- define "mainstay.flags" -}}
{{- $all := list "--data-dir=/var/lib/etcd/data" "--listen-metrics-urls=http://0.0.0.0:2381" }}
{{- if .Values.backup.enabled }}{{ $all = append $all "--backup-dir=/var/lib/etcd/backups" }}{{ end }}
{{- range $flag, $value := .Values.flags }}
{{- $all = append $all (printf "--%s=%s" $flag (include "mainstay.text" $value)) }}
{{- end }}
{{- toJson $all }}
{{- end }}

{{/*
All certificates, as JSON: {SECRET_OF_CA: {SECRET: [SUBJECT, USAGE]}}. The peers have a CA of their
own, so that no client can act as a member.
*/}}
{{- define "mainstay.certificates" -}}
{{- $name := include "mainstay.name" . }}
{{- $leaves := dict }}
{{- $peers := dict }}
{{- range include "mainstay.servers" . | fromJsonArray }}
{{- $prefix := ternary "replica-" "" (eq . "replica") }}
{{- $pods := printf "*.%s" (include "mainstay.domain" (list $ .)) }}
{{- $short := print $name (include "mainstay.infix" .) }}
{{- $service := print $short ".$(NAMESPACE)" }}
{{- $names := concat $.Values.tls.names (list $pods (print $pods ".cluster.local") "localhost" $short
  $service (print $service ".svc") (print $service ".svc.cluster.local")) }}
{{- $server := include "mainstay.secret" (list $ (print $prefix "server")) }}
{{- $peer := include "mainstay.secret" (list $ (print $prefix "peer")) }}
{{- $_ := set $leaves $server (list $server (dict "Server" $names)) }}
{{- $_ := set $peers $peer (list $peer (dict "Peer" $pods)) }}
{{- end }}
{{- range append (default list .Values.tls.clients) "root" }}
{{- $_ := set $leaves (include "mainstay.secret" (list $ (print "client-" .))) (list . "Client") }}
{{- end }}
{{- range .Values.tls.gatewayClients }}
{{- $_ := set $leaves (print $name "-gateway-" .) (list . "Gateway") }}
{{- end }}
{{- dict (print $name "-ca") $leaves (print $name "-peer-ca") $peers | toJson }}
{{- end }}

{{/* What `mainstayctl reconcile` has to bring about, as JSON. */}}
{{- define "mainstay.plan" -}}
{{- $plan := dict "members" .Values.members "existing" .Values.existing "archive" .Values.archive.url
  "root" (include "mainstay.secret" (list . "client-root")) "restore" dict "authorities" dict }}
{{- range $key, $flag := dict "url" "FROM_ARCHIVE" "at" "AT" "file" "FROM_SNAPSHOT" }}
{{- with get $.Values.restore $key }}
{{- $_ := set $plan.restore (print "ETCD_" $flag) (include "mainstay.text" .) }}
{{- end }}
{{- end }}
{{- if eq .Values.tls.source "chart" }}
{{- $_ := set $plan "authorities" (include "mainstay.certificates" . | fromJson) }}
{{- end }}
{{- $_ := set $plan "replicas" (default 0 .Values.readReplicas) }}
{{- $clients := list }}
{{- if ne .Values.tls.source "secrets" }}
{{- range $secret, $leaf := get (include "mainstay.certificates" . | fromJson) (print (include "mainstay.name" .) "-ca") }}
{{- if kindIs "string" (last $leaf) }}{{ $clients = append $clients $secret }}{{ end }}
{{- end }}
{{- end }}
{{- /* cert-manager replaces root's certificate regularly, and its users need time to notice. */}}
{{- $_ := set $plan "clients" (dict "secrets" $clients "serials" (default list .Values.tls.revoked)
  "replaceable" (ternary $plan.root "" (eq .Values.tls.source "chart"))) }}
{{- if .Values.auth.enabled }}
{{- $root := dict "roles" dict "users" (dict "root" (dict "roles" (list "root"))) }}
{{- $_ := set $plan "auth" (merge $root (deepCopy .Values.auth)) }}
{{- end }}
{{- toJson $plan }}
{{- end }}

{{/* The start of a pod template, up to its first volumes. Takes (list ROOT COMPONENT). */}}
{{- define "mainstay.pod" -}}
{{- $ := first . }}
{{- $hasAccount := has (last .) (list "admin" "courier") }}
{{- $fields := omit $.Values.pod "annotations" "labels" }}
{{- if $hasAccount }}
{{- $_ := set $fields "serviceAccountName" (print (include "mainstay.name" $) "-" (last .)) }}
{{- end }}
{{- if eq (last .) "member" }}{{ $_ := set $fields "affinity" $.Values.affinity }}{{ end }}
{{- $pull := list }}
{{- range concat $.Values.imagePullSecrets ($.Values.global.imagePullSecrets | default list) }}
{{- $pull = append $pull (ternary (dict "name" .) . (kindIs "string" .)) }}
{{- end }}
{{- $_ := set $fields "imagePullSecrets" $pull -}}
metadata:
  labels: {{ merge (include "mainstay.labels" . | fromJson) $.Values.pod.labels (default dict $.Values.commonLabels) | toJson }}
  {{- $own := dict }}
  {{- if eq (last .) "admin" }}{{ $own = dict "kubectl.kubernetes.io/default-container" "admin" }}{{ end }}
  annotations: {{ merge $own $.Values.pod.annotations | toJson }}
spec:
  automountServiceAccountToken: {{ $hasAccount }}
  {{- /* A service named "etcd" would otherwise set variables that begin with ETCD_. */}}
  enableServiceLinks: false
  {{- range $field, $value := $fields }}
  {{- if $value }}
  {{ $field }}: {{ toJson $value }}
  {{- end }}
  {{- end }}
  topologySpreadConstraints:
    - topologyKey: kubernetes.io/hostname
      {{- /* A cordoned node still counts, so its member waits instead of joining another one. */}}
      {{- $isStrict := and $.Values.spread (eq (last .) "member") }}
      whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" $isStrict }}
      maxSkew: 1
      labelSelector: {matchLabels: {{ include "mainstay.labels" . }}}
    - topologyKey: topology.kubernetes.io/zone
      whenUnsatisfiable: ScheduleAnyway
      maxSkew: 1
      labelSelector: {matchLabels: {{ include "mainstay.labels" . }}}
  volumes:
    - {name: tmp, emptyDir: {}}
    {{- range $.Values.extraVolumes }}
    - {{ toJson . }}
    {{- end }}
    - name: root
      {{- if ne (last .) "archiver" }}
      emptyDir: {medium: Memory}
      {{- else }}
      secret:
        secretName: {{ include "mainstay.secret" (list $ "client-root") | quote }}
        defaultMode: 288
      {{- end }}
    {{- $archive := ternary $.Values.restore $.Values.archive (eq (last .) "member") }}
    - name: archive
      {{- if and $archive.url (not (has (last .) (list "replica" "courier"))) }}
      secret:
        secretName: {{ quote $archive.secret }}
        items: [{key: archive.key, path: archive.key}]
        defaultMode: 288
        optional: {{ eq (last .) "member" }}
      {{- else }}
      emptyDir: {}
      {{- end }}
{{- end }}

{{/* What all containers share, up to their first mounts. Takes (list ROOT COMPONENT). */}}
{{- define "mainstay.container" -}}
{{- $ := first . }}
{{- $image := $.Values.image }}
{{- with $.Values.global.imageRegistry }}
{{- $image = print . "/" (regexReplaceAll "^(localhost|[^/]*[.:][^/]*)/" $image "") }}
{{- end -}}
image: {{ quote $image }}
imagePullPolicy: IfNotPresent
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
env:
  - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
  - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
  {{- if eq (last .) "replica" }}
  - name: ETCD_INITIAL_CLUSTER
    valueFrom: {configMapKeyRef: {name: {{ include "mainstay.name" $ }}-members, key: ETCD_INITIAL_CLUSTER}}
  {{- else if ne (last .) "member" }}
  {{- if $.Values.archive.url }}
  {{- /* The archive's secret may name a proxy, which must not carry the calls to the members. */}}
  - {name: NO_PROXY, value: ".svc,$(NO_PROXY),$(no_proxy)"}
  {{- end }}
  - name: ETCDCTL_ENDPOINTS
    value: {{ include "mainstay.scheme" $ }}://{{ include "mainstay.name" $ }}.$(NAMESPACE).svc:{{ $.Values.service.port }}
  {{- with and $.Values.tls.plainClients (dig "users" "root" "passwordSecret" "" $.Values.auth) }}
  - {name: ETCDCTL_USER, value: root}
  - {name: ETCDCTL_PASSWORD, valueFrom: {secretKeyRef: {name: {{ quote . }}, key: password}}}
  {{- end }}
  - {name: ETCDCTL_CACERT, value: /etc/mainstay/root/ca.crt}
  - {name: ETCDCTL_CERT, value: /etc/mainstay/root/tls.crt}
  - {name: ETCDCTL_KEY, value: /etc/mainstay/root/tls.key}
  {{- end }}
  - {name: MAINSTAY_SUPERVISOR, value: helm}
  - {name: MAINSTAY_ARCHIVE_KEY_FILE, value: /etc/mainstay/archive/archive.key}
  {{- range $.Values.extraEnv }}
  - {{ toJson . }}
  {{- end }}
volumeMounts:
  - {name: tmp, mountPath: /tmp}
  - {name: root, mountPath: /etc/mainstay/root}
  {{- range $.Values.extraVolumeMounts }}
  - {{ toJson . }}
  {{- end }}
  - {name: archive, mountPath: /etc/mainstay/archive, readOnly: true}
{{- end }}
