#!/usr/bin/env bash
# Starts a control plane with encryption at rest for rewind.py.
#
# ENCRYPTED='*.*' encrypts all resources, instead of Secrets and ConfigMaps.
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
apiserver_flags=(--encryption-provider-config=encryption.yaml)
controllers_flags=(--kube-api-qps=200 --kube-api-burst=200 --leader-elect-lease-duration=40s
    --leader-elect-renew-deadline=30s)
control_plane 1 apiserver controllers
PATH=$bin:$PATH python3 "$here/rewind.py" "$bin"
same "rewind.py: exit code" 0 $?
same "no part has exited" "" "$(dead_parts)"
verdict
