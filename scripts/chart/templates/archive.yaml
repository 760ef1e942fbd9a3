{{- if .Values.archive.url }}
{{- $archive := .Values.archive }}
{{- $container := include "mainstay.container" (list . "archiver") }}
{{- $labels := include "mainstay.labels" (list . "archiver") }}
apiVersion: apps/v1
kind: Deployment
metadata: {{ include "mainstay.metadata" (list . "archiver" "-archiver") }}
spec:
  # One archiver writes, and the other one takes over if its node fails.
  replicas: 2
  selector: {matchLabels: {{ $labels }}}
  template:
    {{- include "mainstay.pod" (list . "archiver") | nindent 4 }}
      containers:
        - name: archiver
          # Without --no-init, the archiver would hide the loss of the bucket's content.
          command: [mainstayctl, archive, run, --no-init, "--listen-metrics=0.0.0.0:2382"]
          args: [{{ print "--to=" $archive.url | quote }}, "--interval={{ $archive.interval }}"]
          envFrom: [{secretRef: {name: {{ quote $archive.secret }}}}]
          ports: [{name: metrics, containerPort: 2382}]
          readinessProbe: {httpGet: {path: /metrics, port: metrics}}
          resources: {{ toJson $archive.resources }}
          {{- $container | nindent 10 }}

{{- if $archive.expireSecret }}
---
apiVersion: batch/v1
kind: CronJob
metadata: {{ include "mainstay.metadata" (list . "archiver" "-archive-expire") }}
spec:
  schedule: "17 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        {{- include "mainstay.pod" (list . "archive-expire") | nindent 8 }}
          restartPolicy: Never
          containers:
            - name: expire
              command: [mainstayctl, archive, expire]
              args: [{{ print "--from=" $archive.url | quote }}, "--keep={{ $archive.keep }}"]
              envFrom:
                - secretRef: {name: {{ quote $archive.secret }}}
                - secretRef: {name: {{ quote $archive.expireSecret }}}
              resources: {{ toJson $archive.resources }}
              {{- $container | nindent 14 }}
{{- end }}
{{- end }}
