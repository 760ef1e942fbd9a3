#!/usr/bin/env bash
# Checks that mainstayctl accepts kubectl's resource names, and that `undelete` restores a
# CustomResourceDefinition together with its objects.
set -uo pipefail
. "$(dirname "$0")/../../harness/kubernetes.sh"
setup "$@"
needs_kubernetes
control_plane 1 apiserver
kubectl create --validate=false -f - >/dev/null <<'END'
kind: CustomResourceDefinition
apiVersion: apiextensions.k8s.io/v1
metadata: {name: things.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: things, kind: Thing, shortNames: [th]}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
END
echo '{"apiVersion": "example.com/v1", "kind": "Thing", "metadata": {"name": "a"}}' >thing.json
{ kubectl create namespace shop &&
    kubectl -n shop create deployment web --image web; } >/dev/null &&
    until_true 60 kubectl -n shop create --validate=false -f thing.json || die "no objects"

like "get" 'kind: Deployment' "$(c get deploy/web -n shop --decode)"
like "history" 'created +Thing shop/a' "$(c history th/a -n shop --decode)"
like "diff" 'created +Namespace shop' "$(c diff ns/shop --from 1 --decode)"
for command in get history du undelete "diff --from 1"; do
    like "$command of an unknown object" 'Error: ' "$(c $command deploy/wbe -n shop 2>&1)"
done
like "an unknown type" 'no resource type' "$(c history depoly/web -n shop 2>&1)"
like "an unknown namespace" 'Error: .*shpo' "$(c history -n shpo 2>&1)"
like "a forgotten namespace" 'Error: .*deployments/default/web' "$(c history deploy/web 2>&1)"
c put jobs/nightly plain >/dev/null
like "an ordinary key stays one" 'created.* jobs/nightly' "$(c history jobs/nightly)"
for name in $(kubectl api-resources --verbs=watch --no-headers |
    awk '{ print $1, $NF; if (NF == 5) print $2 }' | tr , ' '); do
    like "the type $name" 'does not exist' "$(c get "$name/none" -n shop 2>&1)"
done

kubectl delete crd things.example.com >/dev/null
like "undelete" 'Put back 2 objects' "$(c undelete --yes crd/things.example.com 2>&1)"
soon "the object is back" '^thing.example.com/a$' kubectl -n shop get things -o name
verdict
