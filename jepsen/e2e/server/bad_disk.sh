#!/usr/bin/env bash
# Tests a server on disks that are full, read-only, damaged or hold another member's data. In each
# case it must report the problem, exit or continue as appropriate, and lose no acknowledged write.
# The parts that need a small tmpfs are skipped if we aren't allowed to mount one.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
small=$dir/small
full='etcdserver: mvcc: database space exceeded'
mkdir -p "$small"

# fill PREFIX N: puts up to N values of 1 MB under PREFIX until one is rejected; $filled is the
# number of acknowledged puts, and $out the message of the rejection.
value() { head -c 1000000 /dev/urandom; }
fill() {
    filled=0 out=
    while [ "$filled" -lt "$2" ]; do
        out=$(value | e put "$1$(printf %04d $filled)" 2>&1) || return 0
        filled=$((filled + 1))
    done
}
holds() { e get --prefix "$1" --keys-only | grep -c .; }
free_kb() { df --output=avail -k "$small" | tail -1 | tr -d ' '; }

if ! mount -t tmpfs -o size=320m none "$small" 2>/dev/null; then
    skip "a disk that fills" "mounting a tmpfs is not permitted here"
else
    echo "-- a disk that fills"
    start filling --data-dir "$small/etcd"
    fill a/ 400
    like "writes are rejected before the disk is full" "$full" "$out"
    like "with room left" '^[0-9]{5,}$' "$(free_kb)"
    alive || fail "the server goes on" "a process" "none: $(tail -2 "$dir/filling.log")"
    like "there was room for some" '^[1-9]' "$filled"
    same "everything acknowledged can be read" "$filled" "$(holds a/)"
    like "the alarm is on" 'alarm:NOSPACE' "$(e alarm list)"
    like "/health says so" 'ALARM NOSPACE' "$(curl -s "$client/health")"
    same "/livez does not mind" ok "$(curl -s "$client/livez")"
    same "a delete goes through" 1 "$(e del a/0000)"
    like "a put does not" "$full" "$(e put a/0000 x 2>&1)"
    like "nor does a lease" "$full" "$(e lease grant 60 2>&1)"
    like "the log says so" 'the disk is nearly full; writes are rejected until there is room' \
        "$(cat "$dir/filling.log")"
    crash
    start filling --data-dir "$small/etcd"
    same "after kill -9 everything is there" $((filled - 1)) "$(holds a/)"
    same "the deletion, too" "" "$(e get a/0000)"
    like "and puts are still rejected" "$full" "$(
        until_true 30 eval 'e alarm list | grep NOSPACE'
        e put a/0000 x 2>&1
    )"
    mount -o remount,size=640m "$small"
    until_true 10 e put a/0000 again ||
        fail "with room again, puts go on without a restart" OK "$(e put a/0000 again 2>&1)"
    same "and the alarm is off" "" "$(e alarm list)"
    like "/health is well" '"health":"true"' "$(curl -s "$client/health")"
    like "the log says so, too" 'there is room again: the alarm is taken back' \
        "$(cat "$dir/filling.log")"
    stop

    echo "-- a disk that is filled by somebody else, to the last byte"
    start filling --data-dir "$small/etcd" --auto-disarm-nospace=false
    same "a put" OK "$(e put b/1 kept)"
    dd if=/dev/zero of="$small/ballast" bs=1M status=none 2>/dev/null
    same "nothing is free" 0 "$(free_kb)"
    until_true 10 eval 'curl -s "$client/metrics" | grep -x "mainstay_disk_free_bytes 0"'
    like "a put is rejected" "$full" "$(e put b/2 x 2>&1)"
    like "a delete as well: there is no room to write it down" "$full" "$(e del b/1 2>&1)"
    alive || fail "the server goes on" "a process" "none: $(tail -2 "$dir/filling.log")"
    same "reads go on" "$(lines b/1 kept)" "$(e get b/1)"
    same "serializable reads, too" "$(lines b/1 kept)" "$(e get --consistency=s b/1)"
    crash
    start filling --data-dir "$small/etcd" --auto-disarm-nospace=false
    same "reads go on after a restart on the full disk" "$(lines b/1 kept)" "$(e get b/1)"
    # The member must survive its first checks of the disk and its first attempt to write the store.
    sleep 1
    alive || fail "the restarted server goes on" "a process" "none: $(tail -2 "$dir/filling.log")"
    # Free some space, but not enough. With --auto-disarm-nospace=false, the alarm stays until an
    # operator disarms it.
    truncate -s -50M "$small/ballast"
    until_true 10 eval 'e alarm list | grep -q NOSPACE' ||
        fail "the alarm is on" NOSPACE "$(e alarm list 2>&1)"
    rm "$small/ballast"
    soon "the member notices the room" 'there is room on the disk again' cat "$dir/filling.log"
    # It checks the disk twice a second, and none of these checks may clear the alarm.
    sleep 2
    like "--auto-disarm-nospace=false waits for a person" 'alarm:NOSPACE' "$(e alarm list)"
    like "and rejects meanwhile" "$full" "$(e put b/2 x 2>&1)"
    like "alarm disarm" 'alarm:NOSPACE' "$(e alarm disarm)"
    same "then puts go on" OK "$(e put b/2 y)"
    stop

    echo "-- a write that fails nonetheless"
    # Use a file size limit to make writes fail even though the disk reports free space.
    rm -rf "$small/etcd"
    trap '' XFSZ
    through="prlimit --fsize=$((80 << 20))" start lied --data-dir "$small/etcd"
    trap - XFSZ
    fill c/ 100
    like "some were acknowledged" '^[1-9]' "$filled"
    ended
    same "a failed write ends the process with" 1 "$code"
    like "and says why" 'the member has stopped.*the store.s file system: Input/output error' \
        "$(grep 'has stopped' "$dir/lied.log")"
    start lied --data-dir "$small/etcd"
    same "with room it starts again, with everything acknowledged" yes \
        "$([ "$(holds c/)" -ge "$filled" ] && echo yes)"
    stop

    echo "-- a read-only disk"
    mount -o remount,ro "$small"
    rejects "a read-only file system" 1 'Read-only file system' --data-dir "$small/etcd"
    rejects "a new directory on it" 1 'Read-only file system' --data-dir "$small/other"
    mount -o remount,rw "$small"
    umount "$small"
fi

echo "-- a store at its quota"
start quota --quota-backend-bytes $((16 << 20))
fill q/ 40
like "writes are rejected at the quota" "$full" "$out"
like "after some" '^1[5-6]$' "$filled"
like "the alarm is on" 'alarm:NOSPACE' "$(e alarm list)"
like "the log says so" 'message exceeded backend quota; raising alarm' "$(cat "$dir/quota.log")"
index() { e endpoint status -w json | sed 's/.*"raftIndex":\([0-9]*\).*/\1/'; }
before=$(index)
for n in 1 2 3; do value | e put more >/dev/null 2>&1; done
same "rejected writes write nothing into the log" "$before" "$(index)"
same "everything acknowledged can be read" "$filled" "$(holds q/)"
same "deletes go through" "$filled" "$(e del --prefix q/)"
like "compaction, too" '^compacted revision' \
    "$(e compact --physical "$(e get x -w json | sed 's/.*"revision":\([0-9]*\).*/\1/')")"
until_true 10 e put q/again x || fail "then puts go on by themselves" OK "$(e put q/again x 2>&1)"
same "and the alarm is off" "" "$(e alarm list)"
stop

echo "-- whose directory"
# Start only m1 and m2, so that we can try various data directories as m3.
initial_cluster 1 2 3
# First, a member of another cluster (which has no quorum) runs at m3's address.
launch 3 --initial-cluster-token another --data-dir "$dir/foreign.etcd"
until_true 20 grep -q 'serving peer traffic' "$dir/m3.log"
launch 2
start 1
until_true 20 grep -q 'request cluster ID mismatch' "$dir/m1.log" ||
    fail "a member of another cluster" "request cluster ID mismatch" "$(tail -1 "$dir/m1.log")"
until_true 30 grep -q 'peer rejected the stream' "$dir/m3.log"
like "it is told why it is rejected" 'peer rejected the stream.*cluster ID mismatch' \
    "$(cat "$dir/m3.log")"
crash 3
same "two of three serve" OK "$(e put who m1)"
stop
launch 3 --data-dir "$dir/m1.etcd"
ended
same "another member's directory: exit code" 1 "$code"
like "another member's directory" \
    'belongs to member .*m1.* and the flags are those of member .* of the same cluster' \
    "$(cat "$dir/m3.log")"

start 1
same "its own member may have it" "$(lines who m1)" "$(e get who)"
launch 3 --initial-cluster-token another --data-dir "$dir/second.etcd"
until_true 20 grep -q 'waiting until another cluster has stopped' "$dir/m3.log"
like "nobody bootstraps a second cluster beside this one" \
    'belongs to cluster .* which is already running' "$(cat "$dir/m3.log")"
# The member decides anew every second, and must keep waiting.
sleep 3
alive || fail "the new member waits" "a process" "$(tail -1 "$dir/m3.log")"
crash
start 3
use 1
# Retry, because a removal is refused until the peers have been connected for a few seconds.
soon "member remove" 'removed from cluster' e member remove "$(e member list | grep ', m3,' |
    cut -d, -f1)"
ended 3
same "a removed member ends well" 0 "$code"
like "and says what to do" 'data-dir used by this member must be removed' "$(cat "$dir/m3.log")"
launch 3
ended
same "a removed member that is started again: exit code" 1 "$code"
like "a removed member that is started again" \
    'server is stopping: member [0-9a-f]+ has been permanently removed' "$(cat "$dir/m3.log")"
crash 1 2

if ! mount -t tmpfs -o size=260m none "$small" 2>/dev/null; then
    skip "a snapshot for a full disk" "mounting a tmpfs is not permitted here"
else
    echo "-- a snapshot for a member whose disk has no space for it"
    rm -rf "$dir"/m?.etcd
    cluster_flags=(--snapshot-count 50 --snapshot-catchup-entries 10)
    launch 1
    launch 2
    start 3 --data-dir "$small/etcd"
    use 1
    fill s/ 100
    same "three members take everything" 100 "$filled"
    crash 3
    fill t/ 80
    same "two of them, too" 80 "$filled"
    launch 3 --data-dir "$small/etcd"
    until_true 60 grep -q 'has no space for the snapshot' "$dir/m1.log" "$dir/m2.log" ||
        fail "the snapshot is rejected" "a reason" "$(tail -1 "$dir/m3.log")"
    alive || fail "the member goes on" "a process" "none: $(tail -2 "$dir/m3.log")"
    mount -o remount,size=900m "$small"
    until_true 60 eval '[ "$(holds t/)" = 80 ]' ||
        fail "with room, it gets the snapshot" 80 "$(holds t/)"
    crash 1 2 3
    umount "$small"
fi

start copied
same "put" OK "$(e put kept yes)"
stop
cp -a "$dir/copied.etcd" "$dir/copy.etcd"
start copied
rejects "a copy beside the running original" 1 'is already running: another process responds at' \
    --data-dir "$dir/copy.etcd"
stop
start copied --data-dir "$dir/copy.etcd"
same "without the original, it starts" "$(lines kept yes)" "$(e get kept)"
stop

start moved
same "put" OK "$(e put kept yes)"
id=$(e member list | cut -d, -f1)
stop
start elsewhere --data-dir "$dir/moved.etcd"
same "a machine that moved comes back with its data" "$(lines kept yes)" "$(e get kept)"
like "under its id and its new name" "^$id, started, elsewhere, ${peers[moved]}," "$(e member list)"
like "and says what it makes of it" 'it keeps its id, its cluster and its peer URLs' \
    "$(cat "$dir/elsewhere.log")"
stop

echo "-- pieces of a directory"
start apart --wal-dir "$dir/apart.wal"
same "put" OK "$(e put kept yes)"
stop
rejects "--wal-dir forgotten" 1 'is --wal-dir the one it was started with' \
    --data-dir "$dir/apart.etcd"
start apart --wal-dir "$dir/apart.wal"
same "with it everything is there" "$(lines kept yes)" "$(e get kept)"
stop
start other --wal-dir "$dir/other.wal"
stop
rejects "the log of another cluster" 1 'belongs to cluster|does not belong' \
    --data-dir "$dir/apart.etcd" --wal-dir "$dir/other.wal"
mv "$dir/apart.etcd/member/snap/store" "$dir/store"
rejects "a lost store" 1 'failed to start' --data-dir "$dir/apart.etcd" --wal-dir "$dir/apart.wal" \
    --auto-repair=false
mv "$dir/store" "$dir/apart.etcd/member/snap/store"
mkdir -p "$dir/odd/member" && : >"$dir/odd/member/wal"
rejects "a file where the log should be" 1 'Not a directory|File exists' --data-dir "$dir/odd"

echo "-- damage"
start hurt
same "put" OK "$(e put kept yes)"
stop
# damaged NAME: copies hurt.etcd to NAME.etcd, and sets $segment to the copy's last WAL segment and
# $batches to the offsets of the batches in it.
damaged() {
    rm -rf "$dir/$1.etcd"
    cp -a "$dir/hurt.etcd" "$dir/$1.etcd"
    segment=$(find "$dir/$1.etcd/member/wal" -name '*.wal' | sort | tail -1)
    mapfile -t batches < <(LC_ALL=C grep -abo MLB1 "$segment" | cut -d: -f1)
}
# scribble OFFSET BYTES: writes random bytes over the log.
scribble() { head -c "$2" /dev/urandom | dd of="$segment" bs=1 seek="$1" conv=notrunc status=none; }
data=$(find "$dir/hurt.etcd/member/snap/store" -name data.mdb)
damaged middle
like "the log has several batches" '^[0-9]{1,3}$' "$((${#batches[@]} - 3))"
scribble $((batches[1] + 50)) 8
rejects "corruption in the middle of the log" 1 'the log is damaged in .*\.wal at byte [0-9]+' \
    --data-dir "$dir/middle.etcd" --auto-repair=false
start middle
like "by default, the start skips what the store covers" 'skipped damage in a part of the log' \
    "$(cat "$dir/middle.log")"
same "and nothing is lost" "$(lines kept yes)" "$(e get kept)"
stop
damaged half
truncate -s "${batches[1]}" "$segment"
rejects "half of the log cut off" 1 \
    'the log is damaged in .*the file ends here, and once was longer' --data-dir "$dir/half.etcd"
damaged end
dd if=/dev/zero of="$segment" bs=1 seek="${batches[-3]}" count=4096 conv=notrunc status=none
rejects "the last batch zeroed with its seal" 1 'a later batch proves that more was durable' \
    --data-dir "$dir/end.etcd"
damaged header
scribble 8 8
rejects "corruption in the log's header" 1 'the log is damaged in .*\.wal at byte 0' \
    --data-dir "$dir/header.etcd"
damaged store
dd if=/dev/urandom of="${data/hurt.etcd/store.etcd}" bs=8192 count=1 conv=notrunc status=none
rejects "corruption in the store's header" 1 'is not a readable LMDB environment' \
    --data-dir "$dir/store.etcd"
damaged short
truncate -s 12288 "${data/hurt.etcd/short.etcd}"
rejects "the end of the store cut off" 1 \
    'data.mdb is cut off: the file has 12288 bytes instead of [0-9]+' --data-dir "$dir/short.etcd"

# Simulate a torn write: part of a batch follows the last one that was synced.
start hurt
for n in 1 2 3; do e put "kept$n" yes >/dev/null; done
soon "the last batch is sealed" 'kept3( MLB1){2}' eval \
    'cat "$dir"/hurt.etcd/member/wal/*.wal | LC_ALL=C grep -aoE "kept3|MLB1" | xargs'
crash
damaged torn
# The last marker in the file is the seal from the previous clean shutdown.
scribble "${batches[-2]}" 30
start torn
like "half a batch at the end is cut, and that is said" 'cut a torn tail off the log' \
    "$(cat "$dir/torn.log")"
same "and everything acknowledged is there" "$(lines kept yes kept1 yes kept2 yes kept3 yes)" \
    "$(e get --prefix kept)"
stop
verdict
