{{- if eq .Values.tls.source "cert-manager" }}
{{- $name := include "mainstay.name" . }}
{{- $labels := include "mainstay.allLabels" (list . "member") }}
{{- $all := include "mainstay.certificates" . | replace "$(NAMESPACE)" .Release.Namespace }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {name: {{ $name }}-self-signed, namespace: {{ quote $.Release.Namespace }}, labels: {{ $labels }}}
spec: {selfSigned: {}}
{{- range $caName, $leaves := fromJson $all }}
{{- $issuer := dict "name" $caName }}
{{- /* The members keep a CA of their own, because whoever has a certificate from it is trusted. */}}
{{- if and $.Values.tls.issuer (eq $caName (print $name "-ca")) }}
{{- $issuer = $.Values.tls.issuer }}
{{- else }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: {{ $caName }}, namespace: {{ quote $.Release.Namespace }}, labels: {{ $labels }}}
spec:
  isCA: true
  commonName: {{ $caName }}
  secretName: {{ $caName }}
  duration: 87600h
  # With a new key, the CA would no longer confirm the certificates that are in use.
  privateKey: {algorithm: ECDSA, rotationPolicy: Never}
  issuerRef: {name: {{ $name }}-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {name: {{ $caName }}, namespace: {{ quote $.Release.Namespace }}, labels: {{ $labels }}}
spec: {ca: {secretName: {{ $caName }}}}
{{- end }}
{{- range $secret, $leaf := $leaves }}
{{- $usage := last $leaf }}
{{- $names := list }}
{{- if kindIs "map" $usage }}{{ $names = $usage.Server | default (list $usage.Peer) }}{{ end }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: {{ quote $secret }}, namespace: {{ quote $.Release.Namespace }}, labels: {{ $labels }}}
spec:
  {{- if eq (toString $usage) "Gateway" }}
  subject: {organizations: [{{ quote $secret }}]}
  uris: ["urn:mainstay:{{ $secret }}"]
  {{- else }}
  commonName: {{ first $leaf | quote }}
  {{- end }}
  secretName: {{ quote $secret }}
  dnsNames: {{ toJson $names }}
  usages: [digital signature, client auth{{ if $names }}, server auth{{ end }}]
  privateKey: {algorithm: ECDSA}
  issuerRef: {{ toJson $issuer }}
{{- end }}
{{- end }}
{{- end }}
