{{- /* Rejects values that would lose the quorum or data, or open the cluster by accident. */}}
{{- $name := include "mainstay.name" . }}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,36}$" $name) }}
{{- fail "The name must begin with a letter, and have no dot and at most 37 characters." }}
{{- end }}
{{- if not (regexMatch "^[a-z0-9-]+$" .Release.Namespace) }}
{{- fail (printf "%q is not the name of a namespace." .Release.Namespace) }}
{{- end }}
{{- $reserved := print "^(name|at|join|founder|from-.*|config-file|read-replica|max-learners"
  "|force-new-cluster|unsafe-no-fsync|auto-repair|strict-reconfig-check|format-level-max|require-auth"
  "|initial-cluster.*|discovery.*|peer-.*|.*-dir|.*-urls"
  "|cert-file|key-file|trusted-ca-file|client-cert-auth|client-crl-file)$" }}
{{- range keys .Values.flags }}
{{- if regexMatch $reserved . }}
{{- fail (printf "flags.%s could lose the quorum or data, so the chart does not accept it." .) }}
{{- end }}
{{- end }}
{{- range .Values.extraEnv }}
{{- if hasPrefix "ETCD_" .name }}
{{- fail (printf "extraEnv has %s, which is a setting of the server. Put it into flags." .name) }}
{{- end }}
{{- end }}
{{- if and .Values.tls.issuer (ne .Values.tls.source "cert-manager") }}
{{- fail "tls.issuer needs tls.source=cert-manager." }}
{{- end }}
{{- range $key, $value := pick .Values "archive" "restore" }}
{{- if and $value.url (not $value.secret) }}
{{- fail (printf "%s.url needs %s.secret." $key $key) }}
{{- end }}
{{- end }}
{{- if and (or .Values.restore.secret .Values.restore.at) (not .Values.restore.url) }}
{{- fail "restore.url is empty, so the cluster would be empty too." }}
{{- end }}
{{- with trimSuffix "/" .Values.archive.url }}
{{- if eq . (trimSuffix "/" $.Values.restore.url) }}
{{- fail "A restored cluster has a new history, so archive.url must differ from restore.url." }}
{{- end }}
{{- end }}
{{- if and .Values.restore.url .Values.restore.file }}
{{- fail "Choose restore.url or restore.file." }}
{{- end }}
{{- if and .Values.backup.claim .Values.backup.size }}
{{- fail "Choose backup.claim or backup.size." }}
{{- end }}
{{- with .Values.auth }}
{{- if and (or .users .roles) (not .enabled) }}
{{- fail "auth.users and auth.roles need auth.enabled." }}
{{- else if and .enabled $.Values.tls.plainClients (not (dig "users" "root" "passwordSecret" "" .)) }}
{{- fail "Without TLS, root needs auth.users.root.passwordSecret." }}
{{- end }}
{{- end }}
{{- /* A default would either open a new cluster, or lock the clients out of an old one. */}}
{{- if not (kindIs "bool" .Values.auth.enabled) }}
{{- $tls := .Values.tls }}
{{- range $value, $admitsOthers := dict "tls.clients" (without (default list $tls.clients) "root")
  "tls.gatewayClients" $tls.gatewayClients "tls.plainClients" $tls.plainClients "tls.issuer" $tls.issuer
  "tls.secrets.server" $tls.secrets.server "tls.source=secrets" (eq $tls.source "secrets") }}
{{- if $admitsOthers }}
{{- fail (print "With " $value ", clients other than root can connect. Set auth.enabled=true to give them"
  " only what auth.users grants, or auth.enabled=false to let each of them do everything.") }}
{{- end }}
{{- end }}
{{- end }}
