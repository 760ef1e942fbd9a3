# A patch for the StatefulSet of kubernetes.yaml: each pod fills its empty volume from the archive before its member starts.
# A volume with data stays as it is, and its pod does not start. docs/kubernetes.md has the steps.
spec:
  template:
    spec:
      initContainers:
        - name: restore
          image: localhost/mainstay/etcd:TAG
          # For an earlier restore point than the latest, add --at=TIME or --revision=N.
          command:
            - mainstayctl
            - archive
            - restore
            - --from=$(ARCHIVE_URL)
            - --name=$(POD)
            - --data-dir=/var/lib/etcd/data
            - --initial-advertise-peer-urls=https://$(POD).$(DOMAIN):2380
            - --initial-cluster=mainstay-0=https://mainstay-0.$(DOMAIN):2380,mainstay-1=https://mainstay-1.$(DOMAIN):2380,mainstay-2=https://mainstay-2.$(DOMAIN):2380
            # Clients with a cache then read everything again.
            - --bump-revision=1000000000
            - --mark-compacted
          envFrom:
            - configMapRef: {name: mainstay-archive}
            - secretRef: {name: mainstay-archive-write}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: DOMAIN, value: "mainstay-peers.$(NAMESPACE).svc"}
            - {name: MAINSTAY_ARCHIVE_KEY_FILE, value: /etc/mainstay/archive/archive.key}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            - {name: key, mountPath: /etc/mainstay/archive, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        # The volumes stay after the restore, and the members must not depend on this secret.
        - {name: key, secret: {secretName: mainstay-archive-key, defaultMode: 0440, optional: true}}
        - {name: tmp, emptyDir: {}}
