#!/usr/bin/env bash
# Takes over the data directory of a real etcd member with `mainstayutl import`, and continues with the same flags. All keys,
# revisions, leases, users and alarms must be there, and etcd must not start on the old files any more.
# Use: jepsen/e2e/migration/import.sh ETCD ETCDCTL [SERVER]     (default: target/debug/mainstay, with mainstayutl beside it)
set -uo pipefail
cd "$(dirname "$0")/../../.."
. jepsen/harness/harness.sh
etcd=$(realpath "$1") ctl=$(realpath "$2") ours=$(realpath "${3:-target/debug/mainstay}")
utl=$(dirname "$ours")/mainstayutl
dir=$(mktemp -d) pid=
trap '[ -z "$pid" ] || { kill "$pid"; wait "$pid"; } 2>/dev/null; rm -rf "$dir"' EXIT
read -r client_port peer_port <<<"$(free_ports 2)"
client=http://127.0.0.1:$client_port peer=http://127.0.0.1:$peer_port
export ETCDCTL_ENDPOINTS=$client

# run BINARY FLAG…: starts a server on the one data directory.
run() {
    local binary=$1; shift
    "$binary" --name m1 --data-dir "$dir/data" --listen-client-urls "$client" --advertise-client-urls "$client" \
        --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" --initial-cluster "m1=$peer" "$@" >>"$dir/log" 2>&1 &
    pid=$!
}
serves() { "$ctl" get x "$@" >/dev/null 2>&1; }
wait_until_it_serves() { until_true 30 serves "$@" || { fail "the server serves" "a response" "$(tail -5 "$dir/log")"; exit 1; }; }
halt() { kill -"${1:-TERM}" "$pid"; wait "$pid"; pid=; } 2>/dev/null
import() { "$utl" import --data-dir "$dir/data" "$@" 2>&1; }
fresh() { rm -rf "$dir/data" "$dir/wal"; : >"$dir/log"; }
# facts USER: everything that a client can see, without times and terms
facts() {
    "$ctl" "$@" get "" --prefix -w json | sed 's/"raft_term":[0-9]*//'
    "$ctl" "$@" get "" --prefix --rev=$old -w json | sed 's/"raft_term":[0-9]*//; s/"revision":[0-9]*//'
    "$ctl" "$@" lease list | sort
    "$ctl" "$@" lease timetolive 1234 --keys | sed 's/remaining([0-9]*s)//'
    "$ctl" "$@" member list
    "$ctl" "$@" alarm list
    "$ctl" "$@" endpoint hashkv | sed 's/^[^,]*, //'
    "$ctl" "$@" user list; "$ctl" "$@" role get reader
}

echo "== a member with everything"
fresh; run "$etcd"; wait_until_it_serves
for i in {1..40}; do "$ctl" put "key/$((i % 15))" "value $i"; done >/dev/null
"$ctl" del key/3 >/dev/null; "$ctl" del key/4 >/dev/null; "$ctl" compaction 20 >/dev/null
"$ctl" put key/3 again >/dev/null
"$ctl" lease grant 600 >/dev/null
lease=$("$ctl" lease list | tail -1); "$ctl" put --lease="$lease" leased x >/dev/null
old=30
"$ctl" user add root:secret >/dev/null; "$ctl" role add root >/dev/null; "$ctl" user grant-role root root >/dev/null
"$ctl" role add reader >/dev/null; "$ctl" role grant-permission reader read key/ --prefix >/dev/null
"$ctl" user add anna:pw >/dev/null; "$ctl" user grant-role anna reader >/dev/null
"$ctl" auth enable >/dev/null
root=(--user root:secret)
before=$(facts "${root[@]}")
like "a running etcd is rejected" 'stop etcd first' "$(import)"
halt
(cd "$dir/data" && find . -type f -exec sha256sum {} + | sort) >"$dir/sums"
like "Mainstay rejects the directory, and names the import" 'mainstayutl import' "$(timeout 10 "$ours" --data-dir "$dir/data" 2>&1)"
same "and changes nothing" "$(cat "$dir/sums")" "$(cd "$dir/data" && find . -type f -exec sha256sum {} + | sort)"
like "the import" 'belongs to Mainstay now' "$(import)"
like "a second import has nothing to do" 'belongs to Mainstay now' "$(import)"
for flag in --force-new-cluster=false --force-new-cluster; do
    run "$etcd" "$flag"; ( sleep 15; kill "$pid" ) 2>/dev/null & guard=$!
    wait "$pid"; code=$?; pid=; kill "$guard" 2>/dev/null
    like "etcd $flag rejects" '^(1|2)$' "$code"
done
run "$ours"; wait_until_it_serves "${root[@]}"
same "everything is there" "$before" "$(facts "${root[@]}")"
like "a user without the right is rejected" 'permission denied' "$("$ctl" --user anna:pw put key/1 x 2>&1)"
like "and reads with it" 'value' "$("$ctl" --user anna:pw get key/1 2>&1)"
revision=$("$ctl" "${root[@]}" get x -w json | sed 's/.*"revision":\([0-9]*\).*/\1/')
"$ctl" "${root[@]}" put new x >/dev/null
same "the revision continues" $((revision + 1)) "$("$ctl" "${root[@]}" get x -w json | sed 's/.*"revision":\([0-9]*\).*/\1/')"
like "a watch from an old revision" 'PUT.*value 39' "$(timeout 3 "$ctl" "${root[@]}" watch key/ --prefix --rev=$old 2>&1 | tr '\n' ' ')"
halt KILL; run "$ours"; wait_until_it_serves "${root[@]}"
like "a write outlives kill -9" 'new' "$("$ctl" "${root[@]}" get new)"

echo "== the barrier"
halt
rm -rf "$dir/data/member/wal" "$dir/data/member/snap"
run "$ours"; wait_until_it_serves "${root[@]}"; halt
like "it is put back when etcd's files are gone" '\.wal' "$(ls "$dir/data/member/wal")"
run "$etcd"; ( sleep 15; kill "$pid" ) 2>/dev/null & guard=$!
wait "$pid"; code=$?; pid=; kill "$guard" 2>/dev/null
like "etcd rejects it alone" '^(1|2)$' "$code"
rm -rf "$dir/data/member/wal"/* "$dir/data/member/snap"
run "$etcd"; sleep 4; halt KILL
if ls "$dir/data/member/wal"/*.wal >/dev/null 2>&1; then
    run "$ours"; ( sleep 15; kill "$pid" ) 2>/dev/null & guard=$!
    wait "$pid"; pid=; kill "$guard" 2>/dev/null
    like "Mainstay rejects after etcd has run" 'files of etcd have changed' "$(tail -3 "$dir/log")"
else skip "the start after etcd has run" "etcd did not start without its log"; fi

echo "== a killed etcd, with --wal-dir"
fresh; run "$etcd" --wal-dir "$dir/wal"; wait_until_it_serves
for i in {1..30}; do "$ctl" put "k$i" "$i"; done >/dev/null
halt KILL
like "the import" 'belongs to Mainstay now' "$(import --wal-dir "$dir/wal")"
run "$ours" --wal-dir "$dir/wal"; wait_until_it_serves
same "every acknowledged write is there" 30 "$("$ctl" get k --prefix --keys-only | grep -c k)"
halt
verdict "$("$etcd" --version | head -1)"
