#!/usr/bin/env bash
# Lints the Helm chart and installs it on a real API server. With no nodes, neither pods nor hooks
# can run: `scripts/long/kubeadm-check chart` tests the pods, and tools/setup.sh tests the hooks'
# commands.
set -uo pipefail
. "$(dirname "$0")/../../harness/kubernetes.sh"
setup "$@"
needs_kubernetes
needs "the chart" helm promtool || {
    verdict
    exit
}
chart=$repository/scripts/chart
all=(--set archive.url=s3://a/new,archive.secret=s,archive.expireSecret=e,auth.enabled=true
    --set restore.url=s3://a/old,restore.secret=s,networkPolicy.enabled=true)
for source in helm cert-manager secrets; do
    like "lint with $source" ' 0 chart.s. failed' \
        "$(helm lint --strict "$chart" "${all[@]}" \
            --set monitoring.enabled=true,tls.source=$source 2>&1)"
done
helm template a "$chart" --set monitoring.enabled=true -s templates/monitoring.yaml |
    sed -n '/^  groups:/,/^---/s/^  //p' >rules.yml
like "the release has all rules" \
    "SUCCESS: $(grep -c -- '- alert:' "$chart/files/alerts.yml") rules" \
    "$(promtool check rules rules.yml 2>&1)"

control_plane 1 apiserver
until_true 60 kubectl label namespace default pod-security.kubernetes.io/warn=restricted ||
    die "no namespace"
install() { helm install a "$chart" --no-hooks "${all[@]}" "$@" 2>&1; }
change() { helm upgrade a "$chart" --no-hooks --reuse-values "$@" 2>&1; }
certificates() { kubectl get secret a-{ca,peer-ca,server,peer,client-root} -o 'jsonpath={..data}'; }
like "the installation, without a warning" '^NAME: a.*STATUS: deployed' "$(install)"
like "the first installation may bootstrap" 'ETCD_FOUNDER: a-0' "$(helm get hooks a)"
helm get hooks a | kubectl create --dry-run=server --warnings-as-errors -f - >/dev/null
same "the hooks are valid and restricted" 0 $?
before=$(certificates)
echo 'flags: {quota-backend-bytes: 8000000000}' >values.yaml
like "an upgrade" 'STATUS: deployed' "$(change --set 'members=5,tls.clients={shop}' -f values.yaml)"
same "it keeps the certificates" "${before:?}" "$(certificates)"
like "a large number stays one" 'bytes=8000000000' "$(kubectl get statefulset a -o yaml)"
same "no member has the key of root" 0 "$(kubectl get statefulset a -o yaml | grep -c client-root)"

# A local member gets the chart's files.
change --set 'tls.gatewayClients={proxy}' >/dev/null
for file in {server,client-shop,gateway-proxy}/{ca.crt,tls.crt,tls.key}; do
    kubectl get secret "a-${file%/*}" -o json |
        jq -j --arg name "${file#*/}" '.data[$name] | @base64d' >"${file/\//-}"
done
mount_list() { kubectl get configmap a-revoked -o 'jsonpath={.data.serials}' >serials; }
call() {
    curl -sS --cacert server-ca.crt --cert "$1-tls.crt" --key "$1-tls.key" "$url/v3/$2" -d "$3" 2>&1
}
mount_list
url=https://localhost:$(free_port)
"$server" --data-dir local --{listen,advertise}-client-urls="$url" --client-crl-file serials \
    --listen-peer-urls "http://localhost:$(free_port)" --trusted-ca-file server-ca.crt \
    --client-cert-auth --cert-file server-tls.crt --key-file server-tls.key 2>local.log &
soon "a client is served" header call client-shop auth/user/add '{"name":"root","password":"r"}'
call client-shop auth/user/grant '{"user":"root","role":"root"}' >/dev/null
call client-shop auth/enable {} >/dev/null
serial=$(openssl x509 -in client-shop-tls.crt -noout -serial)
change --set-string "tls.revoked={${serial#*=}}" >/dev/null && mount_list
like "a revoked one is not" '^curl: ' "$(call client-shop kv/range {})"
like "a gateway's client logs in" token \
    "$(call gateway-proxy auth/authenticate '{"name":"root","password":"r"}')"
kill $!
same "an upgrade may not bootstrap" 0 "$(helm get hooks a | grep -c FOUNDER)"
while read -r value reason; do like "$value is rejected" "Error.*$reason" "$(change --set "$value")"; done <<'END'
members=0 must be one of
members=2 must be one of
replicas=5 not allowed
flags.force-new-cluster=true lose the quorum
flags.data-dir=/tmp lose the quorum
tls.source=secrets cannot change
storage.size=1Gi cannot change
restore.url=s3://a/other has data
restore.at=7 has data
archive.url=s3://a/old/ must differ
END

status() { kubectl patch "$1" --subresource status --type merge -p "status: $2" >/dev/null; }
{
    kubectl create serviceaccount default
    kubectl run a-4 --image none
} >/dev/null 2>&1
status statefulset/a '{replicas: 5, readyReplicas: 3}'
like "a broken last pod can be corrected" 'STATUS: deployed' "$(change --set image=b)"
status pod/a-4 '{conditions: [{type: Ready, status: "True"}]}'
like "a restart that the quorum cannot afford" 'lose the quorum' "$(change --set image=c)"
like "a change without a restart" 'STATUS: deployed' "$(change --set archive.keep=1d)"
like "consent to the downtime" 'STATUS: deployed' "$(change --set image=c,allowDowntime=true)"
kubectl create configmap a-bootstrap --from-literal ETCD_FOUNDER=a-0 >/dev/null
like "an unfinished installation keeps its source" 'has data' "$(change --set restore.at=7)"
kubectl delete configmap a-bootstrap >/dev/null

kubectl create -f - >/dev/null <<'END'
kind: PersistentVolumeClaim
apiVersion: v1
metadata: {name: data-a-1}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
END
helm uninstall a >/dev/null
like "old volumes keep their number of members" 'members cannot change' "$(install --set members=1)"
like "an installation on old volumes" 'STATUS: deployed' "$(install --set members=5)"
same "it may not bootstrap" 0 "$(helm get hooks a | grep -c FOUNDER)"
verdict
