#!/usr/bin/env bash
# Moves a large store from etcd to Mainstay and back, via backups and via an import. The hash, an
# old revision, leases, users and permissions must be unchanged after each step.
#
# Use: round_trip.sh [DIR [KEYS]]
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
keys=${2:-1000000}
initial_cluster 1
use 1
identity=(--name m1 --initial-cluster "$initial" --initial-advertise-peer-urls "$peer")

# serve BINARY DIRECTORY FLAG…: starts a server and waits until it responds.
serve() {
    server=$1 start 1 --data-dir "$2" --quota-backend-bytes 8589934592 --bcrypt-cost 4 "${@:3}"
}
has_version() { curl -s "$client/version" | grep -q "\"storage\":\"$1"; }
access=(--command-timeout 120s)

# succeeds WHAT COMMAND…: runs a tool, and keeps its output in $dir/output.
succeeds() {
    "${@:2}" >"$dir/output" 2>&1 || fail "$1" "success" "$(tail -5 "$dir/output")"
    checks=$((checks + 1))
}
# both WHAT OURS… -- THEIRS…: runs both tools. $said is the output of ours.
both() {
    local what=$1 first=()
    shift
    while [ "$1" != -- ]; do
        first+=("$1")
        shift
    done
    shift
    succeeds "$what, Mainstay's tool" "${first[@]}"
    said=$(cat "$dir/output")
    succeeds "$what, etcd's tool" "$@"
}
# facts: everything that must stay the same.
facts() {
    e endpoint hashkv --rev "$last" | cut -d, -f2
    e get k/ --prefix --count-only -w fields | grep Count
    e get k/00000020 --rev "$old"
    e get k/00000020 --rev "$compacted" 2>&1 | grep -o 'required revision.*'
    e lease list | sort
    e lease timetolive 1234 --keys | sed 's/remaining([0-9]*s)//'
    e user list
    e role get reader
    e auth status | head -1
    e --user anna:pw put k/1 x 2>&1 | grep -o 'permission denied'
}
is_same() { same "the data of $1" "$before" "$(facts)"; }

echo "== etcd with $keys keys"
serve "$etcd" "$dir/etcd" --max-txn-ops 1000
compacted=$(python3 "$here/fill.py" "$client" "$keys") || exit 1
for i in {1..20}; do
    lease=$(e lease grant 36000 | cut -d' ' -f2)
    e put --lease="$lease" "leased/$i" x >/dev/null
done
curl -sf "$client/v3/lease/grant" -d '{"ID": 4660, "TTL": 36000}' >/dev/null
e put --lease=1234 leased/known x >/dev/null
e user add root:secret >/dev/null
e role add root >/dev/null
e user grant-role root root >/dev/null
e role add reader >/dev/null
e role grant-permission reader read k/ --prefix >/dev/null
e user add anna:pw >/dev/null
e user grant-role anna reader >/dev/null
e auth enable >/dev/null
access+=(--user root:secret)
last=$(e get x -w fields | awk -F' : ' '/Revision/ { print $2 }') old=$((compacted + 1))
compacted=$((compacted - 1))
before=$(facts)
like "the store has everything" \
    'k/00000020.*required revision has been compacted.*leased/known.*permission denied' \
    "$(tr '\n' ' ' <<<"$before")"

echo "== from etcd to Mainstay"
both "snapshot save from etcd" "$mainstayctl" --endpoints "$client" "${access[@]}" snapshot save \
    "$dir/by-us" \
    -- "$etcdctl" --endpoints "$client" "${access[@]}" snapshot save "$dir/by-them"
stop
both "snapshot status" "$mainstayutl" snapshot status "$dir/by-them" -- "$etcdutl" snapshot status \
    "$dir/by-them"
# Ignore the key count, for which etcd 3.5 includes more buckets.
same "both tools name the same hash and revision" "$(cut -d, -f1-2 "$dir/output")" \
    "$(cut -d, -f1-2 <<<"$said")"
both "snapshot restore of etcd's backup" "$mainstayutl" snapshot restore "$dir/by-them" \
    "${identity[@]}" --data-dir "$dir/ours" \
    -- "$etcdutl" snapshot restore "$dir/by-them" "${identity[@]}" --data-dir "$dir/theirs"
serve "$server" "$dir/ours"
is_same "a member of Mainstay from etcd's backup"

echo "== and back"
# The restored cluster has Mainstay's version, so as with etcd we must downgrade before taking a
# backup for an older release. etcd 3.5 doesn't check the version.
release=$("$etcd" --version | sed -n 's/^etcd Version: \(3\.[0-9]*\).*/\1/p')
if [ "$release" = 3.6 ]; then
    like "downgrade enable" 'success' "$(e downgrade enable "$release" 2>&1)"
    until_true 30 has_version "$release" ||
        fail "the downgrade" "$release" "$(curl -s "$client/version")"
fi
both "snapshot save from Mainstay" "$mainstayctl" --endpoints "$client" "${access[@]}" snapshot \
    save "$dir/back" \
    -- "$etcdctl" --endpoints "$client" "${access[@]}" snapshot save "$dir/back-by-them"
# Log in repeatedly, so that the last token's Raft index is beyond the restored etcd's log.
for i in {1..30}; do
    token=$(curl -s "$client/v3/auth/authenticate" -d '{"name":"anna","password":"pw"}' |
        jq -r .token)
done
stop
rm -rf "$dir"/{ours,theirs,by-us,by-them,back-by-them}
both "snapshot restore of Mainstay's backup" "$mainstayutl" snapshot restore "$dir/back" \
    "${identity[@]}" --data-dir "$dir/ours" \
    -- "$etcdutl" snapshot restore "$dir/back" "${identity[@]}" --data-dir "$dir/theirs"
serve "$etcd" "$dir/theirs"
like "etcd rejects Mainstay's token at once" 'invalid auth token' \
    "$(curl -sm 5 "$client/v3/kv/range" -H "Authorization: $token" -d '{"key":"YQ=="}')"
is_same "a member of etcd from Mainstay's backup"
stop
serve "$server" "$dir/ours"
is_same "a member of Mainstay from its own backup"
stop
both "defrag" "$mainstayutl" defrag --data-dir "$dir/ours" -- "$etcdutl" defrag \
    --data-dir "$dir/theirs"
rm -rf "$dir"/{ours,theirs,back}

echo "== the import"
serve "$server" "$dir/etcd"
is_same "an imported member"
stop

verdict "etcd $release"
