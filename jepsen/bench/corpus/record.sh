#!/usr/bin/env bash
# Records what a real Kubernetes control plane writes to etcd while it starts 2,100 pods on 50
# nodes. fleet.py stands in for the users and the kubelets. This takes about five minutes, and needs
# the Kubernetes programs listed in jepsen/harness/kubernetes.sh.
#
# Use: record.sh PROGRAMS OUT [PODS]
# PROGRAMS is the folder with Mainstay's programs. The harness requires it, although the recording
# runs on etcd.
#
# OUT/history.db is a backup with the whole history. OUT/events.bin has one record per event, in
# revision order: key length, key, value length, value. Lengths are little-endian 32-bit integers,
# and a value length of 0xffffffff marks a delete.
set -uo pipefail
out=$(realpath -m "${2:?see the head of this file}") pods=${3:-2100}
. "$(dirname "$0")/../../harness/kubernetes.sh"
setup "$1"
needs_kubernetes
server=$etcd
apiserver_flags=(--etcd-compaction-interval=0)
# Long leases keep the scheduler and the controllers from losing their leadership on a busy machine.
scheduler_flags=(--kube-api-{qps,burst}=200
    --leader-elect-{lease-duration=120s,renew-deadline=100s})
controllers_flags=("${scheduler_flags[@]}")
control_plane 1

python3 "$here/fleet.py" 50 "$pods" || die "the pods start"
for part in scheduler controllers apiserver; do crash $part; done
mkdir -p "$out"
e snapshot save "$out/history.db" >/dev/null 2>&1 && e put /end '' >/dev/null ||
    die "etcd makes a backup"
exec 3< <(exec "$etcdctl" watch --prefix / --rev 1 -w json)
python3 "$here/events.py" <&3 >"$out/events.bin"
status=$?
kill $!
[ $status = 0 ] || die "the watch has all events"
ls -l "$out"
