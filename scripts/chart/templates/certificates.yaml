{{- /* The peers have a CA of their own, so that no client can act as a member. */}}
{{- $name := include "mainstay.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $labels := include "mainstay.labels" (list . "member") }}
{{- $pods := printf "*.%s" (include "mainstay.domain" .) }}
{{- $service := printf "%s.%s" $name $namespace }}
{{- $names := list $pods (print $pods ".cluster.local") "localhost" $name $service
  (print $service ".svc") (print $service ".svc.cluster.local") }}
{{- $leaves := dict "ca" (dict "server" (concat $names .Values.tls.names))
  "peer-ca" (dict "peer" (list $pods)) }}
{{- range append .Values.tls.clients "root" }}
{{- $_ := set $leaves.ca (print "client-" .) list }}
{{- end }}
{{- range .Values.tls.gatewayClients }}
{{- $_ := set $leaves.ca (print "gateway-" .) list }}
{{- end }}

{{- if eq .Values.tls.source "helm" }}
{{- range $suffix, $issued := $leaves }}
{{- $caName := printf "%s-%s" $name $suffix }}
{{- $ca := (lookup "v1" "Secret" $namespace $caName).data }}
{{- if $ca }}
{{- $ca = buildCustomCert (get $ca "tls.crt") (get $ca "tls.key") }}
{{- else if lookup "apps/v1" "StatefulSet" $namespace $name }}
{{- fail (printf "The secret %s is lost. For a new CA, uninstall and install again." $caName) }}
{{- else }}
{{- $ca = genCAWithKey $caName 7300 (genPrivateKey "ecdsa") }}
{{- end }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata: {name: {{ $caName }}, labels: {{ $labels }}, annotations: {helm.sh/resource-policy: keep}}
data: {tls.crt: {{ b64enc $ca.Cert }}, tls.key: {{ b64enc $ca.Key }}}
{{- range $leaf, $names := $issued }}
{{- $secret := include "mainstay.secret" (list $ $leaf) }}
{{- $old := lookup "v1" "Secret" $namespace $secret }}
{{- $inputs := print $ca.Cert $names | sha256sum }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata: {name: {{ $secret }}, labels: {{ $labels }}, annotations: {inputs: {{ quote $inputs }}}}
{{- if eq $inputs (dig "metadata" "annotations" "inputs" "" $old) }}
data: {{ toJson $old.data }}
{{- else }}
{{- $subject := ternary (trimPrefix "client-" $leaf) $secret (empty $names) }}
{{- $subject = ternary "" $subject (hasPrefix "gateway-" $leaf) }}
{{- $new := genSignedCertWithKey $subject nil $names 3650 $ca (genPrivateKey "ecdsa") }}
data:
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $new.Cert }}
  tls.key: {{ b64enc $new.Key }}
{{- end }}
{{- end }}
{{- end }}

{{- else if eq .Values.tls.source "cert-manager" }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {name: {{ $name }}-self-signed, labels: {{ $labels }}}
spec: {selfSigned: {}}
{{- range $suffix, $issued := $leaves }}
{{- $caName := printf "%s-%s" $name $suffix }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: {{ $caName }}, labels: {{ $labels }}}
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
metadata: {name: {{ $caName }}, labels: {{ $labels }}}
spec: {ca: {secretName: {{ $caName }}}}
{{- range $leaf, $names := $issued }}
{{- $secret := include "mainstay.secret" (list $ $leaf) }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: {{ $secret }}, labels: {{ $labels }}}
spec:
  {{- if hasPrefix "gateway-" $leaf }}
  subject: {organizations: [{{ $secret }}]}
  uris: ["urn:mainstay:{{ $secret }}"]
  {{- else }}
  commonName: {{ ternary (trimPrefix "client-" $leaf) $secret (empty $names) | quote }}
  {{- end }}
  secretName: {{ $secret }}
  dnsNames: {{ toJson $names }}
  usages: [digital signature, client auth{{ if $names }}, server auth{{ end }}]
  privateKey: {algorithm: ECDSA}
  issuerRef: {name: {{ $caName }}}
{{- end }}
{{- end }}
{{- end }}
