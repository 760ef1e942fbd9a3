{{- $name := include "mainstay.name" . }}
{{- $labels := include "mainstay.labels" (list . "member") }}
{{- $host := printf "$(POD).%s" (include "mainstay.domain" .) }}
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ .Values.members }}
  # No member becomes ready before a majority runs.
  podManagementPolicy: Parallel
  selector: {matchLabels: {{ $labels }}}
  template:
    {{- include "mainstay.pod" (list . "member") | nindent 4 }}
        {{- range list "server" "peer" }}
        - name: {{ . }}
          secret: {secretName: {{ include "mainstay.secret" (list $ .) }}, defaultMode: 288}
        {{- end }}
        - {name: revoked, configMap: {name: {{ $name }}-revoked}}
      containers:
        - name: mainstay
          command:
            - mainstay
            - --name=$(POD)
            - --data-dir=/var/lib/etcd/data
            - --join
            - --initial-cluster=$(MEMBERS)
            - --max-learners=6
            - --listen-client-urls=https://0.0.0.0:2379
            - --listen-peer-urls=https://0.0.0.0:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --advertise-client-urls=https://{{ $host }}:2379
            - --initial-advertise-peer-urls=https://{{ $host }}:2380
            {{- range $prefix, $folder := dict "" "server" "peer-" "peer" }}
            - --{{ $prefix }}client-cert-auth
            - --{{ $prefix }}trusted-ca-file=/etc/mainstay/{{ $folder }}/ca.crt
            - --{{ $prefix }}cert-file=/etc/mainstay/{{ $folder }}/tls.crt
            - --{{ $prefix }}key-file=/etc/mainstay/{{ $folder }}/tls.key
            {{- end }}
            - --client-crl-file=/etc/mainstay/revoked/serials
            - --peer-crl-file=/etc/mainstay/revoked/serials
            # DNS learns a pod's new address late, and only members have certificates of this CA.
            - --peer-skip-client-san-verification
            {{- range $flag, $value := .Values.flags }}
            - {{ printf "--%s=%s" $flag (include "mainstay.text" $value) | quote }}
            {{- end }}
          envFrom:
            - configMapRef: {name: {{ $name }}-bootstrap, optional: true}
            - configMapRef: {name: {{ $name }}-recovery, optional: true}
            {{- with .Values.restore.secret }}
            - secretRef: {name: {{ . }}, optional: true}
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
            failureThreshold: {{ if .Values.restore.url }}43200{{ else }}300{{ end }}
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 10
          resources: {{ toJson .Values.resources }}
          {{- include "mainstay.container" (list . "localhost") | nindent 10 }}
            - {name: data, mountPath: /var/lib/etcd}
            - {name: server, mountPath: /etc/mainstay/server, readOnly: true}
            - {name: peer, mountPath: /etc/mainstay/peer, readOnly: true}
            - {name: revoked, mountPath: /etc/mainstay/revoked, readOnly: true}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ .Values.storage.size }}}}
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
---
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}-peers, labels: {{ $labels }}}
spec:
  clusterIP: None
  # The members must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: {{ $labels }}
  ports: [{name: client, port: 2379}, {name: peer, port: 2380}]
---
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  selector: {{ $labels }}
  ports: [{name: client, port: 2379}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: {{ $name }}-revoked, labels: {{ $labels }}}
data: {serials: {{ prepend (default list .Values.tls.revoked) "revoked:" | join " " | quote }}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {{ $labels }}}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  podSelector: {matchLabels: {{ $labels }}}
  ingress:
    - ports: [{port: 2379}]
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: mainstay, app.kubernetes.io/instance: {{ $name }}}
        {{- range .Values.networkPolicy.clients }}
        - {{ toJson . }}
        {{- end }}
    - ports: [{port: 2380}]
      from: [{podSelector: {matchLabels: {{ $labels }}}}]
    - ports: [{port: 2381}]
{{- end }}
