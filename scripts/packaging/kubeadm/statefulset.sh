# The step `statefulset` of scripts/long/kubeadm-check: a plain StatefulSet of etcd, with TLS and
# authentication, is the store of a hosted control plane. Only its image ever changes.

hosted_pki=/etc/kubernetes/pki

hosted_certificate() {
    on 1 openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=root \
        -CA $hosted_pki/etcd/ca.crt -CAkey $hosted_pki/etcd/ca.key -keyout "$dir/tls.key" \
        -out "$dir/tls.crt" -addext basicConstraints=CA:FALSE \
        -addext "subjectAltName=$(echo DNS:etcd-{0,1,2}.etcd.$namespace.svc | tr ' ' ,)" &&
        kn create secret generic tls --from-file={"$dir"/tls.{crt,key},$hosted_pki/etcd/ca.crt}
}
# hosted_store IMAGE
hosted_store() {
    local n members= domain=etcd.$namespace.svc
    for n in 0 1 2; do members+=,etcd-$n=https://etcd-$n.$domain:2380; done
    kn apply -f - <<END
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: etcd}
spec:
  serviceName: etcd
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: etcd}}
  template:
    metadata: {labels: {app: etcd}}
    spec:
      enableServiceLinks: false
      volumes: [{name: tls, secret: {secretName: tls}}]
      containers:
      - name: etcd
        image: $1
        env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
        command:
$(printf '        - %s\n' etcd '--name=$(POD)' --data-dir=/data/etcd --initial-cluster="${members#,}" \
        --listen-{client-urls=https://0.0.0.0:2379,peer-urls=https://0.0.0.0:2380} \
        --listen-metrics-urls=http://0.0.0.0:2381 "--advertise-client-urls=https://\$(POD).$domain:2379" \
        "--initial-advertise-peer-urls=https://\$(POD).$domain:2380" --{,peer-}client-cert-auth \
        --{,peer-}{cert-file=/tls/tls.crt,key-file=/tls/tls.key,trusted-ca-file=/tls/ca.crt})
        resources: {limits: {memory: 256Mi}}
        readinessProbe: {httpGet: {port: 2381, path: /readyz}, periodSeconds: 1}
        livenessProbe: {httpGet: {port: 2381, path: /livez}}
        volumeMounts: [{name: data, mountPath: /data}, {name: tls, mountPath: /tls}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
END
}
# hosted_roll IMAGE [FIRST]: changes the image of the pods from number FIRST on.
hosted_roll() {
    say "$1 from pod ${2:-0} on"
    must "the change" kn patch statefulset etcd -p "spec: {
        updateStrategy: {rollingUpdate: {partition: ${2:-0}}},
        template: {spec: {containers: [{name: etcd, image: '$1'}]}}}"
    must "the rollout" kn rollout status statefulset etcd --timeout 300s
}
hosted_endpoints() { echo https://etcd-{0,1,2}.etcd.$namespace.svc:2379 | tr ' ' ,; }
hosted_ctl() {
    on 1 mainstayctl --endpoints "$(hosted_endpoints)" --cacert $hosted_pki/etcd/ca.crt \
        --cert "$dir/tls.crt" --key "$dir/tls.key" "$@"
}
hosted_hashes() { hosted_ctl endpoint hashkv --rev "$1" | cut -d, -f2 | sort -u; }
# hosted_switch PROGRAM FLAG…
hosted_switch() {
    local revision hash
    revision=$(hosted_ctl get none -w json | jq .header.revision)
    soon "the members have one hash" '^ *[0-9]+$' hosted_hashes "$revision"
    hash=$got
    say "switch to $1"
    must "the switch to $1" hosted_ctl switch "${@:2}"
    like "$1 serves" "All members serve with $1" "$(cat "$dir/output")"
    same "$1 has the same hash" "$hash" "$(hosted_hashes "$revision")"
    # A controller exits when it has failed to renew its lease for 10 s.
    sleep 12
}
hosted_control_plane() {
    on 1 sed s/:6443/:7443/ /etc/kubernetes/super-admin.conf >"$dir/hosted.conf"
    on 1 systemd-run --unit=apiserver $(on 1 sed -n 's/^    - \(kube-apiserver\|--.*\)/\1/p' \
        /etc/kubernetes/manifests/kube-apiserver.yaml | grep -v etcd-servers) --secure-port=7443 \
        --etcd-servers="$(hosted_endpoints)" --etcd-{certfile="$dir/tls.crt",keyfile="$dir/tls.key"} \
        --etcd-compaction-interval=0
    must "the API server" until_true 120 k --kubeconfig "$dir/hosted.conf" get --raw /readyz
    on 1 systemd-run --unit=controllers kube-controller-manager --kubeconfig "$dir/hosted.conf" \
        --secure-port=0
    witness 1 "$dir/hosted.conf"
}

step_statefulset() {
    local release old unit new=${image/etcd:/migration/etcd:}
    prepare_workloads
    for release in ${FROM:-3.5 3.6 3.7}; do
        namespace=hosted${release/./} old=localhost/hosted/etcd:$release
        add_programs "$("$repository/scripts/etcd" "$release")/etcd"
        image hosted "" "$old"
        must "etcd's image" on 1 ctr -n k8s.io images import "$dir/images/hosted.tar"
        must "a namespace" k create namespace "$namespace"
        must "a certificate" hosted_certificate
        must "the StatefulSet" hosted_store "$old"
        hosted_roll "$old"
        must "a user" hosted_ctl user add root --no-password
        must "authentication" hosted_ctl auth enable
        hosted_control_plane
        hosted_roll "$new" 1
        like "a switch halfway" 'nothing has changed.*etcd-0' "$(hosted_ctl switch 2>&1)"
        hosted_roll "$old"
        hosted_roll "$new"
        hosted_switch Mainstay
        hosted_switch etcd --back
        hosted_switch Mainstay
        testify 1
        for unit in controllers apiserver; do
            on 1 systemctl is-active $unit >/dev/null || on 1 tail -n 20 /var/log/$unit.log
            same "$unit: no exit" active "$(on 1 systemctl is-active $unit)"
            on 1 systemctl stop $unit
        done
        must "the deletion" k delete namespace "$namespace" --wait=false
    done
}
