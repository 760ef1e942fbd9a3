# docs/helm.md explains the chart.

image: localhost/mainstay/etcd:latest
imagePullSecrets: []

# 1, 3, 5 or 7. Change it only with `helm upgrade`, and never with `kubectl scale`.
members: 3
# Lets an upgrade restart members although others are down, and the quorum needs all that are left.
allowDowntime: false

# A member keeps within its memory limit.
resources:
  requests: {cpu: 100m, memory: 256Mi}
  limits: {memory: 1Gi}

# These two cannot change later. A volume needs three times the quota, which is 2 GiB by default.
storage:
  size: 10Gi
  className: ""

# Further flags of the server, without their dashes.
flags:
  auto-compaction-retention: 12h

tls:
  # The source cannot change later, because the old and the new members would not trust each other.
  # - helm: the chart issues certificates for ten years.
  # - cert-manager: cert-manager issues and renews them.
  # - secrets: you provide the secrets below, each with ca.crt, tls.crt and tls.key.
  source: helm
  # The defaults are RELEASE-server, RELEASE-peer and RELEASE-client-root.
  secrets: {server: "", peer: "", root: ""}
  # Each user gets a certificate in the secret RELEASE-client-USER.
  clients: []
  # Each gets a certificate without a user in RELEASE-gateway-NAME, for the JSON gateway.
  gatewayClients: []
  # The hexadecimal serial numbers of the certificates that must no longer work.
  revoked: []
  # Further DNS names in the server's certificate.
  names: []

auth:
  # Adds the user root, and enables authentication. The chart never disables it.
  enabled: false

archive:
  # The continuous backup, such as s3://BUCKET/PATH.
  url: ""
  # This secret has the file archive.key, and variables such as AWS_ACCESS_KEY_ID.
  secret: ""
  interval: 800ms
  # If this secret has credentials that may delete, a daily job removes old restore points.
  expireSecret: ""
  keep: 30d
  resources:
    # The temporary files take three times the size of a backup.
    requests: {cpu: 50m, memory: 128Mi, ephemeral-storage: 6Gi}

restore:
  # The first installation takes its data from this archive.
  url: ""
  # Like archive.secret.
  secret: ""
  # A revision, or a time such as 2026-01-31T03:00:00Z. The default is the latest state.
  at: ""

networkPolicy:
  enabled: false
  # The peers that may reach the client port. The default is all pods of the namespace.
  clients:
    - podSelector: {}

monitoring:
  # Adds a PodMonitor, a PrometheusRule, and a ConfigMap with the dashboard for Grafana's sidecar.
  enabled: false
  # kube-prometheus-stack selects these objects by the label `release: NAME_OF_ITS_RELEASE`.
  labels: {}

# These settings apply to all pods of the chart.
pod:
  annotations: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  serviceAccountName: ""
  securityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
