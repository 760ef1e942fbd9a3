#!/usr/bin/env bash
# mainstayctl keeps its lock if any endpoint can renew it, and gives it up if none can.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
cluster 3
# hold NAME FIRST SECOND: takes a lock through the member FIRST, with SECOND as the other endpoint.
hold() {
    kill -STOP "${pids[$3]}"
    spawn "$1" "$mainstayctl" --endpoints "${clients[$3]},${clients[$2]}" lock --ttl 5 "$1"
    soon "the lock $1 is held" "$1/" cat "$dir/$1.log"
    kill -CONT "${pids[$3]}"
}
followers=()
for n in 1 2 3; do
    if [[ $(curl -s "${clients[$n]}/metrics") == *'is_leader 0'* ]]; then followers+=("$n"); fi
done
frozen=${followers[0]} at=${followers[1]}
hold kept "$frozen" "$at"
spawn lost "$mainstayctl" --endpoints "${clients[$frozen]}" lock --ttl 5 lost
soon "the other lock is held" lost/ cat "$dir/lost.log"
kill -STOP "${pids[$frozen]}"
soon "a holder without a server gives up" 'session expired' cat "$dir/lost.log"
# By then, the lease of `kept` has expired too, unless it was renewed through the other member.
sleep 3
like "a holder with another server keeps its lock" kept/ "$(e get --prefix kept/)"
kill -CONT "${pids[$frozen]}"

initial_cluster 1 2 3 4
until_true 30 e member add m4 --learner --peer-urls "${peers[4]}"
start 4 --initial-cluster-state existing
{ e user add root:r && e user grant-role root root && e auth enable; } >/dev/null 2>&1
kill -STOP "${pids[$at]}"
spawn mixed "$mainstayctl" --endpoints "${clients[4]},${clients[$at]}" --user root:r lock mixed
soon "the learner gets the login" 'grpc_server_handled_total[^ ]*"Authenticate"[^ ]* [1-9]' \
    curl -s "${clients[4]}/metrics"
kill -CONT "${pids[$at]}"
soon "a login that reaches a learner first goes to a voter" mixed/ cat "$dir/mixed.log"
verdict
