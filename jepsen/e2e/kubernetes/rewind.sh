#!/usr/bin/env bash
# Starts a control plane with encryption at rest for rewind.py, and for one seed of bad_days.py.
#
# SEEDS="1 2 3" runs only bad_days.py, with these seeds.
# ENCRYPTED='*.*' encrypts everything, not only Secrets and ConfigMaps, and runs only rewind.py.
set -uo pipefail
. "$(dirname "$0")/../../harness/kubernetes.sh"
setup "$@"
needs_kubernetes
export ENCRYPTED=${ENCRYPTED:-'secrets", "configmaps'}
cat >encryption.yaml <<END
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
- resources: ["$ENCRYPTED"]
  providers: [{aescbc: {keys: [{name: first, secret: $(openssl rand -base64 32)}]}}]
END
# The tests decide when the history is compacted.
apiserver_flags=(--encryption-provider-config=encryption.yaml --etcd-compaction-interval=0)
controllers_flags=(--kube-api-qps=200 --kube-api-burst=200 --leader-elect=false
    --horizontal-pod-autoscaler-sync-period=1s --pvclaimbinder-sync-period=2s)
control_plane 1 apiserver controllers
PATH=$bin:$PATH
if [ -z "${SEEDS:-}" ] && needs rewind.py helm; then
    python3 "$here/rewind.py" "$bin"
    same "rewind.py: exit code" 0 $?
fi
if [ "$ENCRYPTED" != '*.*' ]; then
    python3 "$here/bad_days.py" "$bin" ${SEEDS:-1}
    same "bad_days.py: exit code" 0 $?
fi
same "no part has exited" "" "$(dead_parts)"
verdict
