# The continuous backup of the cluster in kubernetes.yaml. docs/kubernetes.md shows how to create what it needs:
# - the config map mainstay-archive, with ARCHIVE_URL and the bucket's other settings;
# - the secret mainstay-archive-key, with the file archive.key;
# - the secret mainstay-archive-write, with credentials that may list, get and put, but not delete;
# - the secret mainstay-archive-expire, with credentials that may list, get, put and delete.
#
# The objects are in one list, because YAML's anchors do not reach into another document.
apiVersion: v1
kind: List
items:
  - apiVersion: apps/v1
    kind: Deployment
    metadata:
      name: mainstay-archiver
    spec:
      # One archiver writes, and the other one takes over if its node fails.
      replicas: 2
      selector:
        matchLabels: {app.kubernetes.io/name: mainstay-archiver}
      template:
        metadata:
          labels: {app.kubernetes.io/name: mainstay-archiver}
        spec:
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext: &user
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            fsGroup: 65532
            seccompProfile: {type: RuntimeDefault}
          topologySpreadConstraints:
            - topologyKey: kubernetes.io/hostname
              maxSkew: 1
              whenUnsatisfiable: ScheduleAnyway
              labelSelector:
                matchLabels: {app.kubernetes.io/name: mainstay-archiver}
          containers:
            - name: archiver
              image: localhost/mainstay/etcd:TAG
              # NB: Without --no-init, the archiver would start over in an emptied bucket, and nobody would notice the loss.
              command: [mainstayctl, archive, run, --no-init, --to=$(ARCHIVE_URL), "--listen-metrics=0.0.0.0:2382"]
              envFrom: &writer
                - configMapRef: {name: mainstay-archive}
                - secretRef: {name: mainstay-archive-write}
              env: &client
                - &key {name: MAINSTAY_ARCHIVE_KEY_FILE, value: /etc/mainstay/archive/archive.key}
                - {name: ETCDCTL_ENDPOINTS, value: "https://mainstay:2379"}
                - {name: ETCDCTL_CACERT, value: /etc/mainstay/client/ca.crt}
                - {name: ETCDCTL_CERT, value: /etc/mainstay/client/tls.crt}
                - {name: ETCDCTL_KEY, value: /etc/mainstay/client/tls.key}
              ports:
                - {name: metrics, containerPort: 2382}
              readinessProbe:
                httpGet: {path: /metrics, port: 2382}
              resources:
                # The temporary files take three times the size of a backup, and the default quota of the store is 2 GiB.
                requests: {cpu: 50m, memory: 128Mi, ephemeral-storage: 6Gi}
              securityContext: &hardened
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts: &mounts
                - &key-mount {name: key, mountPath: /etc/mainstay/archive, readOnly: true}
                - &tmp-mount {name: tmp, mountPath: /tmp}
                - {name: client, mountPath: /etc/mainstay/client, readOnly: true}
          volumes: &volumes
            - &key-volume {name: key, secret: {secretName: mainstay-archive-key, defaultMode: 0440}}
            - &tmp-volume {name: tmp, emptyDir: {}}
            - {name: client, secret: {secretName: mainstay-client, defaultMode: 0440}}

  # This is only a template. A person starts each new archive: kubectl create job NAME --from=cronjob/mainstay-archive-init
  - apiVersion: batch/v1
    kind: CronJob
    metadata:
      name: mainstay-archive-init
    spec:
      suspend: true
      schedule: "@yearly"
      jobTemplate:
        spec:
          ttlSecondsAfterFinished: 3600
          template:
            spec:
              restartPolicy: Never
              automountServiceAccountToken: false
              enableServiceLinks: false
              securityContext: *user
              containers:
                - name: init
                  image: localhost/mainstay/etcd:TAG
                  command: [mainstayctl, archive, init, --to=$(ARCHIVE_URL)]
                  envFrom: *writer
                  env: *client
                  securityContext: *hardened
                  volumeMounts: *mounts
              volumes: *volumes

  - apiVersion: batch/v1
    kind: CronJob
    metadata:
      name: mainstay-archive-expire
    spec:
      schedule: "17 3 * * *"
      concurrencyPolicy: Forbid
      jobTemplate:
        spec:
          template:
            spec:
              restartPolicy: Never
              automountServiceAccountToken: false
              enableServiceLinks: false
              securityContext: *user
              containers:
                - name: expire
                  image: localhost/mainstay/etcd:TAG
                  command: [mainstayctl, archive, expire, --from=$(ARCHIVE_URL), --keep=30d]
                  envFrom:
                    - configMapRef: {name: mainstay-archive}
                    - secretRef: {name: mainstay-archive-expire}
                  env: [*key]
                  securityContext: *hardened
                  volumeMounts: [*key-mount, *tmp-mount]
              volumes: [*key-volume, *tmp-volume]
