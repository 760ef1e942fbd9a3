#!/usr/bin/env bash
# Tests `--decode`, `du` and `undelete` of mainstayctl on the objects of a real control plane, which
# stores custom resources as CBOR, encrypts ConfigMaps and keeps Leases in a second cluster.
#
# STAY=SECONDS waits that much longer before checking that restored objects still exist (default: 0,
# since `undelete` itself watches them for 10 s).
set -uo pipefail
. "$(dirname "$0")/../../harness/kubernetes.sh"
setup "$@"
needs_kubernetes
cat >encryption.yaml <<END
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
- resources: [configmaps]
  providers: [{aescbc: {keys: [{name: first, secret: $(openssl rand -base64 32)}]}}]
END
apiserver_flags=(--encryption-provider-config=encryption.yaml
    --feature-gates=CBORServingAndStorage=true)
controllers_flags=(--leader-elect=false --kube-api-qps=200 --kube-api-burst=200)
kubeadm_files
start_store 1
start leases "${cluster_flags[@]}"
use 1
apiserver_flags+=("--etcd-servers-overrides=coordination.k8s.io/leases#${clients[leases]}")
start_part apiserver
start_part controllers
k() { kubectl -n shop "$@"; }
revision() { c get a -w json | jq .header.revision; }
# uids ARGUMENT…: lists the objects that `kubectl get` finds, with their UID and deletionTimestamp.
uids() {
    kubectl get "$@" -o json | jq \
        -r '.items[] | "\(.kind) \(.metadata | "\(.name) \(.uid) \(.deletionTimestamp)")"' | sort
}
kinds=statefulsets,deployments,replicasets,controllerrevisions,pods,pvc,secrets,configmaps
kinds+=,serviceaccounts,services,things,rolebindings

kubectl apply -f "$here/objects/cluster.yaml" >/dev/null &&
    kubectl wait --for condition=established crd/things.example.com >/dev/null &&
    until_true 30 k apply -f "$here/objects/shop.yaml" || die "the objects are rejected"
printf '{"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s%s"}}' {1..110} |
    k create -f - >/dev/null
kubectl create deployment other --image other:1 --replicas 2 >/dev/null
kubectl create deployment front --image front:1 >/dev/null
kubectl create deployment kept --image kept:1 >/dev/null
kubectl create secret generic taken >/dev/null
soon "the controllers make pods" '^4$' eval 'k get pods -o name | wc -l'
soon "the claims are bound" '^Bound Bound$' k get pvc -o 'jsonpath={.items[*].status.phase}'

# -- Reading

soon "the API server returns its lease" apiserver- kubectl -n kube-system get leases
like "the second cluster has it" apiserver- \
    "$(at=leases c get --prefix --keys-only /registry/leases/)"
same "the first cluster has none" "" "$(c get --prefix --keys-only /registry/leases/)"

same "all objects decode to what the API server returns" \
    "CBOR JSON encrypted (aescbc, key first) protobuf" \
    "$(c get --prefix /registry/ --decode --show-secrets -w json |
        python3 "$here/objects/compare.py")"
like "YAML" \
    $'protobuf\n# last recorded change: 2[^\n]* by kube.*\nkind: Deployment\n.*image: "web:1"' \
    "$(c get /registry/deployments/shop/web --decode)"
before=$(revision)
k set image deployment/web web=web:2 >/dev/null
sed 's/hunter2/hunter3/' "$here/objects/shop.yaml" | k apply -l changes=yes -f - >/dev/null
k patch thing first --type merge -p '{"spec": {"size": 2}}' >/dev/null
like "history names the author and the field" \
    $'changed +Deployment shop/web  by kubectl-set\n +~ spec.template.spec.containers.web..image: web:1 → web:2' \
    "$(c history /registry/deployments/shop/web --decode --from $((before + 1)))"
changes=$(c diff --namespace shop --from "$before" --decode)
like "diff reads CBOR" $'Thing shop/first  by kubectl-patch\n +~ spec.size: 1 → 2' "$changes"
like "diff hides a secret" '~ data.password: <redacted 7 B> → <redacted 7 B>' "$changes"
for command in "get /registry/secrets/shop/login" "history /registry/secrets/shop/login" \
    "diff /registry/secrets/ --from $before"; do
    for format in simple json; do
        same "$command as $format hides secrets" 0 "$(c $command --decode -w $format |
            grep -c 'hunter\|aHVudGVy')"
    done
    like "$command shows them on request" aHVudGVyMw "$(c $command --decode --show-secrets)"
done
like "du by resource" $'\nsecrets +112 ' "$(c du --top 0)"
like "du by namespace" $'^NAMESPACE [^\n]*\nshop [^\n]*\ntotal ' \
    "$(c du --namespace shop --by namespace)"
soon "the rollout has begun" '^5$' eval 'k get pods -o name | wc -l'

# -- Deleting

# No controller removes this finalizer, so the namespace stays in Terminating.
k patch thing first --type merge -p '{"metadata": {"finalizers": ["example.com/held"]}}' >/dev/null
inside=$(uids -n shop $kinds) others=$(uids deployments,replicasets,pods) intact=$(revision)
kubectl delete clusterrolebinding revoked >/dev/null
kubectl delete namespace shop --wait=false >/dev/null
kubectl delete deployment other >/dev/null
kubectl delete pods -l app=kept >/dev/null
kubectl delete secret taken >/dev/null
kubectl create secret generic taken >/dev/null
kubectl delete deployment front --cascade=foreground --timeout 60s >/dev/null
soon "the namespace loses its secrets" '^0$' eval 'k get secrets -o name | wc -l'
soon "the deletion has reached the custom resource" 'Z$' k get thing first \
    -o 'jsonpath={.metadata.deletionTimestamp}'
soon "the garbage collector has worked" '^0$' eval \
    'kubectl get pods,replicasets -l app!=kept -o name | wc -l'

like "history shows the start of a deletion" 'deleting +Namespace shop' \
    "$(c history --namespace shop --decode)"
like "--raw knows no objects" 'put back +key +/registry/secrets/shop/login' \
    "$(c undelete /registry/secrets/shop/login --raw --dry-run)"
like "an object needs its namespace" \
    'its namespace is deleted; use --namespace shop.*cannot be put back' \
    "$(c undelete /registry/secrets/shop/login 2>&1)"
like "a point during a deletion is too late" 'Thing .*name an earlier point.*cannot be put back' \
    "$(c undelete --prefix /registry/example.com/ --at "$(revision)" --yes 2>&1)"
like "an object needs its owner" 'its owner Deployment other is gone' \
    "$(c undelete --prefix /registry/replicasets/default/other --at "$intact" --yes 2>&1)"
like "a wide plan points out cluster-wide objects" \
    'Check these writes:.*revoked: it grants the ClusterRole cluster-admin' \
    "$(c undelete --prefix /registry/clusterrolebindings/ --at "$intact" --dry-run 2>&1)"
like "without a terminal, it needs --yes" \
    'put back +StatefulSet +shop/db.*nothing was changed.*--yes' \
    "$(c undelete --namespace shop --verbose 2>&1 </dev/null)"
like "at a terminal, it asks" 'Put back [0-9]+ objects\? .y/N.*nothing was changed' \
    "$(echo n | script -qec "'$mainstayctl' undelete --namespace shop" /dev/null)"
# Recreate a namespace while `undelete` waits at its prompt. We use a different key prefix so that
# no controller interferes.
answer_late() {
    until_true 30 grep -q 'y/N' late.out
    c put /elsewhere/namespaces/late "$(late 2 '')" >/dev/null
    echo y
}
late() {
    echo '{"apiVersion":"v1","kind":"Namespace","metadata":{"name":"late","uid":"'"$1\"$2"'}}'
}
for mark in '' ',"deletionTimestamp":"2030-01-01T00:00:00Z"'; do c put /elsewhere/namespaces/late "$(late 1 "$mark")" >/dev/null; done
answer_late | script -qec "'$mainstayctl' undelete --namespace late /elsewhere" /dev/null >late.out
like "an outdated plan is not carried out" 'plan is outdated.*"uid":"2"' "$(
    cat late.out
    c get /elsewhere/namespaces/late
)"
same "nothing was written yet" 0 "$(k get secrets -o name | wc -l)"

# -- Restoring

c undelete --namespace shop --verbose --yes >shop.out 2>&1 &
shop=$!
c undelete /registry/deployments/default/front --yes >front.out 2>&1
code=$?
same "after a deletion in the foreground, an object stays with its dependents" \
    "0 Put back 3 objects." "$code $(grep '^Put back' front.out)"
c undelete --namespace default --at "$intact" --overwrite --verbose --yes >default.out 2>&1
like "objects come back in a namespace that exists" 'put back +Deployment +default/other' \
    "$(cat default.out)"
like "a replaced pod stays deleted" 'skip +Pod +default/kept[^ ]* +its controller decides' \
    "$(cat default.out)"
like "a new object is never overwritten" \
    'leave out +Secret +default/taken +a new object has its name' "$(cat default.out)"
wait $shop
code=$?
same "the namespace comes back: $(tail -n 5 shop.out)" 0 $code
like "a deletion that is going on is stopped" \
    'The deletion has stopped.*overwrite +Thing +shop/first' "$(cat shop.out)"
like "events are left out" 'skip +Event +shop/' "$(cat shop.out)"
sleep "${STAY:-0}"
same "every object has its old UID" "$inside" "$(uids -n shop $kinds)"
same "a Deployment and its ReplicaSet have their old UIDs" \
    "$(grep -E '^(Dep|Rep).* other' <<<"$others")" "$(uids deployments,replicasets | grep other)"
soon "the volumes are bound again" '^Bound Bound$' kubectl get pv \
    -o 'jsonpath={.items[*].status.phase}'
same "an encrypted object is readable" blue \
    "$(k get configmap settings -o 'jsonpath={.data.colour}')"
like "a revoked binding stays deleted" NotFound "$(kubectl get clusterrolebinding revoked 2>&1)"
like "a repetition changes nothing" 'No object needs a write' \
    "$(c undelete --namespace shop --at "$intact" 2>&1)"

# Run the next two undeletes concurrently, because each spends a while watching its result.
k delete thing first --wait=false >/dev/null
c undelete /registry/example.com/things/shop/first >thing.out 2>&1 &
thing=$!
# The Job is finished and has a TTL of 0, so its controller deletes it whenever it appears.
kubectl apply -f "$here/objects/job.yaml" >/dev/null
soon "the job is gone" NotFound kubectl get job brief
c undelete /registry/jobs/default/brief >job.out 2>&1
code=$?
like "the command fails if an object does not stay" \
    '^1 .*Job default/brief: Kubernetes has deleted it again' "$code $(cat job.out)"
wait $thing
code=$?
same "the deletion of one object is stopped" "0 " \
    "$code $(k get thing first -o 'jsonpath={.metadata.deletionTimestamp}')"

# This time the deletion completes and the history is compacted, so only the archive still has the
# objects.
spawn archiver "$mainstayctl" archive run --to "file://$dir/archive" --interval 200ms
k patch thing first --type merge -p '{"metadata": {"finalizers": null}}' >/dev/null
until_true 30 c archive status --from "file://$dir/archive" || die "there is no archive"
inside=$(uids -n shop $kinds)
kubectl delete namespace shop --timeout 90s >/dev/null
c put marker after >/dev/null
c compaction "$(revision)" >/dev/null
like "compacted history is named" 'no recent deletion.*--archive' \
    "$(c undelete --namespace shop --yes 2>&1)"
c undelete --namespace shop --archive "file://$dir/archive" --yes >shop.out 2>&1
code=$?
same "the namespace comes back from an archive: $(tail -n 5 shop.out)" 0 $code
sleep "${STAY:-0}"
same "every object from the archive has its old UID" "$inside" "$(uids -n shop $kinds)"
verdict
