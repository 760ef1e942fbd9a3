#!/usr/bin/env bash
# Takes a backup from a running member, inspects it, and starts members from it. The expected
# responses are etcd 3.7's, so the script also passes with etcd and etcdutl.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
is_mainstay || mainstayutl=$etcdutl

start source
for n in 1 2 3; do e put "key$n" "value$n" >/dev/null; done
e put key1 again >/dev/null
like "snapshot save" 'Snapshot saved at ' "$(e snapshot save "$dir/backup" 2>&1)"
hash=$(e endpoint hashkv | cut -d' ' -f2 | tr -d ,)
stop

like "snapshot status" '^[0-9a-f]+, 5, [0-9]+, [0-9.]+ [kM]B, 3\.[67]\.0$' \
    "$("$mainstayutl" snapshot status "$dir/backup")"
like "snapshot status -w json" '"revision":5,.*"version":"3\.[67]\.0"' \
    "$("$mainstayutl" snapshot status "$dir/backup" -w json)"
# Hash a copy, because etcdutl modifies the file and the backup could then no longer be restored.
cp "$dir/backup" "$dir/hashed"
same "hashkv" "$hash" "$("$mainstayutl" hashkv "$dir/hashed" --timeout 5s | cut -d, -f1)"
same "completion bash" "" "$("$mainstayutl" completion bash | bash -n 2>&1)"
like "completion of another shell" 'invalid argument "x" for "[a-z]+utl completion"' \
    "$("$mainstayutl" completion x 2>&1)"
like "version" '^etcdutl version: 3\.7\.' "$("$mainstayutl" version)"
like "help" 'hashkv' "$("$mainstayutl" help)"

# restored NAME FLAG…: restores a backup as member NAME, and starts it.
restored() {
    local name=$1 url
    shift
    reserve "$name"
    url=${peers[$name]}
    "$mainstayutl" snapshot restore "$@" --name "$name" --data-dir "$dir/$name.etcd" \
        --wal-dir "$dir/$name.wal" --initial-cluster "$name=$url" \
        --initial-cluster-token "$name" --initial-advertise-peer-urls "$url" >"$dir/restore.log" \
        2>&1 || return 1
    start "$name" --wal-dir "$dir/$name.wal" --initial-cluster-token "$name"
}
restored plain "$dir/backup"
same "snapshot restore" "$(lines key1 again key2 value2 key3 value3)" "$(e get --prefix key)"
same "the history is there, too" "$(lines key1 value1)" "$(e get key1 --rev 2)"
like "the member has the name of the flag" ', started, plain, http' "$(e member list)"
stop
restored later "$dir/backup" --bump-revision 1000 --mark-compacted --initial-memory-map-size \
    100000000
same "--bump-revision keeps the keys" "$(lines key2 value2)" "$(e get key2)"
like "--bump-revision" '"revision":10[0-9][0-9]' "$(e get key2 -w json)"
like "--mark-compacted" 'required revision has been compacted' "$(e get key1 --rev 5 2>&1)"
stop
# Strip the trailing SHA-256, which a file copied out of a data directory doesn't have.
head -c -32 "$dir/backup" >"$dir/copy"
if restored rejected "$dir/copy"; then
    fail "a file without a hash" "a rejection" "a member"
    crash
fi
restored copied "$dir/copy" --skip-hash-check
same "--skip-hash-check" "$(lines key3 value3)" "$(e get key3)"
stop
verdict
