{{- /* The controller (docs/design/chart.md). Its pod is also the place for `kubectl exec`. */}}
{{- $name := include "mainstay.name" . }}
{{- $metadata := include "mainstay.metadata" (list . "admin" "-admin") }}
{{- $pods := list }}{{ $claims := list }}{{ $secrets := list }}
{{- range until 7 }}
{{- $pods = append $pods (printf "%s-%d" $name .) }}
{{- $claims = append $claims (printf "data-%s-%d" $name .) }}
{{- end }}
{{- $plan := include "mainstay.plan" . | fromJson }}
{{- range $ca, $leaves := $plan.authorities }}
{{- $secrets = concat $secrets (list $ca) (keys $leaves | sortAlpha) }}
{{- end }}
{{- $readable := prepend $plan.clients.secrets $plan.root }}
{{- range .Values.auth.users }}{{ $readable = append $readable .passwordSecret }}{{ end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- set (fromJson $metadata) "annotations" .Values.admin.accountAnnotations | toYaml | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ $metadata }}
rules:
  {{- $rules := list
    (list "apps" "statefulsets" "get" (list $name))
    (list "apps" "statefulsets/scale" "patch" (list $name))
    (list "policy" "poddisruptionbudgets" "get" (list $name))
    (list "" "pods" "get, delete" $pods)
    (list "" "pods/eviction" "create" $pods)
    (list "" "persistentvolumeclaims" "get, patch" $claims)
    (list "" "configmaps" "get, update" (list (print $name "-members") (print $name "-clients")))
    (list "" "secrets" "get" (compact $readable | uniq))
    (list "" "secrets" "get, update" (and $secrets (append $secrets (print $name "-outbox")))) }}
  {{- range $rules }}
  {{- if last . }}
  - apiGroups: [{{ index . 0 | quote }}]
    resources: [{{ index . 1 }}]
    verbs: [{{ index . 2 }}]
    resourceNames: {{ last . | toJson }}
  {{- end }}
  {{- end }}
  # Kubernetes cannot limit this verb to names.
  - {apiGroups: [""], resources: [configmaps], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-admin}
subjects: [{kind: ServiceAccount, name: {{ $name }}-admin}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {{ $metadata }}
spec:
  selector: {matchLabels: {{ include "mainstay.labels" (list . "admin") }}}
  # The pod is ready when the cluster matches its values, and a restore may take long.
  progressDeadlineSeconds: 3600
  template:
    {{- include "mainstay.pod" (list . "admin") | nindent 4 }}
      # With a wrong image or flag, the controller never starts, and so it replaces no member.
      # --require-auth stands for all that this chart needs and an older image lacks.
      initContainers:
        - name: check-flags
          command: [mainstay, check-config, --name=check, --require-auth=false]
          args: {{ include "mainstay.flags" . }}
          resources: {{ toJson .Values.admin.resources }}
          {{- include "mainstay.container" (list . "member") | nindent 10 }}
      containers:
        - name: admin
          command: [mainstayctl, reconcile, --statefulset={{ $name }}]
          args: [--checksum={{ include "mainstay.checksum" . }}]
          {{- if .Values.archive.url }}
          envFrom: [{secretRef: {name: {{ quote .Values.archive.secret }}}}]
          {{- end }}
          readinessProbe: {httpGet: {path: /readyz, port: 2381}, periodSeconds: 2, failureThreshold: 1}
          resources: {{ toJson .Values.admin.resources }}
          {{- include "mainstay.container" (list . "admin") | nindent 10 }}
{{- if $secrets }}
{{- /* The account that creates secrets must not read them (docs/design/chart.md). */}}
{{- $metadata := include "mainstay.metadata" (list . "courier" "-courier") }}
---
apiVersion: v1
kind: Secret
metadata: {{ include "mainstay.metadata" (list . "courier" "-outbox") }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{ $metadata }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ $metadata }}
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [get], resourceNames: [{{ $name }}-outbox]}
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-courier}
subjects: [{kind: ServiceAccount, name: {{ $name }}-courier}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {{ $metadata }}
spec:
  selector: {matchLabels: {{ include "mainstay.labels" (list . "courier") }}}
  template:
    {{- include "mainstay.pod" (list . "courier") | nindent 4 }}
      containers:
        - name: courier
          command: [mainstayctl, reconcile, --statefulset={{ $name }}]
          args: [{{ join "," $secrets | print "--courier=" | quote }}]
          resources: {{ toJson .Values.admin.resources }}
          {{- include "mainstay.container" (list . "member") | nindent 10 }}
{{- end }}
