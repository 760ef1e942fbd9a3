#!/usr/bin/env bash
# Tests a store that fits its quota only thanks to compression: the warning about it, a crash,
# backup and restore, and damage. Then tests a store near its quota with incompressible values.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
is_mainstay || {
    skip "compression" "etcd does not compress"
    verdict
    exit
}

quota=--quota-backend-bytes=12000000
metric() { curl -s "$client/metrics" | awk -v name="$1" '$1 == name { printf "%d", $2 }'; }
hash() { c endpoint hashkv -w json | jq '.[0].HashKV.hash'; }

cluster 1 $quota
object=$(head -c 75000 /dev/urandom | base64 -w0)
for i in {1..200}; do c put "/objects/$((i % 20))" "$i $object" >/dev/null || die "put $i"; done
soon "the data is larger than the quota" '^[12][0-9]{7}$' metric mainstay_store_logical_bytes
soon "the member warns" 'a backup is larger than the quota' cat "$dir/m1.log"
like "so does the doctor" 'NOTE .quota. A backup of m1' "$(c doctor --verbose)"
same "there is no alarm" "" "$(c alarm list)"

expected=$(hash)
crash 1
start 1 $quota
same "the hash after a crash" "$expected" "$(hash)"
same "an old revision" "7 $object" "$(c get /objects/7 --rev 20 --print-value-only)"
like "its row is cached" '^[0-9]{5,}$' "$(metric mainstay_store_cache_bytes)"

c snapshot save "$dir/backup.db" >/dev/null 2>&1
# Use a copy, because etcdutl modifies the file.
cp "$dir/backup.db" "$dir/copy.db"
same "etcd's tool reads the backup" "$expected" \
    "$("$etcdutl" hashkv "$dir/copy.db" -w json 2>/dev/null | jq .hash)"
crash 1
rm -r "$dir/m1.etcd"
"$mainstayutl" snapshot restore "$dir/backup.db" --name m1 --data-dir "$dir/m1.etcd" \
    --initial-cluster "$initial" \
    --initial-advertise-peer-urls "${peers[1]}" >"$dir/restore.log" 2>&1 ||
    die "restore: $(cat "$dir/restore.log")"
start 1 $quota
same "a restore fits the same quota" "$expected OK" "$(hash) $(c put after all)"

stop 1
python3 \
    -c 'import sys; data = open(sys.argv[1], "r+b"); old = data.read(); data.seek(0); data.write(old.replace(b"\x0a\x0a/objects/", b"\x0a\x0a/damaged/"))' \
    "$dir"/m1.etcd/member/snap/store/*/data.mdb
like "a tool names damage, without a panic" '^Error: [^$]*(checksum|decoded)' \
    "$("$mainstayutl" hashkv "$dir/m1.etcd" 2>&1)"

rm -r "$dir/m1.etcd"
start 1 $quota
python3 - "$client" <<'END' || die "the puts"
import base64, json, os, sys, urllib.request
text = lambda data: base64.b64encode(data).decode()
for first in range(0, 2400, 100):
    puts = [{"request_put": {"key": text(b"/%d/%d" % (n % 5, n)), "value": text(os.urandom(4000))}} for n in range(first, first + 100)]
    urllib.request.urlopen(sys.argv[1] + "/v3/kv/txn", json.dumps({"success": puts}).encode())
END
soon "the store is near its quota" '^(9|1[01])[0-9]{6}$' metric \
    etcd_mvcc_db_total_size_in_use_in_bytes
c del --prefix /0/ >/dev/null
c compaction --physical "$(c put any thing -w json | jq .header.revision)" >/dev/null
soon "a compaction frees a fifth of each block" '^[78][0-9]{6}$' metric \
    etcd_mvcc_db_total_size_in_use_in_bytes
verdict
