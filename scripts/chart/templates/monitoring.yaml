{{- if .Values.monitoring.enabled }}
{{- $name := include "mainstay.name" . }}
{{- $labels := merge (include "mainstay.labels" (list . "monitoring") | fromJson)
  .Values.monitoring.labels (default dict .Values.commonLabels) }}
{{- $release := printf "%s/%s" .Release.Namespace $name }}
{{- $jobs := dict "member" (print "mainstay/" $release) "archiver" (print "archiver/" $release) }}
{{- if .Values.readReplicas }}{{ $_ := set $jobs "replica" $jobs.member }}{{ end }}
{{- range $component, $job := $jobs }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: {{ $name }}-{{ $component }}, namespace: {{ quote $.Release.Namespace }}, labels: {{ toJson $labels }}}
spec:
  selector: {matchLabels: {{ include "mainstay.labels" (list $ $component) }}}
  podMetricsEndpoints:
    - port: metrics
      relabelings:
        - {targetLabel: job, replacement: {{ quote $job }}}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}

{{- /* Each rule keeps only this release's job, or two releases would raise each alert twice. */}}
{{- $rules := .Files.Get "files/alerts.yml" | fromYaml }}
{{- range $rules.groups }}
{{- $job := ternary $jobs.member $jobs.archiver (eq .name "mainstay") }}
{{- $own := printf `label_replace(vector(1), "job", %q, "", "")` $job }}
{{- range .rules }}
{{- $_ := set . "expr" (printf "(%s) and on (job) %s" (trim .expr) $own) }}
{{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {name: {{ quote $name }}, namespace: {{ quote $.Release.Namespace }}, labels: {{ toJson $labels }}}
spec: {{- toYaml $rules | nindent 2 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  namespace: {{ quote .Release.Namespace }}
  labels: {{ merge (dict "grafana_dashboard" "1") $labels | toJson }}
data:
  mainstay.json: {{ .Files.Get "files/dashboard.json" | quote }}
{{- end }}
