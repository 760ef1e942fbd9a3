#!/usr/bin/env bash
# Lints the Helm chart and installs it on a real API server. Its controller runs as a local
# process. There are no nodes, so `scripts/long/kubeadm-check chart` has to test the pods.
set -uo pipefail
. "$(dirname "$0")/../../harness/kubernetes.sh"
setup "$@"
# The controller has a fixed port.
isolate
needs_kubernetes
needs "the chart" helm promtool || {
    verdict
    exit
}
chart=$repository/scripts/chart
all=(--set archive.url=s3://a/new,archive.secret=s,archive.expireSecret=e,auth.enabled=true
    --set restore.url=s3://a/old,restore.secret=s,networkPolicy.enabled=true
    --set 'readReplicas=2,commonLabels.team=shop,extraEnv[0].name=TZ,extraEnv[0].value=UTC')
for source in chart cert-manager secrets; do
    render() { helm template a "$chart" "${all[@]}" --set tls.source=$source "$@"; }
    same "two renderings with $source" "$(render)" "$(render --is-upgrade --no-hooks)"
    like "lint with $source" ' 0 chart.s. failed' \
        "$(helm lint --strict "$chart" "${all[@]}" \
            --set monitoring.enabled=true,tls.source=$source 2>&1)"
done
source=cert-manager
objects=$(render --set monitoring.enabled=true,tls.issuer.name=own \
    --set 'sidecars[0].name=logs,sidecars[0].image=shipper')
same "each object has the common labels" "" \
    "$(awk -v RS='\n---\n' '/kind:/ && !/team"?: ?"?shop/' <<<"$objects")"
same "the own issuer signs two servers and root" 3 "$(grep -c 'issuerRef: .*"own"' <<<"$objects")"
same "members and replicas have the sidecar" 2 "$(grep -c shipper <<<"$objects")"
members=$(helm template a "$chart" -s templates/members.yaml)
for needed in 'name: '{POD,NAMESPACE}',' 'MAINSTAY_SUPERVISOR, value: helm' \
    =/etc/mainstay/peer/{ca.crt,tls.crt,tls.key}; do
    like "the printed commands for recover can rely on $needed" "$needed" "$members"
done
helm template a "$chart" --set monitoring.enabled=true -s templates/monitoring.yaml |
    sed -n '/^  groups:/,/^---/s/^  //p' >rules.yml
like "the release has all rules" \
    "SUCCESS: $(grep -c -- '- alert:' "$chart/files/alerts.yml") rules" \
    "$(promtool check rules rules.yml 2>&1)"

control_plane 1 apiserver
until_true 60 kubectl label namespace default pod-security.kubernetes.io/warn=restricted ||
    die "no namespace"
# The chart is a dependency that the application has added later.
mkdir -p shop/charts
cp -r "$chart" shop/charts
echo '{apiVersion: v2, name: shop, version: 1.0.0, dependencies: [{name: mainstay, version: "*",
    alias: etcd, condition: etcd.enabled}]}' >shop/Chart.yaml
helm install shop ./shop --set etcd.enabled=false >/dev/null
same "a disabled dependency" "" "$(kubectl get statefulsets -o name)"
helm upgrade shop ./shop --set etcd.enabled=true,global.imageRegistry=mirror.example >/dev/null
like "an enabled one" 'shop-etcd .* mirror.example/mainstay' "$(kubectl get statefulsets -o wide)"
like "all values, without a warning" '^NAME: b.*deployed' "$(helm install b "$chart" "${all[@]}" 2>&1)"

# run_pod admin|courier: replaces the process of this Deployment.
run_pod() {
    [ -z "${pids[$1]:-}" ] || crash "$1"
    mkdir -p "$1.account"
    printf %s "$(kubectl create token "a-$1")" >"$1.account/token"
    printf default >"$1.account/namespace"
    kubectl config view --raw -o 'jsonpath={..certificate-authority-data}' |
        base64 -d >"$1.account/ca.crt"
    spawn "$1" env -i KUBERNETES_SERVICE_{HOST=127.0.0.1,PORT="$apiserver_port"} unshare -rm sh -ec '
        mount -t tmpfs none /var/run; mkdir -p $0; cp $1/* $0; shift; exec "$@"' \
        /var/run/secrets/kubernetes.io/serviceaccount "$1.account" "$mainstayctl" reconcile \
        --statefulset=a "$(kubectl get deployment "a-$1" -o 'jsonpath={..containers[0].args[0]}')"
}
control() {
    run_pod courier
    run_pod admin
    soon "the controller has done a round" 'Waiting: no member is ready' cat admin.log
}
may() { kubectl auth can-i --as "system:serviceaccount:default:a-$1" "${@:2}"; }
change() { helm upgrade --install a "$chart" --reuse-values "$@" 2>&1; }
certificates() { kubectl get secret a-{ca,peer-ca,server,peer,client-root} -o 'jsonpath={..data}'; }
layout() { kubectl get statefulset/a configmap/a-members -o 'jsonpath={..spec.replicas} {..data}'; }

# A chart that let Helm generate its keys has left such a CA.
openssl ecparam -name prime256v1 -genkey -noout -out old.key
openssl req -x509 -key old.key -subj /CN=a-ca -out old.crt
kubectl create secret tls a-ca --cert old.crt --key old.key >/dev/null
change >/dev/null && control
like "three blank pods may begin" '^3 .*a-2=.*JOIN":"false' "$(layout)"
before=$(certificates)
same "no account both creates and reads a secret" "no no" \
    "$(may admin create secrets) $(may courier get secret/a-client-root)"
same "no key stays in the outbox" "" "$(kubectl get secret a-outbox -o 'jsonpath={.data}')"
like "a renamed controller does nothing" fullnameOverride \
    "$(POD=my-a-admin-1 "$mainstayctl" reconcile --statefulset=a 2>&1)"
echo 'flags: {quota-backend-bytes: 8000000000}' >values.yaml
like "an upgrade" 'STATUS: deployed' "$(change -f values.yaml \
    --set 'members=5,existing=true,auth.enabled=false,tls.clients={shop},tls.gatewayClients={proxy}')"
soon "the old controller stands back" 'values have changed' cat admin.log
control
like "the list stays until there is a quorum" '^3 .*JOIN":"true' "$(layout)"
same "the certificates stay" "${before:?}" "$(certificates)"
like "a large number stays one" 'bytes=8000000000' "$(kubectl get statefulset a -o yaml)"
same "no member has the key of root" 0 \
    "$(kubectl get statefulset a -o 'jsonpath={.spec}' | grep -c client-root)"

# A local member gets the chart's files.
for file in {server,client-shop,gateway-proxy}/{ca.crt,tls.crt,tls.key}; do
    kubectl get secret "a-${file%/*}" -o json |
        jq -j --arg name "${file#*/}" '.data[$name] | @base64d' >"${file/\//-}"
done
mount_list() { kubectl get configmap a-clients -o 'jsonpath={.data.serials}' >serials; }
call() {
    curl -sS --cacert server-ca.crt --cert "$1-tls.crt" --key "$1-tls.key" "$url/v3/$2" -d "$3" 2>&1
}
same "the old CA is in use" "$(cat old.crt)" "$(cat server-ca.crt)"
mount_list
url=https://localhost:$(free_port)
"$server" --data-dir local --{listen,advertise}-client-urls="$url" --client-crl-file serials \
    --listen-peer-urls "http://localhost:$(free_port)" --trusted-ca-file server-ca.crt \
    --client-cert-auth --cert-file server-tls.crt --key-file server-tls.key 2>local.log &
local_member=$!
soon "a client is served" header call client-shop auth/user/add '{"name":"root","password":"r"}'
call client-shop auth/user/grant '{"user":"root","role":"root"}' >/dev/null
call client-shop auth/enable {} >/dev/null
serial=$(openssl x509 -in client-shop-tls.crt -noout -serial)
change --set-string "tls.revoked={${serial#*=}}" >/dev/null && control && mount_list
like "a revoked one is not" '^curl: ' "$(call client-shop kv/range {})"
like "a gateway's client logs in" token \
    "$(call gateway-proxy auth/authenticate '{"name":"root","password":"r"}')"
change --set-json 'tls.gatewayClients=[]' >/dev/null && control && mount_list
like "removing its name revokes it" '^curl: ' "$(call gateway-proxy kv/range {})"
kill $local_member
while read -r value reason; do like "$value is rejected" "Error.*$reason" "$(change --set "$value")"; done <<'END'
members=0 must be one of
members=2 must be one of
replicas=5 not allowed
flags.force-new-cluster=true lose the quorum
flags.data-dir=/tmp lose the quorum
restore.at=7 would be empty
readReplicas=6 maximum
tls.issuer.name=own needs tls.source
extraEnv[0].name=ETCD_NAME into flags
auth.enabled=true,tls.plainClients=true root needs
END

reinstall() {
    helm uninstall a
    crash admin
    # There is no garbage collector.
    kubectl delete configmap a-members
    change "$@"
} >/dev/null
reinstall --set restore.file=/tmp/a && control
change --set restore.file= >/dev/null && control
like "a forgotten restore starts no empty cluster" 'JOIN":"true' "$(layout)"

kubectl create -f - >/dev/null <<'END'
kind: PersistentVolumeClaim
apiVersion: v1
metadata: {name: data-a-1}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
END
reinstall --set members=1,restore.file=/tmp/a && control
like "old volumes get pods, and rule out a restore" '^2 .*JOIN":"true"' "$(layout)"
same "so there is no founder" 0 "$(layout | grep -c FOUNDER)"
same "a new installation keeps the certificates" "$before" "$(certificates)"
kubectl annotate pvc data-a-1 mainstay/founded=true >/dev/null
reinstall && control
like "the claim of a former cluster rules out a new one" 'JOIN":"true' "$(layout)"

# The scheduler places the members on three nodes, of which the first is large and the last drained.
crash admin
start_part scheduler
kubectl create serviceaccount default >/dev/null
for n in 0 1 2; do
    jq -n --argjson n $n '{apiVersion: "v1", kind: "Node",
        metadata: {name: "n\($n)", labels: {"kubernetes.io/hostname": "n\($n)"}},
        status: {allocatable: {cpu: [64, 1, 1][$n], memory: "8Gi", pods: 9}}}'
done | kubectl create -f - >/dev/null
kubectl taint nodes --all node.kubernetes.io/not-ready- >/dev/null
kubectl taint node n2 node.kubernetes.io/unschedulable:NoSchedule >/dev/null
kubectl get statefulset a -o json | jq 'range(3) as $n | .spec.template | .metadata.name = "a-\($n)" |
    .spec.volumes += [{name: "data"}] | . + {apiVersion: "v1", kind: "Pod"}' |
    kubectl create -f - >/dev/null
places() { kubectl get pods -o json | jq -r '[.items[] | .spec.nodeName // .status.conditions[0].reason] |
    sort | join(" ")'; }
soon "a member waits for the drained node" '^Unschedulable n0 n1$' places
kubectl taint node n2 node.kubernetes.io/unschedulable- >/dev/null
soon "and returns to it" '^n0 n1 n2$' places
verdict
