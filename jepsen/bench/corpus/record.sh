#!/usr/bin/env bash
# Records what a real Kubernetes control plane writes to its store while it starts 2,100 pods on 50
# nodes. fleet.py plays the users and the kubelets. It takes about five minutes, and needs the
# programs that jepsen/harness/kubernetes.sh names.
#
# Use: record.sh PROGRAMS OUT [PODS]      PROGRAMS is the folder of Mainstay's programs. The store
#                                         is etcd.
#
# OUT/history.db is a backup with the whole history. OUT/events.bin has all events in the order of
# their revisions: the length of the key, the key, the length of the value, and the value. Lengths
# have 32 bits, little-endian. A deletion has the length 0xffffffff.
set -uo pipefail
out=$(realpath -m "${2:?see the head of this file}") pods=${3:-2100}
. "$(dirname "$0")/../../harness/kubernetes.sh"
setup "$1"
needs_kubernetes
server=$etcd
apiserver_flags=(--etcd-compaction-interval=0)
# The machine is busy, which must not cost anyone the leadership.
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
