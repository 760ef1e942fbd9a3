{{- /* The place for `kubectl exec`, so that no member needs the key of root. */}}
{{- $name := include "mainstay.name" . }}
{{- $labels := include "mainstay.labels" (list . "admin") }}
apiVersion: apps/v1
kind: Deployment
metadata: {name: {{ $name }}-admin, labels: {{ $labels }}}
spec:
  selector: {matchLabels: {{ $labels }}}
  template:
    {{- include "mainstay.pod" (list . "admin") | nindent 4 }}
      containers:
        - name: admin
          # The image has no `sleep`. An idle balancer on localhost keeps the pod running.
          command: [mainstay, gateway, start]
          resources: {requests: {cpu: 1m, memory: 16Mi}, limits: {memory: 512Mi}}
          {{- include "mainstay.container" (list . "") | nindent 10 }}
