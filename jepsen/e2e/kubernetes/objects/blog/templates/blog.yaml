apiVersion: apps/v1
kind: Deployment
metadata: {name: blog}
spec:
  selector: {matchLabels: {app: blog}}
  template:
    metadata: {labels: {app: blog}}
    spec:
      containers:
      - name: blog
        image: blog:{{ .Values.tag }}
{{- if .Values.debug }}
---
{apiVersion: v1, kind: Service, metadata: {name: debug}, spec: {ports: [{port: 6060}]}}
{{- end }}
