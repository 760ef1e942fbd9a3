{{- if .Values.archive.url }}
{{- $name := include "mainstay.name" . }}
{{- $archive := .Values.archive }}
{{- $container := include "mainstay.container" (list . "") }}
{{- $labels := include "mainstay.labels" (list . "archiver") }}
apiVersion: apps/v1
kind: Deployment
metadata: {name: {{ $name }}-archiver, labels: {{ $labels }}}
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
          args: ["--to={{ $archive.url }}", "--interval={{ $archive.interval }}"]
          envFrom: [{secretRef: {name: {{ $archive.secret }}}}]
          ports: [{name: metrics, containerPort: 2382}]
          readinessProbe: {httpGet: {path: /metrics, port: metrics}}
          resources: {{ toJson $archive.resources }}
          {{- $container | nindent 10 }}

{{- /* An archive begins only at a new URL, or if the last attempt has failed. */}}
{{- $begins := ne $archive.url (get (include "mainstay.before" . | fromJson) "archive.url") }}
{{- $job := printf "%s-archive-init-" $name }}
{{- range (lookup "batch/v1" "Job" .Release.Namespace "").items }}
{{- $begins = or $begins (and (hasPrefix $job .metadata.name) (not .status.succeeded)) }}
{{- end }}
{{- if or $begins (include "mainstay.isFirst" .) }}
---
apiVersion: batch/v1
kind: Job
metadata: {name: {{ $job }}{{ .Release.Revision }}, labels: {{ $labels }}}
spec:
  # The cluster may still be restoring.
  backoffLimit: 300
  template:
    {{- include "mainstay.pod" (list . "archive-init") | nindent 4 }}
      restartPolicy: OnFailure
      containers:
        - name: init
          command: [mainstayctl, archive, init, "--to={{ $archive.url }}"]
          envFrom: [{secretRef: {name: {{ $archive.secret }}}}]
          resources: {{ toJson $archive.resources }}
          {{- $container | nindent 10 }}
{{- end }}

{{- if $archive.expireSecret }}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: {{ $name }}-archive-expire, labels: {{ $labels }}}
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
              args: ["--from={{ $archive.url }}", "--keep={{ $archive.keep }}"]
              envFrom:
                - secretRef: {name: {{ $archive.secret }}}
                - secretRef: {name: {{ $archive.expireSecret }}}
              resources: {{ toJson $archive.resources }}
              {{- $container | nindent 14 }}
{{- end }}
{{- end }}
