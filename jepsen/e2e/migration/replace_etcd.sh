#!/usr/bin/env bash
# Replaces the members of a running etcd cluster as an operator does: asks `mainstayctl replace-etcd` before each step, and does
# what it says. Also tries what must be rejected: steps that could cost the majority, and a member of Mainstay with an
# empty directory beside members of etcd.
# Use: jepsen/e2e/migration/replace_etcd.sh ETCD ETCDCTL [SERVER]     (default: target/debug/mainstay, with both tools beside it)
set -uo pipefail
cd "$(dirname "$0")/../../.."
. jepsen/harness/harness.sh
etcd=$(realpath "$1") ctl=$(realpath "$2") ours=$(realpath "${3:-target/debug/mainstay}")
guide=$(dirname "$ours")/mainstayctl utl=$(dirname "$ours")/mainstayutl
dir=$(mktemp -d)
declare -A pid port
trap 'for p in "${pid[@]}"; do kill -KILL "$p"; done 2>/dev/null; wait 2>/dev/null; rm -rf "$dir"' EXIT
cluster=
for m in m1 m2 m3; do
    port[$m]=$(free_port) port[$m-peer]=$(free_port)
    cluster+=,$m=http://127.0.0.1:${port[$m-peer]}
done
cluster=${cluster#,}
url() { echo "http://127.0.0.1:${port[$1]}"; }
ETCDCTL_ENDPOINTS=$(url m1),$(url m2),$(url m3); export ETCDCTL_ENDPOINTS

# run BINARY MEMBER DIRECTORY FLAG…: starts a member.
run() {
    local binary=$1 m=$2 data=$3; shift 3
    "$binary" --name "$m" --data-dir "$data" --listen-client-urls "$(url "$m")" --advertise-client-urls "$(url "$m")" \
        --listen-peer-urls "http://127.0.0.1:${port[$m-peer]}" --initial-advertise-peer-urls "http://127.0.0.1:${port[$m-peer]}" \
        --initial-cluster "$cluster" "$@" >>"$dir/$m.log" 2>&1 &
    pid[$m]=$!
}
halt() { kill "${pid[$1]}"; wait "${pid[$1]}"; unset "pid[$1]"; } 2>/dev/null
serves() { ETCDCTL_ENDPOINTS=$(url "$1") "$ctl" get x >/dev/null 2>&1; }
# rejects WHAT REGEX MEMBER: the member must end by itself within 20 seconds, and its last lines must match.
rejects() {
    if until_true 20 ended "$3"; then like "$1" "$2" "$(tail -3 "$dir/$3.log")"; else fail "$1" "a rejection" "a running member"; fi
    halt "$3"
}
ended() { ! kill -0 "${pid[$1]}"; }
next() { "$guide" replace-etcd --data-dir "$dir" "$@" 2>&1; }
# says TEXT: waits until the guide says it.
says() { [[ $(next) == *"$1"* ]]; }

echo "== before"
for m in m1 m2 m3; do run "$etcd" $m "$dir/$m"; done
for m in m1 m2 m3; do until_true 30 serves $m || { fail "etcd serves" "a response" "$(tail -3 "$dir/$m.log")"; exit 1; }; done
for i in {1..50}; do "$ctl" put "key/$i" "$i"; done >/dev/null
until_true 10 says "0 of 3 members run Mainstay"
first=$(next)
like "the guide begins with a backup" 'snapshot save' "$first"
like "and names a member and the commands" 'Replace m[123] next.*mainstayutl import --data-dir=' "$first"
leader=$("$ctl" endpoint status -w fields | awk -F' : ' '{ gsub(/"/, ""); of[$1] = $2 } $1 == "Endpoint" && of["MemberID"] == of["Leader"] { print $2 }')
for m in m1 m2 m3; do [ "$(url $m)" != "$leader" ] || leader=$m; done
like "the leader comes last" "$(lines m1 m2 m3 | grep -v "$leader" | paste -sd '|' | sed 's/.*/Replace (&) next/')" "$first"

version=$(curl -s "$(url m1)/version" | sed 's/.*"etcdcluster":"\([0-9.]*\)".*/\1/')

echo "== what must be rejected"
halt m3
like "a step while a member is down" 'm3 does not answer' "$(next)"
like "unless the operator knows that it runs Mainstay" 'Replace m[12] next' "$(next --replaced=m3)"
run "$ours" m3 "$dir/empty"
rejects "an empty directory beside etcd" 'has already been bootstrapped' m3
run "$ours" m3 "$dir/empty" --initial-cluster-state existing
rejects "also as a member that joins" 'has already been bootstrapped' m3
run "$ours" m3 "$dir/empty" --initial-cluster-token another
rejects "also with another token" 'which runs already' m3
run "$etcd" m3 "$dir/m3"; until_true 30 serves m3

echo "== the replacement"
for step in 1 2 3; do
    until_true 30 says " next." || fail "step $step" "a next member" "$(next)"
    m=$(next | grep -o 'Replace m[123] next' | cut -d' ' -f2)
    halt "$m"
    like "import $m" 'belongs to Mainstay now' "$("$utl" import --data-dir "$dir/$m" 2>&1)"
    run "$ours" "$m" "$dir/$m"
    if [ $step = 1 ]; then like "a replaced member waits" '1 of 3 members run Mainstay' "$(sleep 3; next)"
    elif until_true 6 serves "$m"; then checks=$((checks + 1))
    else checks=$((checks + 1)); fail "$m serves soon" "a response within 6 seconds" "$(tail -3 "$dir/$m.log")"; fi
done
until_true 60 says "The replacement is complete" || fail "the end" "The replacement is complete" "$(next)"
same "all keys are there" 50 "$("$ctl" get key/ --prefix --keys-only | grep -c key/)"
same "equal hashes" 1 "$("$ctl" endpoint hashkv | cut -d, -f2 | sort -u | wc -l)"
like "the cluster keeps its version, so that etcd can restore a backup" "\"etcdcluster\":\"$version" "$(curl -s "$(url m1)/version")"
halt m3
run "$ours" m3 "$dir/empty"
rejects "an empty directory beside Mainstay" 'has already been bootstrapped' m3
verdict "$("$etcd" --version | head -1)"
