#!/usr/bin/env bash
# Replaces three members of etcd under a control plane whose apiserver knows all of them, as `replace-etcd` advises.
# The operator leaves the last etcd alone for longer than the controllers can wait. No request may stall meanwhile.
# scripts/kubeadm-check tests the same with static pods.
set -uo pipefail
. "$(dirname "$0")/../../harness/kubernetes.sh"
setup "$@"
needs_kubernetes
server=$etcd control_plane 3

advice() { c replace-etcd "$@" 2>&1; }
# replace N PAUSE: replaces a member, and then does nothing for this many seconds.
replace() {
    soon "the advice for m$1" "Replace m$1 next.*systemctl stop etcd" advice "m$1"
    if [[ $got == *--signal=KILL* ]]; then crash "$1"; else stop "$1"; fi
    "$mainstayutl" import --data-dir "$dir/m$1.etcd" >>import.log 2>&1 || die "the import of m$1"
    launch "$1"
    sleep "$2"
}

spawn witness python3 "$here/witness.py" replacement 0.2
until_true 60 grep -q '^ack' witness.log || die "the witness writes"
replace 1 2
replace 2 15
same "the last etcd has exited, and nothing else" 3 "$(dead_parts)"
same "no imported member compares hashes before it serves" "" "$(grep -l 'initial corruption check' m1.log m2.log)"
replace 3 0
soon "the end" "The replacement is complete" advice
stop witness
grep -v '^ack' witness.log | cut -c1-200
same "nothing is lost" 0 "$code"
same "no request takes more than 5 s" true "$(jq -n "$(grep -oP 'slowest took \K[0-9.]+' witness.log) <= 5")"
same "parts that have ended" "" "$(dead_parts)"

kubectl -n kube-system create serviceaccount default >/dev/null 2>&1
kubectl -n kube-system run etcd-m2 --image none >/dev/null
like "a pod that is named after a member shows static pods" 'kubeadm-config' "$(advice)"
same "the flag overrides that" 0 "$(advice --supervisor=systemd | grep -c kubeadm-config)"
verdict "replacing etcd under Kubernetes"
