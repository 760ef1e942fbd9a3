{{- $name := include "mainstay.name" . }}
{{- $labels := include "mainstay.labels" (list . "member") }}
{{- $servers := include "mainstay.servers" . | fromJsonArray }}
{{- range $component := $servers }}
{{- with $ }}
{{- $isMember := eq $component "member" }}
{{- $infix := include "mainstay.infix" $component }}
{{- $labels := include "mainstay.labels" (list . $component) }}
{{- $host := printf "$(POD).%s" (include "mainstay.domain" (list . $component)) }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "mainstay.metadata" (list . $component $infix) | fromJson | toYaml | nindent 2 }}
  {{- if $isMember }}
  annotations:
    mainstay/plan: {{ include "mainstay.plan" . | quote }}
    mainstay/checksum: {{ include "mainstay.checksum" . | quote }}
  {{- end }}
spec:
  serviceName: {{ $name }}{{ $infix }}-peers
  {{- if $isMember }}
  # The controller sets `replicas` and replaces the pods, because only it knows the quorum.
  updateStrategy: {type: OnDelete}
  {{- else }}
  replicas: {{ .Values.readReplicas }}
  # A replica has nothing that the members lack, and a removed one cannot use its data again.
  persistentVolumeClaimRetentionPolicy: {whenScaled: Delete, whenDeleted: Delete}
  {{- end }}
  # No member becomes ready before a majority runs.
  podManagementPolicy: Parallel
  selector: {matchLabels: {{ $labels }}}
  template:
    {{- include "mainstay.pod" (list . $component) | nindent 4 }}
        {{- range list "server" "peer" }}
        - name: {{ . }}
          secret: {secretName: {{ include "mainstay.secret" (list $ (ternary . (print "replica-" .) $isMember)) | quote }}, defaultMode: 288}
        {{- end }}
        - {name: revoked, configMap: {name: {{ $name }}-revoked}}
        - {name: clients, configMap: {name: {{ $name }}-clients}}
        {{- with and $isMember .Values.backup.claim }}
        - {name: backups, persistentVolumeClaim: {claimName: {{ quote . }}}}
        {{- end }}
      containers:
        - name: mainstay
          command:
            - mainstay
            - --name=$(POD)
            - --failure-domain=$(NODE)
            - --initial-cluster-state=unanimous
            - --max-learners=6
            - --listen-client-urls={{ include "mainstay.scheme" . }}://0.0.0.0:2379
            - --listen-peer-urls=https://0.0.0.0:2380
            - --advertise-client-urls={{ include "mainstay.scheme" . }}://{{ $host }}:2379
            - --initial-advertise-peer-urls=https://{{ $host }}:2380
            {{- range $prefix, $folder := dict "" "server" "peer-" "peer" }}
            {{- if or $prefix (not $.Values.tls.plainClients) }}
            - --{{ $prefix }}client-cert-auth
            - --{{ $prefix }}trusted-ca-file=/etc/mainstay/{{ $folder }}/ca.crt
            - --{{ $prefix }}cert-file=/etc/mainstay/{{ $folder }}/tls.crt
            - --{{ $prefix }}key-file=/etc/mainstay/{{ $folder }}/tls.key
            - --{{ default "client-" $prefix }}crl-file=/etc/mainstay/{{ ternary "revoked" "clients" (ne $prefix "") }}/serials
            {{- end }}
            {{- end }}
            {{- if and .Values.auth.enabled (not .Values.tls.plainClients) }}
            - --require-auth
            {{- end }}
            # DNS learns a pod's new address late, and only members have certificates of this CA.
            - --peer-skip-client-san-verification
          {{- $flags := include "mainstay.flags" . | fromJsonArray }}
          {{- if not $isMember }}
          {{- $flags = concat (without $flags "--backup-dir=/var/lib/etcd/backups") (list "--read-replica" "--join") }}
          {{- end }}
          args: {{ toJson $flags }}
          {{- if $isMember }}
          envFrom:
            # The list of members is not in the pod itself, so scaling restarts none of them.
            - configMapRef: {name: {{ $name }}-members}
            {{- with .Values.restore.secret }}
            - secretRef: {name: {{ quote . }}, optional: true}
            {{- end }}
          {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # A restore opens no port until it is done.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: {{ if or .Values.restore.url .Values.restore.file }}43200{{ else }}300{{ end }}
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 10
          resources: {{ toJson .Values.resources }}
          {{- include "mainstay.container" (list . $component) | nindent 10 }}
            - {name: data, mountPath: /var/lib/etcd}
            {{- if and $isMember (or .Values.backup.claim .Values.backup.size) }}
            - {name: backups, mountPath: /var/lib/etcd/backups}
            {{- end }}
            - {name: server, mountPath: /etc/mainstay/server, readOnly: true}
            - {name: peer, mountPath: /etc/mainstay/peer, readOnly: true}
            - {name: revoked, mountPath: /etc/mainstay/revoked, readOnly: true}
            - {name: clients, mountPath: /etc/mainstay/clients, readOnly: true}
        {{- range .Values.sidecars }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    {{- range $volume, $it := dict "data" .Values.storage "backups" .Values.backup }}
    {{- if and $it.size (or $isMember (eq $volume "data")) }}
    - metadata: {name: {{ $volume }}}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ $it.size }}}}
        {{- with $it.className | default $.Values.global.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
    {{- end }}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata: {{ include "mainstay.metadata" (list . $component (print $infix "-peers")) }}
spec:
  clusterIP: None
  # The members must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: {{ $labels }}
  ports: [{name: client, port: 2379}, {name: peer, port: 2380}]
---
apiVersion: v1
kind: Service
metadata:
  {{- /* The replicas' Service cannot have the same address or node port. */}}
  {{- $service := ternary .Values.service (pick .Values.service "port" "labels") $isMember }}
  {{- merge (include "mainstay.metadata" (list . $component $infix) | fromJson)
    (pick $service "labels" "annotations") | toYaml | nindent 2 }}
spec:
  {{- with omit $service "labels" "annotations" "port" "nodePort" }}{{ toYaml . | nindent 2 }}{{ end }}
  selector: {{ $labels }}
  ports:
    - {{ merge (dict "name" "client" "targetPort" 2379) (pick $service "port" "nodePort") | toJson }}
{{- end }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{ include "mainstay.metadata" (list . "member" "-revoked") }}
data: {serials: {{ prepend (default list .Values.tls.revoked) "revoked:" | join " " | quote }}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{ include "mainstay.metadata" (list . "member" "") }}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {{ $labels }}}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{ include "mainstay.metadata" (list . "member" "") }}
{{- $selector := dict "matchLabels" (omit (fromJson $labels) "app.kubernetes.io/component") "matchExpressions"
  (list (dict "key" "app.kubernetes.io/component" "operator" "In" "values" $servers)) }}
spec:
  podSelector: {{ toJson $selector }}
  ingress:
    - ports: [{port: 2379}]
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: mainstay, app.kubernetes.io/instance: {{ quote $name }}}
        {{- range .Values.networkPolicy.clients }}
        - {{ toJson . }}
        {{- end }}
    - ports: [{port: 2380}]
      from: [{podSelector: {{ toJson $selector }}}]
    - ports: [{port: 2381}]
{{- end }}
