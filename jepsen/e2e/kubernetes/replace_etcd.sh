#!/usr/bin/env bash
# Moves a control plane from etcd to Mainstay, back, and to Mainstay again, changing only the
# binary, while witness.py continuously writes and watches. $FROM lists the etcd releases to test
# and $SIZES the cluster sizes. scripts/long/kubeadm-check tests the same with static pods.
set -uo pipefail
. "$(dirname "$0")/../../harness/kubernetes.sh"
setup "$@"
needs_kubernetes

advice() { c replace-etcd "$@" 2>&1; }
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

to_mainstay() {
    local n
    note_hash
    for n in $ids; do like "the rehearsal" 'is ready' "$(c rehearse --pid "${pids[$n]}" 2>&1)"; done
    for n in $ids; do
        soon "the advice for m$n" "Replace m$n next" advice "m$n"
        [ "$n" != 3 ] || soon "the last etcd has exited, and nothing else" '^3$' dead_parts
        crash "$n"
        launch "$n"
        writes_go_on "after m$n is replaced"
    done
    soon "the end" "The replacement is complete" advice
    same "Mainstay has etcd's hash" "$hash" "$(hashes)"
    same "no imported member compares hashes before it serves" "" \
        "$(grep -l 'initial corruption check' m?.log)"
}
to_etcd() {
    local n
    note_hash
    c return-to-etcd final.db --etcd-version "$release" >return.log 2>&1 || die "return-to-etcd"
    for n in $ids; do
        DIR=m$n.new PATH=$old:$PATH sh -c "$(grep -e "--name=m$n" return.log)" >restore.log 2>&1 ||
            die "the printed command"
    done
    crash $ids
    for n in $ids; do
        rm -r "m$n.etcd"
        mv "m$n.new" "m$n.etcd"
        server=$old/etcd launch "$n"
    done
    await $ids
    writes_go_on "after the return"
    same "etcd has Mainstay's hash" "$hash" "$(hashes)"
}

kubeadm_files
for release in ${FROM:-3.5 3.7}; do
    old=$("$repository/scripts/etcd" "$release") || exit 2
    for size in ${SIZES:-1 3}; do
        echo "== etcd $release, members: $size"
        ids=$(seq "$size")
        server=$old/etcd start_store "$size"
        # Make the last member to be replaced the leader, as the guide advises, because etcd drops
        # writes when its leader stops.
        e move-leader "$(e member list | grep ", m$size," | cut -d, -f1)" >/dev/null
        start_part apiserver
        spawn witness python3 "$here/witness.py" replacement 0.2
        spawn timer python3 "$here/witness.py" way-in 0.5
        writes_go_on "at first"
        to_mainstay
        stop timer
        slowest=$(grep -oP 'slowest took \K[0-9.]+' timer.log)
        echo "the slowest request on the way in took $slowest s"
        same "controllers would keep their leases" true "$(jq -n "$slowest < 10")"
        to_etcd
        to_mainstay
        stop witness
        grep -v '^ack' witness.log | tail -n 4 | cut -c1-200
        same "nothing is lost" 0 "$code"
        same "parts that have ended" "" "$(dead_parts)"
        crash apiserver $ids
        rm -r m?.* final.db
    done
done
verdict "replacing etcd under Kubernetes"
