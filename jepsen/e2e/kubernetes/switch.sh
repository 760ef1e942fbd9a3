#!/usr/bin/env bash
# Moves a control plane from etcd to Mainstay, back, and to Mainstay again, with TLS and
# authentication, while witness.py continuously writes and watches. $FROM lists the etcd releases
# to test. scripts/long/kubeadm-check tests the same with static pods.
set -uo pipefail
. "$(dirname "$0")/../../harness/kubernetes.sh"
setup "$@"
needs_kubernetes

acknowledged() { grep -c '^ack' witness.log; }
writes_go_on() {
    local before
    before=$(acknowledged)
    until_true 90 eval '[ "$(acknowledged)" -gt $((before + 8)) ]' || die "the witness writes $1"
}
hashes() { e endpoint hashkv --rev "$revision" | cut -d, -f2 | sort -u; }
note_hash() {
    revision=$(e get x -w json | jq .header.revision)
    soon "the members have one hash" '^ *[0-9]+$' hashes
    hash=$got
}

# roll_out ID…: restarts these members with $server, one after the other.
roll_out() {
    local n
    for n; do
        crash "$n"
        PATH=$old:$PATH start "$n"
    done
    writes_go_on "after a rollout"
}
# switch PROGRAM FLAG…
switch() {
    note_hash
    spawn timer python3 "$here/witness.py" "timer-$SECONDS" 0.5
    until_true 60 grep -q '^ack' timer.log
    like "the switch to $1" "All members serve with $1" "$(c switch "${@:2}" 2>&1)"
    writes_go_on "with $1"
    stop timer
    slowest=$(grep -oP 'slowest took \K[0-9.]+' timer.log)
    echo "the slowest request on the way to $1 took $slowest s"
    same "controllers would keep their leases" true "$(jq -n "$slowest < 10")"
    same "$1 has the same hash" "$hash" "$(hashes)"
}

kubeadm_files
for release in ${FROM:-3.5}; do
    echo "== etcd $release"
    old=$("$repository/scripts/etcd" "$release") || exit 2
    server=$old/etcd start_store 3
    for user in root kube-{apiserver-etcd,etcd-healthcheck}-client; do
        e user add "$user" --no-password && e user grant-role "$user" root
    done >/dev/null
    e auth enable >/dev/null 2>&1 || die "authentication"
    start_part apiserver
    spawn witness python3 "$here/witness.py" replacement 0.2
    writes_go_on "at first"
    roll_out 1 2
    like "a switch halfway" 'nothing has changed.*m3' "$(c switch 2>&1)"
    server=$old/etcd roll_out 2 1
    roll_out 1 2 3
    switch Mainstay
    switch etcd --back
    switch Mainstay
    stop witness
    grep -v '^ack' witness.log | tail -n 4 | cut -c1-200
    same "nothing is lost" 0 "$code"
    same "parts that have ended" "" "$(dead_parts)"
    crash apiserver 1 2 3
    rm -r m?.*
done
verdict "switching under Kubernetes"
