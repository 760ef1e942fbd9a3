# A real Kubernetes control plane on top of $server, with kubeadm's certificates and flags. It
# listens on free loopback ports, needs no root, and has no nodes, so pods stay pending. The
# Kubernetes binaries come from $K8S_BIN or PATH.
#
#   . "$(dirname "$0")/../../harness/kubernetes.sh"   also sources harness.sh
#   setup "$@"
#   needs_kubernetes                     skips the test if a binary is missing
#   apiserver_flags=(--event-ttl=15s)    also member_flags, controllers_flags and scheduler_flags
#   control_plane 3                      three members, then apiserver, controllers and scheduler
#   control_plane 1 apiserver            or only the listed parts
#
# After that, kubectl, "$mainstayctl" and "$etcdctl" work without options, and Python can import
# apiserver.py. `c` and `e` use all members, or member $at. The members have the IDs 1 to 3, and the
# other parts use their names as IDs, so `alive scheduler` and `crash apiserver` work and their logs
# are in $dir/NAME.log. Restart a member with `start ID`, and another part with `start_part NAME`.
. "$(dirname "${BASH_SOURCE[0]}")/harness.sh"

PATH=${K8S_BIN:+$(realpath -m "$K8S_BIN"):}$PATH
export PYTHONPATH=$repository/jepsen/harness PYTHONDONTWRITEBYTECODE=1
kubernetes_programs=(kube-apiserver kube-controller-manager kube-scheduler kubeadm kubectl)
kubernetes_packages=(kubernetes-{server,client}=1.34.3) # of conda-forge; CI installs these
member_flags=() apiserver_flags=() controllers_flags=() scheduler_flags=()

needs_kubernetes() { needs "${script##*/}" "${kubernetes_programs[@]}" || {
    verdict
    exit
}; }

# control_plane SIZE [PART…]: starts the store and these parts, and waits until they work.
control_plane() {
    local part parts=("${@:2}")
    [ $# -gt 1 ] || parts=(apiserver controllers scheduler)
    kubeadm_files
    start_store "$1"
    for part in "${parts[@]}"; do start_part "$part"; done
}

# kubeadm_files: runs kubeadm to generate the certificates in $pki, and kubeconfigs for the
# administrator and for each part.
kubeadm_files() {
    pki=$dir/pki apiserver_port=$(free_port)
    cat >"$dir/kubeadm.yaml" <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: $advertised, bindPort: $apiserver_port}
nodeRegistration: {name: localhost, criSocket: "unix:///none"}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $(kubeadm version -o short)
certificatesDir: "$pki"
apiServer: {certSANs: [127.0.0.1]}
END
    {
        kubeadm init phase certs all --config "$dir/kubeadm.yaml" &&
            kubeadm init phase kubeconfig all --config "$dir/kubeadm.yaml" --kubeconfig-dir "$dir"
    } >"$dir/kubeadm.log" 2>&1 || die "kubeadm makes no certificates"
    sed -i "s|https://$advertised:|https://127.0.0.1:|" "$dir"/*.conf
    export KUBECONFIG=$dir/super-admin.conf KUBECACHEDIR=$dir/kubectl-cache
}
# Kubernetes refuses to advertise a loopback address, so we use one from TEST-NET-1. Nothing ever
# connects to it.
advertised=192.0.2.1

# start_store SIZE: starts the members as kubeadm's static pods do.
start_store() {
    local id by_release=(--feature-gates=InitialCorruptCheck=true
        --watch-progress-notify-interval=5s)
    [[ $("$server" --version) != "etcd Version: 3.5."* ]] ||
        by_release=(--experimental-{initial-corrupt-check=true,watch-progress-notify-interval=5s})
    scheme=https
    cluster "$1" --cert-file "$pki/etcd/server.crt" --key-file "$pki/etcd/server.key" \
        --peer-cert-file "$pki/etcd/peer.crt" --peer-key-file "$pki/etcd/peer.key" \
        --{,peer-}client-cert-auth=true --{,peer-}trusted-ca-file="$pki/etcd/ca.crt" \
        --snapshot-count=10000 "${by_release[@]}" "${member_flags[@]}"
    export ETCDCTL_ENDPOINTS= ETCDCTL_CACERT=$pki/etcd/ca.crt
    export ETCDCTL_CERT=$pki/etcd/healthcheck-client.crt \
        ETCDCTL_KEY=$pki/etcd/healthcheck-client.key
    for id in $(seq "$1"); do ETCDCTL_ENDPOINTS+=${ETCDCTL_ENDPOINTS:+,}${clients[$id]}; done
}
# Override the functions of harness.sh, because the tools reject --endpoints when ETCDCTL_ENDPOINTS
# is set too.
e() { ETCDCTL_ENDPOINTS=$(endpoint) "$etcdctl" --command-timeout 10s --dial-timeout 10s "$@"; }
c() { ETCDCTL_ENDPOINTS=$(endpoint) "$mainstayctl" "$@"; }
endpoint() { if [ -n "${at:-}" ]; then echo "${clients[$at]}"; else echo "$ETCDCTL_ENDPOINTS"; fi; }

# start_part NAME: starts apiserver, controllers or scheduler, and aborts the test unless it works
# within three minutes.
start_part() {
    local part=$1 member client peer pid works
    case $part in
    apiserver)
        spawn apiserver ${through:-} kube-apiserver --bind-address=127.0.0.1 \
            --secure-port="$apiserver_port" \
            --advertise-address=$advertised --endpoint-reconciler-type=none \
            --service-cluster-ip-range=10.96.0.0/12 \
            --authorization-mode=Node,RBAC --enable-admission-plugins=NodeRestriction \
            --allow-privileged \
            --etcd-servers="$ETCDCTL_ENDPOINTS" --etcd-cafile="$pki/etcd/ca.crt" \
            --etcd-certfile="$pki/apiserver-etcd-client.crt" \
            --etcd-keyfile="$pki/apiserver-etcd-client.key" \
            --client-ca-file="$pki/ca.crt" --tls-cert-file="$pki/apiserver.crt" \
            --tls-private-key-file="$pki/apiserver.key" \
            --requestheader-client-ca-file="$pki/front-proxy-ca.crt" \
            --requestheader-allowed-names=front-proxy-client \
            --requestheader-username-headers=X-Remote-User \
            --requestheader-group-headers=X-Remote-Group \
            --requestheader-extra-headers-prefix=X-Remote-Extra- \
            --service-account-issuer=https://kubernetes.default.svc.cluster.local \
            --service-account-key-file="$pki/sa.pub" \
            --service-account-signing-key-file="$pki/sa.key" "${apiserver_flags[@]}"
        works=(kubectl --request-timeout 5s get --raw /readyz)
        ;;
    controllers)
        spawn controllers ${through:-} kube-controller-manager \
            --kubeconfig="$dir/controller-manager.conf" --secure-port=0 \
            --root-ca-file="$pki/ca.crt" --service-account-private-key-file="$pki/sa.key" \
            --use-service-account-credentials \
            --cluster-signing-cert-file="$pki/ca.crt" --cluster-signing-key-file="$pki/ca.key" \
            --flex-volume-plugin-dir="$dir/flex" "${controllers_flags[@]}"
        # No pod can be created before the controllers have made this account.
        works=(kubectl --request-timeout 5s get serviceaccount default)
        ;;
    scheduler)
        spawn scheduler ${through:-} kube-scheduler --kubeconfig="$dir/scheduler.conf" \
            --secure-port=0 "${scheduler_flags[@]}"
        works=(kubectl --request-timeout 5s -n kube-system get lease kube-scheduler)
        ;;
    *) die "a control plane has no part called $part" ;;
    esac
    # Poll slowly, because each kubectl call takes CPU away from the part that is starting.
    until_true 180 eval '[ -n "$(dead_parts)" ] || "${works[@]}" || ! sleep 0.5' &&
        [ -z "$(dead_parts)" ] || die "the $part did not start"
}
# dead_parts: prints the IDs of the members and other parts that have exited unexpectedly.
dead_parts() {
    local id
    for id in "${!pids[@]}"; do alive "$id" || echo "$id"; done
}
