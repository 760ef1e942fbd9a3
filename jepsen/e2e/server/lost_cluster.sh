#!/usr/bin/env bash
# Two of three members are lost for ever. The third one continues alone with `--force-new-cluster` and has all data. Then it
# gets a new member.
# Use: jepsen/e2e/server/lost_cluster.sh ETCDCTL [SERVER]     (default: target/debug/mainstay)
set -uo pipefail
cd "$(dirname "$0")/../../.."
. jepsen/harness/harness.sh
ctl=$(realpath "$1") server=$(realpath "${2:-target/debug/mainstay}")
dir=$(mktemp -d) pids=()
trap 'kill -9 "${pids[@]}" 2>/dev/null; wait 2>/dev/null; rm -rf "$dir"' EXIT
read -ra ports <<<"$(free_ports 8)"
client() { echo "http://127.0.0.1:${ports[$1 - 1]}"; }
peer() { echo "http://127.0.0.1:${ports[$1 + 3]}"; }
founders=m1=$(peer 1),m2=$(peer 2),m3=$(peer 3)
run() { # NUMBER FLAG…
    local number=$1; shift
    "$server" --name "m$number" --data-dir "$dir/m$number" --listen-client-urls "$(client "$number")" \
        --advertise-client-urls "$(client "$number")" --listen-peer-urls "$(peer "$number")" \
        --initial-advertise-peer-urls "$(peer "$number")" "$@" >>"$dir/m$number.log" 2>&1 &
    pids[number]=$!
}
halt() { kill -9 "${pids[$1]}"; wait "${pids[$1]}"; } 2>/dev/null

for i in 1 2 3; do run $i --initial-cluster "$founders"; done
export ETCDCTL_ENDPOINTS=$(client 3)
until_true 30 "$ctl" get x || { echo "the cluster does not serve"; tail -3 "$dir"/*.log; exit 1; }
for i in {1..50}; do "$ctl" put "key/$i" "$i"; done >/dev/null
"$ctl" lease grant 600 >/dev/null
before=$("$ctl" get "" --prefix -w fields | grep -v -E 'MemberID|RaftTerm')
leases=$("$ctl" lease list)
for i in 1 2 3; do halt $i; done
rm -rf "$dir/m1" "$dir/m2"
run 3 --initial-cluster "$founders" --force-new-cluster
until_true 30 "$ctl" get x || { fail "the last member serves alone" "a response" "$(tail -5 "$dir/m3.log")"; exit 1; }
same "all keys and revisions are there" "$before" "$("$ctl" get "" --prefix -w fields | grep -v -E 'MemberID|RaftTerm')"
same "the leases are there" "$leases" "$("$ctl" lease list)"
same "it is the only member" 1 "$("$ctl" member list | wc -l)"
like "it accepts writes" OK "$("$ctl" put new x)"
halt 3; run 3 --initial-cluster "$founders"
until_true 30 "$ctl" get x
like "it starts without the flag" new "$("$ctl" get new)"
"$ctl" member add m4 --peer-urls="$(peer 4)" >/dev/null
run 4 --initial-cluster "m3=$(peer 3),m4=$(peer 4)" --initial-cluster-state existing
export ETCDCTL_ENDPOINTS=$(client 4)
until_true 30 "$ctl" get x
like "a new member joins" new "$("$ctl" get new)"
ETCDCTL_ENDPOINTS=$(client 3),$(client 4)
same "both have equal data" 1 "$("$ctl" endpoint hashkv | sed 's/^[^,]*, //' | sort -u | wc -l)"
verdict
