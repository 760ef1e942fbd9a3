# docs/helm.md explains the chart.

image: localhost/mainstay/etcd:latest
imagePullSecrets: []

# All names begin with RELEASE, or in a dependency with RELEASE-CHART. They cannot change later.
nameOverride: ""
fullnameOverride: ""
# Of a parent's global values, the chart uses imageRegistry, imagePullSecrets and storageClass.
global: {}
# Labels for all objects and pods.
commonLabels: {}

# 1, 3, 5 or 7.
members: 3
# Up to 5 members without a vote, behind the Service RELEASE-replica.
readReplicas: 0
# Set this once the cluster has data. It then never begins empty or from a backup.
existing: false

# No node gets a second member while another one has none, even if that one is cordoned or tainted.
spread: true
# The affinity of the members.
affinity: {}
# Further containers for the members and the read replicas.
sidecars: []

# A member keeps within its memory limit.
resources:
  requests: {cpu: 100m, memory: 256Mi}
  limits: {memory: 1Gi}

# These two cannot change later. A volume needs three times the quota, which is 2 GiB by default.
storage:
  size: 10Gi
  className: ""

# Each member saves a backup every 12 hours, and keeps five. By default, they are on its own volume.
backup:
  enabled: true
  # A claim of yours with ReadWriteMany, for all members.
  claim: ""
  # Or a second volume for each member. These two cannot change later.
  size: ""
  className: ""

# The clients' Service. It also takes nodePort, and other fields of a Service's spec.
service:
  type: ClusterIP
  port: 2379
  labels: {}
  annotations: {}

# Further flags of the server, without their dashes.
flags:
  auto-compaction-retention: 12h

tls:
  # - chart: the admin pod issues the missing certificates, for ten years.
  # - cert-manager: cert-manager issues and renews them.
  # - secrets: you provide the secrets below, each with ca.crt, tls.crt and tls.key.
  source: chart
  # With cert-manager, your own issuer for servers and clients, as in {kind: ClusterIssuer, name: NAME}.
  issuer: {}
  # Clients connect without TLS. The members still use it among themselves.
  plainClients: false
  # The defaults are RELEASE-server, RELEASE-peer and RELEASE-client-root.
  secrets: {server: "", peer: "", root: ""}
  # Each user gets a certificate in the secret RELEASE-client-USER. Removing the name revokes it.
  clients: []
  # Each gets a certificate without a user in RELEASE-gateway-NAME, for the JSON gateway.
  gatewayClients: []
  # The hexadecimal serial numbers of the certificates that must no longer work.
  revoked: []
  # Further DNS names in the server's certificate.
  names: []

auth:
  # You must choose as soon as anybody but root can connect.
  # - true: adds the user root, and enables authentication. Until then, only root is served. The
  #   chart never disables it.
  # - false: every client may read, change and delete everything.
  enabled:
  # The access to each prefix, as in {shop: {/shop/: readwrite, /prices/: read}}.
  roles: {}
  # As in {shop: {roles: [shop], passwordSecret: NAME}}. That secret has the entry `password`.
  users: {}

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
  # A new release takes its data from this snapshot file, and waits until its first pod has it.
  file: ""
  # Or from this archive.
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

admin:
  resources:
    requests: {cpu: 10m, memory: 32Mi}
    limits: {memory: 512Mi}
  # For its service account, if that is how it gets access to the archive.
  accountAnnotations: {}

# These settings apply to all pods of the chart, except that two have their own accounts.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
pod:
  labels: {}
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
