# Three members with TLS for clients and peers. They need the secrets that scripts/packaging/kubernetes-certs describes.
# scripts/package writes a copy of this file with the name of its image.
apiVersion: v1
kind: Service
metadata:
  name: mainstay-peers
spec:
  clusterIP: None
  # The members must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: mainstay}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
---
apiVersion: v1
kind: Service
metadata:
  name: mainstay
spec:
  selector: {app.kubernetes.io/name: mainstay}
  ports:
    - {name: client, port: 2379}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: mainstay
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: mainstay}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: mainstay
spec:
  serviceName: mainstay-peers
  # NB: Another number does not add or remove members.
  replicas: 3
  # The first member only becomes ready when a second member runs.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: mainstay}
  template:
    metadata:
      labels: {app.kubernetes.io/name: mainstay}
    spec:
      automountServiceAccountToken: false
      # A service named "etcd" would otherwise set variables that begin with ETCD_.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {app.kubernetes.io/name: mainstay}
      containers:
        - name: mainstay
          image: localhost/mainstay/etcd:TAG
          # Kubernetes replaces $(NAME) itself, so the image needs no shell.
          command:
            - mainstay
            - --name=$(POD)
            - --data-dir=/var/lib/etcd/data
            - --listen-client-urls=https://0.0.0.0:2379
            - --listen-peer-urls=https://0.0.0.0:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --advertise-client-urls=https://$(POD).$(DOMAIN):2379
            - --initial-advertise-peer-urls=https://$(POD).$(DOMAIN):2380
            - --initial-cluster=mainstay-0=https://mainstay-0.$(DOMAIN):2380,mainstay-1=https://mainstay-1.$(DOMAIN):2380,mainstay-2=https://mainstay-2.$(DOMAIN):2380
            # A store that is never compacted fills up. An archiver may be down for this long without a gap in its archive.
            - --auto-compaction-retention=12h
            - --client-cert-auth
            - --trusted-ca-file=/etc/mainstay/server/ca.crt
            - --cert-file=/etc/mainstay/server/tls.crt
            - --key-file=/etc/mainstay/server/tls.key
            - --peer-client-cert-auth
            - --peer-trusted-ca-file=/etc/mainstay/peer/ca.crt
            - --peer-cert-file=/etc/mainstay/peer/tls.crt
            - --peer-key-file=/etc/mainstay/peer/tls.key
            # DNS learns the new address of a pod late. The peers have their own authority, so a certificate is proof enough.
            - --peer-skip-client-san-verification
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: DOMAIN, value: "mainstay-peers.$(NAMESPACE).svc"}
            # With these variables, `kubectl exec mainstay-0 -- mainstayctl` needs no flags.
            - {name: ETCDCTL_ENDPOINTS, value: "https://127.0.0.1:2379"}
            - {name: ETCDCTL_CACERT, value: /etc/mainstay/server/ca.crt}
            - {name: ETCDCTL_CERT, value: /etc/mainstay/server/tls.crt}
            - {name: ETCDCTL_KEY, value: /etc/mainstay/server/tls.key}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          startupProbe:
            httpGet: {path: /livez, port: 2381}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /livez, port: 2381}
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: 2381}
            periodSeconds: 5
            timeoutSeconds: 10
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            - {name: server, mountPath: /etc/mainstay/server, readOnly: true}
            - {name: peer, mountPath: /etc/mainstay/peer, readOnly: true}
      volumes:
        - {name: server, secret: {secretName: mainstay-server, defaultMode: 0440}}
        - {name: peer, secret: {secretName: mainstay-peer, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
