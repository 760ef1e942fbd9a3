#!/usr/bin/env bash
# Replaces the members of a running etcd cluster as an operator would, following the advice of
# `mainstayctl replace-etcd` at each step. Also tries what must be rejected: steps that could lose
# the quorum, and a Mainstay member with an empty data directory among etcd members.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"

# is_rejected WHAT REGEX FLAG…: checks that member 3 refuses to start on an empty data directory,
# and that the end of its log matches.
is_rejected() {
    launch 3 --data-dir "$dir/empty" "${@:3}"
    ended
    like "$1" "$2" "$(tail -3 "$dir/m3.log")"
}
next() { client=$all c replace-etcd "$@" 2>&1; }
running() {
    local n
    for n in 1 2 3; do alive $n && echo; done | wc -l
}
# says TEXT: succeeds if the output of `replace-etcd` contains TEXT.
says() { [[ $(next) == *"$1"* ]]; }

echo "== before"
server=$etcd cluster 3
all=${clients[1]},${clients[2]},${clients[3]}
for i in {1..50}; do client=$all e put "key/$i" "$i"; done >/dev/null
until_true 10 says "0 of 3 members run Mainstay"
first=$(next)
like "the guide begins with a backup" 'snapshot save' "$first"
like "and names a member and the step" 'Replace m[123] next.*start Mainstay' "$first"
leader=$(client=$all e endpoint status -w fields |
    awk -F' : ' \
        '{ gsub(/"/, ""); of[$1] = $2 } $1 == "Endpoint" && of["MemberID"] == of["Leader"] { print $2 }')
for n in 1 2 3; do [ "${clients[$n]}" != "$leader" ] || leader=m$n; done
like "the leader comes last" "$(lines m1 m2 m3 | grep -v "$leader" | paste -sd '|' |
    sed 's/.*/Replace (&) next/')" "$first"

version=$(curl -s "${clients[1]}/version" | sed 's/.*"etcdcluster":"\([0-9.]*\)".*/\1/')

echo "== what must be rejected"
stop 3
like "a step while a member is down" 'm3 does not respond' "$(next)"
like "whatever the operator believes" 'm3 does not respond' "$(next --replaced=m3)"
is_rejected "an empty directory beside etcd" 'has already been bootstrapped'
is_rejected "also as a member that joins" 'has already been bootstrapped' --initial-cluster-state \
    existing
is_rejected "also with another token" 'which is already running' --initial-cluster-token another

echo "== a change of mind"
launch 3
soon "a member waits" 'mainstay_import_info\{stage="waiting"' curl -s "${clients[3]}/metrics"
like "the guide counts it" '1 of 3' "$(next --metrics-endpoints="${clients[3]}")"
like "it is alive" '^ok' "$(curl -s "${clients[3]}/livez")"
like "doctor does not want to replace it" 'replacing-etcd' "$(client=$all c doctor 2>&1)"
crash 3
server=$etcd start 3
same "etcd serves there again" OK "$(e put key/1 again)"

echo "== the replacement"
for step in 1 2 3; do
    until_true 30 says " next." || fail "step $step" "a next member" "$(next)"
    n=$(next | sed -n 's/.*Replace m\([123]\) next.*/\1/p')
    stop "$n"
    if [ $step = 1 ]; then
        cp -r "$dir/m$n.etcd" "$dir/copy"
        start "$n" --data-dir "$dir/copy" --force-new-cluster
        sleep 1
        same "a member that is a cluster of its own stops no etcd" 3 "$(running)"
        stop "$n"
    fi
    launch "$n"
    if [ $step = 1 ]; then
        soon "a replaced member waits" '1 of 3 members run Mainstay' next
    else
        until_true 6 e get x
        same "m$n serves within 6 seconds" 0 $?
    fi
    if [ $step = 2 ]; then
        soon "the last etcd exits" '^2$' running
        soon "the guide says why" 'Mainstay has stopped its etcd: keep the data directory' next
    fi
done
until_true 60 says "The replacement is complete" ||
    fail "the end" "The replacement is complete" "$(next)"
like "the line for which Bitnami's script waits" 'established TCP streaming connection' \
    "$(cat m1.log)"
same "all keys are there" 50 "$(client=$all e get key/ --prefix --keys-only | grep -c key/)"
same "equal hashes" 1 "$(client=$all e endpoint hashkv | cut -d, -f2 | sort -u | wc -l)"
like "the cluster keeps its version, so that etcd can restore a backup" \
    "\"etcdcluster\":\"$version" "$(curl -s "${clients[1]}/version")"
stop 3
launch 3 --data-dir "$dir/empty"
soon "an empty directory in another place waits" 'mount the volume' cat m3.log
crash 3
rm -r m3.etcd
is_rejected "an empty directory beside Mainstay" 'has already been bootstrapped' \
    --auto-repair=false --data-dir "$dir/m3.etcd"
start 3
same "by default, the member rejoins" 50 "$(e get key/ --prefix --keys-only | grep -c key/)"
verdict "$("$etcd" --version | head -1)"
