#!/usr/bin/env bash
# Tests backups: takes one from a running member, looks at it, and starts a member from it. The responses are those of etcd 3.7,
# so the script also passes with etcd and etcdutl. Use: backup.sh SERVER DIR [ETCDCTL [MAINSTAYUTL]]
set -uo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/../../harness/harness.sh"
server=$(realpath "${1:?use: backup.sh SERVER DIR [ETCDCTL [MAINSTAYUTL]]}") dir=$(realpath -m "${2:?}") ctl=${3:-etcdctl} pid=
utl=${4:-$(dirname "$server")/mainstayutl}
mkdir -p "$dir"
trap 'kill -KILL $pid 2>/dev/null; wait' EXIT
e() { "$ctl" --command-timeout 5s --endpoints "$client" "$@"; }

start source
for n in 1 2 3; do e put "key$n" "value$n" >/dev/null; done
e put key1 again >/dev/null
like "snapshot save" 'Snapshot saved at ' "$(e snapshot save "$dir/backup" 2>&1)"
hash=$(e endpoint hashkv | cut -d' ' -f2 | tr -d ,)
stop TERM

like "snapshot status" '^[0-9a-f]+, 5, [0-9]+, [0-9.]+ [kM]B, 3\.[67]\.0$' "$("$utl" snapshot status "$dir/backup")"
like "snapshot status -w json" '"revision":5,.*"version":"3\.[67]\.0"' "$("$utl" snapshot status "$dir/backup" -w json)"
# NB: etcdutl writes into the file that it hashes. The backup could not be restored afterwards.
cp "$dir/backup" "$dir/hashed"
same "hashkv" "$hash" "$("$utl" hashkv "$dir/hashed" --timeout 5s | cut -d, -f1)"
same "completion bash" "" "$("$utl" completion bash | bash -n 2>&1)"
like "completion of another shell" 'invalid argument "x" for "[a-z]+utl completion"' "$("$utl" completion x 2>&1)"
like "version" '^etcdutl version: 3\.7\.' "$("$utl" version)"
like "help" 'hashkv' "$("$utl" help)"

# restored NAME FLAG…: makes a member of the backup and starts it.
restored() {
    local name=$1 url; url=http://127.0.0.1:$(free_port); shift
    "$utl" snapshot restore "$@" --name "$name" --data-dir "$dir/$name.etcd" --wal-dir "$dir/$name.wal" --initial-cluster "$name=$url" \
        --initial-cluster-token "$name" --initial-advertise-peer-urls "$url" >"$dir/restore.log" 2>&1 || return 1
    start "$name" --wal-dir "$dir/$name.wal" --initial-cluster "$name=$url" --initial-cluster-token "$name" --listen-peer-urls "$url" \
        --initial-advertise-peer-urls "$url"
}
restored plain "$dir/backup"
same "snapshot restore" "$(lines key1 again key2 value2 key3 value3)" "$(e get --prefix key)"
same "the past is there, too" "$(lines key1 value1)" "$(e get key1 --rev 2)"
like "the member has the name of the flag" ', started, plain, http' "$(e member list)"
stop TERM
restored later "$dir/backup" --bump-revision 1000 --mark-compacted --initial-memory-map-size 100000000
same "--bump-revision keeps the keys" "$(lines key2 value2)" "$(e get key2)"
like "--bump-revision" '"revision":10[0-9][0-9]' "$(e get key2 -w json)"
like "--mark-compacted" 'required revision has been compacted' "$(e get key1 --rev 5 2>&1)"
stop TERM
# A file that was copied out of a data directory has no hash at its end.
head -c -32 "$dir/backup" >"$dir/copy"
if restored rejected "$dir/copy"; then fail "a file without a hash" "a rejection" "a member"; stop KILL; fi
restored copied "$dir/copy" --skip-hash-check
same "--skip-hash-check" "$(lines key3 value3)" "$(e get key3)"
stop TERM
verdict
