#!/usr/bin/env bash
# Everyday kubectl operations on a real control plane with three members. lists.py additionally
# checks the apiserver's resource version guarantees.
set -uo pipefail
. "$(dirname "$0")/../../harness/kubernetes.sh"
setup "$@"
needs_kubernetes
apiserver_flags=(--etcd-compaction-interval=10s --event-ttl=15s)
controllers_flags=(--kube-api-qps=200 --kube-api-burst=200)
control_plane 3

k() { kubectl -n shop "$@"; }
count() { k get "$@" -o name | wc -l; }
keys() { c get --prefix --keys-only "$1" | grep "${2:-.}" | wc -l; }
# eventually WHAT EXPECTED COMMAND…: like `soon`, but compares for equality and allows two minutes,
# because controllers are slow on a busy machine.
eventually() {
    local end=$((SECONDS + 120))
    until
        got=$("${@:3}" 2>&1)
        [ "$got" = "$2" ] || [ $SECONDS -ge $end ]
    do sleep 1; done
    same "$1" "$2" "$got"
}

{
    kubectl create namespace shop && k create deployment web --image=web:1 --replicas=5 &&
        k expose deployment web --port 80
} >/dev/null || die "kubectl creates a deployment and a service"
eventually "a deployment makes pods" 5 count pods
eventually "the scheduler finds no node for them" "$(lines Unschedulable{,,,,} | xargs)" k get \
    pods -o 'jsonpath={..conditions[0].reason}'
like "events are stored" '^[1-9]' "$(keys /registry/events/shop/)"
k set image deployment/web web=web:2 >/dev/null
eventually "a rollout makes a second replica set" 2 count replicasets
k delete deployment web >/dev/null
eventually "the garbage collector deletes what the deployment owned" 0 count pods,replicasets

k create secret generic key --from-literal=a=b >/dev/null
same "a secret" Yg== "$(k get secret key -o 'jsonpath={.data.a}')"
head -c 1000000 /dev/urandom >large
k create secret generic large --from-file=a=large >/dev/null
same "a secret of 1 MB" "$(sha256sum <large)" "$(k get secret large -o 'jsonpath={.data.a}' |
    base64 -d | sha256sum)"

kubectl apply -f - >/dev/null <<END
{"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "things.example.com"}, "spec": {
 "group": "example.com", "scope": "Namespaced", "names": {"plural": "things", "kind": "Thing"}, "versions": [{"name": "v1", "served": true,
 "storage": true, "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}]}}
END
eventually "a custom resource is established" True \
    kubectl get crd things.example.com \
    -o 'jsonpath={.status.conditions[?(@.type=="Established")].status}'
python3 "$here/lists.py" "$bin"
same "lists.py: exit code" 0 $?

eventually "events expire with their leases" 0 keys /registry/events/shop/
kubectl delete namespace shop --timeout 120s >/dev/null
same "a deleted namespace leaves no key" 0 "$(keys /registry/ /shop)"
same "the apiserver is ready at the end" ok "$(kubectl get --raw /readyz)"
same "no part has ended" "" "$(dead_parts)"
verdict "everyday work with kubectl"
