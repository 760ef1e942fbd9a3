#!/usr/bin/env bash
# Changes a value in the store of one of three members. The others must name this member, it must reject to serve, and a
# rebuild must repair it. Use: corruption.sh SERVER DIR [ETCDCTL]
# `jepsen` and `mainstayutl` must be in the directory of SERVER.
set -uo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/../../harness/harness.sh"
server=$(realpath "${1:?use: corruption.sh SERVER DIR [ETCDCTL]}") dir=$(realpath -m "${2:?}") ctl=${3:-etcdctl}
bin=$(dirname "$server")
mkdir -p "$dir"
declare -a pids clients peers
trap 'kill -KILL ${pids[@]} 2>/dev/null; wait' EXIT
for i in 0 1 2; do clients[i]=http://127.0.0.1:$(free_port) peers[i]=http://127.0.0.1:$(free_port); done
cluster="m0=${peers[0]},m1=${peers[1]},m2=${peers[2]}"
e() { local i=$1; shift; "$ctl" --command-timeout 5s --endpoints "${clients[i]}" "$@"; }

# run MEMBER FLAG…: starts a member.
run() {
    local i=$1; shift
    "$server" --name "m$i" --data-dir "$dir/m$i" --listen-client-urls "${clients[i]}" --advertise-client-urls "${clients[i]}" \
        --listen-peer-urls "${peers[i]}" --initial-advertise-peer-urls "${peers[i]}" --initial-cluster "$cluster" "$@" >>"$dir/m$i.log" 2>&1 &
    pids[i]=$!
}
halt() { kill -TERM "${pids[$1]}"; wait "${pids[$1]}"; } 2>/dev/null
serves() { e "$1" endpoint status; }
alarms() { e 0 alarm list; }
id() { e "$1" endpoint status -w json | grep -oE '"member_id":[0-9]+' | head -1 | cut -d: -f2; }

# trial NAME FLAG…: the same story with each of the two checks.
trial() {
    local name=$1; shift
    rm -rf "$dir"/m?
    for i in 0 1 2; do run $i "$@"; done
    for i in 0 1 2; do until_true 60 serves $i || fail "$name: member $i" "serves" "$(tail -3 "$dir/m$i.log")"; done
    for n in $(seq 20); do e 0 put "key$n" "value$n" >/dev/null; done
    local victim; victim=$(id 2)
    sleep 2
    same "$name: healthy members raise no alarm" "" "$(alarms)"
    halt 2
    like "$name: a value is changed" "changed the value" "$("$bin/jepsen" falsify "$dir/m2")"
    run 2 "$@"
    until_true 60 serves 2
    # The check of all keys may find out before the member is asked for its value.
    local wrong='^value21$'
    [ "$name" = compactions ] || wrong+='|the data of this member is corrupt'
    like "$name: the member has another value than the others" "$wrong" \
        "$(e 2 get --consistency=s --print-value-only key20 2>&1)"
    # The second check needs a compaction that includes the changed value.
    e 0 compact 10 >/dev/null; e 0 compact 21 >/dev/null
    until_true 30 eval '[ -n "$(alarms)" ]'
    like "$name: the alarm names the member, and no other" "^memberID:$victim alarm:CORRUPT *$" "$(alarms)"
    like "$name: the member rejects reads" "the data of this member is corrupt" "$(e 2 get --consistency=s key1 2>&1)"
    like "$name: the member rejects backups" "corrupt" "$(e 2 snapshot save "$dir/backup" 2>&1)"
    same "$name: another member serves reads" "value1" "$(e 0 get --print-value-only key1)"
    like "$name: nobody accepts writes" "corrupt cluster" "$(e 0 put a b 2>&1)"

    like "$name: a rebuild is requested" "at its next start" "$("$bin/mainstayutl" rebuild "$dir/m2")"
    halt 2
    run 2 "$@"
    until_true 60 serves 2
    until_true 30 eval '[ -z "$(alarms)" ]'
    same "$name: the rebuilt member clears its alarm" "" "$(alarms)"
    same "$name: it has the right value" "value20" "$(e 2 get --consistency=s --print-value-only key20)"
    same "$name: it keeps its id" "$victim" "$(id 2)"
    same "$name: writes are accepted again" "OK" "$(e 2 put a b)"
    sleep 5
    same "$name: no alarm comes back" "" "$(alarms)"
    for i in 0 1 2; do halt $i; done
}

trial "all keys" --corrupt-check-time=1s
trial "compactions" --feature-gates=CompactHashCheck=true --compact-hash-check-time=1s
like "log: finished compaction hash check" 'finished compaction hash check' "$(cat "$dir"/m?.log)"
verdict
