#!/usr/bin/env bash
# Restarts and kills members under a real control plane, while witness.py checks every write, list
# and watch event. A rolling restart must not fail any request. Killing the leader may fail some,
# but must not lose a write. At the end, the apiserver must survive `mainstayctl recover`.
set -uo pipefail
. "$(dirname "$0")/../../harness/kubernetes.sh"
setup "$@"
needs_kubernetes
control_plane 3

acks() { grep -c '^ack' witness.log; }
# progress: waits until the witness has made sixty more writes.
progress() {
    local goal=$(($(acks) + 60))
    until_true 90 eval '[ "$(acks)" -ge $goal ] || ! alive witness' && alive witness ||
        die "the writes continue"
}
# witnessed FAULT: runs the function FAULT while a witness is running, and sets $code to the
# witness's exit code.
witnessed() {
    spawn witness python3 "$here/witness.py" "${1//_/-}"
    progress
    "$1"
    stop witness
    echo "$1: $(grep '^summary' witness.log)"
}
# survived WHAT: checks that the witness found no violation and that no part has exited, which the
# controllers and the scheduler do if they lose their leases.
survived() {
    same "$1: the exit code of the witness" 0 "$code"
    same "$1: broken promises" "" "$(grep -vE '^(ack|failed|summary)' witness.log | head)"
    same "$1: parts that have ended" "" "$(dead_parts)"
}
leader() {
    local id
    for id in 1 2 3; do at=$id c endpoint status -w json |
        jq -e '.[0].Status | .leader == .header.member_id' >/dev/null && echo $id; done
}
# server_errors: prints the apiserver's counts of failed requests, which include those of the
# controllers and the scheduler.
server_errors() { kubectl get --raw /metrics | grep -E '^apiserver_request_total\{code="(5|429)'; }

# Each member stops once in the first round. The second round always stops the leader, which is the
# harder case.
rolling_restart() {
    local id
    errors_before=$(server_errors)
    for id in 1 2 3 leader leader leader; do
        [ $id != leader ] || id=$(leader)
        stop "$id"
        same "member $id ends by the signal" 143 "$code"
        progress
        start "$id"
        progress
    done
}
witnessed rolling_restart
survived "a rolling restart"
same "a rolling restart fails no request of the witness" "" "$(grep '^failed' witness.log | head)"
same "a rolling restart fails no request of any client" "$errors_before" "$(server_errors)"
same "a rolling restart breaks no watch of the apiserver" "" \
    "$(grep 'watch chan error' apiserver.log | head -n 3)"

killed_leader() {
    local id
    for _ in 1 2; do
        id=$(leader)
        crash "$id"
        progress
        start "$id"
        progress
    done
}
witnessed killed_leader
survived "a killed leader"

# Negative control: the witness must notice a write that we delete behind its back.
lost_write() { c del /registry/configmaps/lost-write/w0-0 >/dev/null; }
witnessed lost_write
same "a lost write: the exit code of the witness" 1 "$code"
like "the witness names a lost write" "WRONG w0-0 is lost" "$(grep -v '^ack' witness.log)"

# The survivor has missed two writes that are in the apiserver's cache. With resourceVersion=0, a
# list comes from that cache.
cached() {
    kubectl get --raw '/api/v1/namespaces/default/configmaps?resourceVersion=0' |
        jq -r '[.items[].metadata.name | select(startswith("made-"))] | join(" ")'
}
crash controllers scheduler
kubectl create configmap made-before >/dev/null
at=1 c get /registry/configmaps/default/made-before >/dev/null
stop 1
kubectl delete configmap made-before >/dev/null
kubectl create configmap made-later >/dev/null
soon "the cache has the later writes" '^made-later$' cached
crash 2 3
rm -r m2.etcd m3.etcd
launch 1
until_true 30 grep -q 'serving peer traffic' m1.log
launch 2
launch 3
for id in 2 3; do until_true 30 grep -q 'mainstayctl recover' m$id.log; done
like "the command in the log recovers the cluster" 'serves with the history of m1' \
    "$(PATH=$bin:$PATH eval "$(grep -om1 'mainstayctl recover [^`]*' m3.log) --yes" 2>&1)"
soon "the running apiserver forgets the lost writes" '^made-before$' cached
kubectl create configmap made-last >/dev/null
soon "and sees new ones" '^made-before made-last$' cached
verdict "faults under Kubernetes"
