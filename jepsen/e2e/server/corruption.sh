#!/usr/bin/env bash
# Corrupts a value in the store of one of three members. The cluster must raise an alarm for that
# member, it must stop serving, and a manual rebuild must repair it (repair.sh tests the automatic
# rebuild). The `jepsen` binary must be in the same directory as the server.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
alarms() { at=1 e alarm list; }
id() { at=3 e endpoint status -w json | grep -oE '"member_id":[0-9]+' | head -1 | cut -d: -f2; }
comparisons() { cat "$dir"/m?.log | grep -cE 'finished (peer corruption|compaction hash) check'; }
# more_comparisons COUNT: waits until the leader has compared the members COUNT more times.
more_comparisons() {
    local wanted=$(($(comparisons) + $1))
    until_true 120 eval '[ "$(comparisons)" -ge $wanted ]' || die "the leader compares the members"
}

# trial NAME FLAG…: runs the scenario with the corruption check that the flags enable.
trial() {
    local name=$1
    shift
    rm -rf "$dir"/m?.etcd
    cluster 3 --auto-repair=false "$@"
    for n in $(seq 20); do at=1 e put "key$n" "value$n" >/dev/null; done
    local victim
    victim=$(id)
    more_comparisons 2
    same "$name: healthy members raise no alarm" "" "$(alarms)"
    stop 3
    like "$name: a value is changed" "changed the value" "$("$bin/jepsen" corrupt "$dir/m3.etcd")"
    start 3
    # The periodic full check may detect the corruption before we read the value.
    local wrong='^value21$'
    [ "$name" = compactions ] || wrong+='|the data of this member is corrupt'
    like "$name: the member has another value than the others" "$wrong" \
        "$(at=3 e get --consistency=s --print-value-only key20 2>&1)"
    # The compaction hash check needs a compaction that covers the changed value.
    at=1 e compact 10 >/dev/null
    at=1 e compact 21 >/dev/null
    until_true 30 eval '[ -n "$(alarms)" ]'
    like "$name: the alarm names the member, and no other" "^memberID:$victim +alarm:CORRUPT *$" \
        "$(alarms)"
    like "$name: the member rejects reads" "the data of this member is corrupt" \
        "$(at=3 e get --consistency=s key1 2>&1)"
    like "$name: the member rejects backups" "corrupt" "$(at=3 e snapshot save "$dir/backup" 2>&1)"
    same "$name: another member serves reads" "value1" "$(at=1 e get --print-value-only key1)"
    like "$name: nobody accepts writes" "corrupt cluster" "$(at=1 e put a b 2>&1)"

    like "$name: a rebuild is requested" "at its next start" \
        "$("$mainstayutl" rebuild "$dir/m3.etcd")"
    stop 3
    start 3
    until_true 30 eval '[ -z "$(alarms)" ]'
    same "$name: the rebuilt member clears its alarm" "" "$(alarms)"
    same "$name: it has the right value" "value20" \
        "$(at=3 e get --consistency=s --print-value-only key20)"
    same "$name: it keeps its id" "$victim" "$(id)"
    same "$name: writes are accepted again" "OK" "$(at=3 e put a b)"
    more_comparisons 5
    same "$name: no alarm comes back" "" "$(alarms)"
    stop 1 2 3
}

trial "all keys" --corrupt-check-time=1s
trial "compactions" --feature-gates=CompactHashCheck=true --compact-hash-check-time=1s
like "log: finished compaction hash check" 'finished compaction hash check' "$(cat "$dir"/m*.log)"
verdict
