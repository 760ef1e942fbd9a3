#!/usr/bin/env bash
# Archives of real clusters: the loss of all machines, random restore points, damage, retention, and the history of keys.
# The lost cluster has its archive in an S3 server, which needs `minio` on the PATH. SERVER may be an etcd.
# ONLY=kills kills real archivers a thousand times.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"

use_files() { archive=file://$dir/archive; }
use_s3() {
    needs "S3" minio || { use_files; return; }
    export AWS_ACCESS_KEY_ID=operator AWS_SECRET_ACCESS_KEY=not-a-secret AWS_ALLOW_HTTP=true AWS_ENDPOINT=http://$net.9:$spare_port
    mkdir -p "$dir/s3/backups"
    MINIO_ROOT_USER=operator MINIO_ROOT_PASSWORD=not-a-secret MINIO_BROWSER=off MINIO_UPDATE=off \
        minio server --certs-dir "$dir/s3-certs" --address "$net.9:$spare_port" "$dir/s3" >"$dir/s3.log" 2>&1 &
    archive=s3://backups/one
    reserve 1
    soon "the S3 server starts" 'there is no archive' status
}
# archiver NUMBER FLAG…: starts one. For `crash`, it has the number 10 + NUMBER.
archiver() {
    ${through:-} "$mainstayctl" --endpoints="${clients[$at]}" archive run --to "$archive" "${@:2}" >>"$dir/archiver$1.log" 2>&1 &
    pids[1$1]=$!
}
status() { c archive status --from "$archive" "$@"; echo "exit $?"; }
level() { soon "the archive is level" ' 0 revisions.*exit 0' status; }
restore() { "$mainstayctl" archive restore --from "$archive" "$@"; }
steady() { exec python3 "$here/steady.py" "${clients[1]}" "$@"; }
hash_at() { c endpoint hashkv --rev "$1" -w json | jq '.[0].HashKV.hash'; }
revision() { c get x -w json | jq .header.revision; }
# equals FLAG: the restore point, as a backup, must have the hash that the cluster has for its revision, $restored.
equals() {
    rm -f "$dir/restored.db"
    restored=$(restore "$1" --format etcd --output "$dir/restored.db" -w json 2>"$dir/error" | jq .revision)
    # On a busy machine, the archiver may not have seen the cluster for a second. Then it rejects that time.
    ! grep -q 'no exact time' "$dir/error" || return 1
    same "the hash of $1$(cat "$dir/error")" "$(hash_at "${restored:-0}")" "$("$mainstayutl" hashkv "$dir/restored.db" -w json | jq .hash)"
}

lost_cluster() {
    local i lease expected
    use_s3
    cluster 3
    for i in 1 2 3; do at=$i archiver $i; done
    level
    lease=$(c lease grant 7777 | cut -d' ' -f2)
    c put leased yes --lease "$lease" >/dev/null
    steady 120 200 1000 >"$dir/acknowledged" &
    sleep 2; { c del --prefix /registry/pods/default/pod-1; c compaction $(($(revision) / 2)); } >/dev/null
    sleep "5.$RANDOM"
    crash "${!pids[@]}"
    mkdir "$dir/burnt"; mv "$dir"/m?.etcd "$dir/burnt"
    if is_mainstay; then
        restored=$(restore --all-members --data-dir "$dir" --initial-cluster "$initial" -w json 2>"$dir/error" | jq .revision)
    else
        restored=$(restore --format etcd --output "$dir/latest.db" -w json | jq .revision)
        for i in 1 2 3; do
            "$etcdutl" snapshot restore "$dir/latest.db" --name m$i --data-dir "$dir/m$i.etcd" --initial-cluster "$initial" \
                --initial-advertise-peer-urls "${peers[$i]}" --initial-cluster-token restored >"$dir/error" 2>&1
        done
    fi
    got=$(awk -v restored="$restored" '$1 > restored && !missing++ { first = $2 } { last = $2 }
        END { printf "%d of %d acknowledged writes are missing, those of the last %.2f s", missing, NR, missing ? last - first : 0 }' "$dir/acknowledged")
    echo "$archive: $got"
    like "even on a busy machine, little is lost" 'last [0-3]\.' "$got"
    # Only the test can still ask the old members.
    for i in 1 2 3; do launch $i --data-dir "$dir/burnt/m$i.etcd"; done
    await 1; expected=$(hash_at "$restored"); crash 1 2 3; rm -r "$dir/burnt"
    cluster 3
    for i in 1 2 3; do same "the hash of m$i" "$restored $expected" "$(at=$i revision) $(at=$i hash_at 0)"; done
    soon "the lease" 'TTL\(7777s\).*leased' c lease timetolive "$lease" --keys
    same "a write" OK "$(c put after all)"
    soon "the old archive takes no new history" 'needs an archive of its own' timeout 20 "$mainstayctl" --endpoints="${clients[1]}" archive run --to "$archive"
}

restore_points() {
    local number time known=0
    use_files
    cluster 1
    archiver 1 --base-interval 2s --listen-metrics "$net.1:$spare_port"
    level
    (steady 6 50 100 >"$dir/acknowledged")
    level
    while read -r number _; do equals --revision="$number"; same "the revision" "$number" "$restored"; done < <(shuf -n 10 "$dir/acknowledged")
    while read -r number time _; do
        equals --at="$(date -u -d "@$time" +%FT%T.%3NZ)" || continue
        known=$((known + 1))
        same "writes on the wrong side of $time" "" \
            "$(awk -v r="$restored" -v t="$time" '$1 > r ? $2 < t - 1.01 : $2 - $3 / 1000 > t + 0.01' "$dir/acknowledged")"
    done < <(shuf -n 10 "$dir/acknowledged")
    like "times that the archive knows" '^([3-9]|10)$' $known
    soon "the future" 'the archive ends with revision.*restorable: revisions 1 to' restore --at 2200-01-01T00:00:00Z --data-dir "$dir/never"
    soon "the archiver's metrics" $'\nmainstay_archive_is_writer 1\n.*restorable_timestamp_seconds [1-9]' curl -s "$net.1:$spare_port/metrics"
    crash 11
    soon "old restore points go" 'Bases +1,.*revisions [0-9]{2,} to.*exit 0' eval 'archiver 1 --keep 3s --base-bytes 1; sleep 2; crash 11; status --verify'
    equals --revision="$(revision)"
    soon "an archive that has stopped" 'ERROR +the archive has not grown.*exit 2' status --max-lag 1s
    soon "the same for Prometheus" $'\nmainstay_archive_status 2' status --max-lag 1s --prometheus
}

damage() {
    local i segment
    use_files
    cluster 1
    archiver 1 --interval 100ms
    for i in 1 2 3 4; do level; c put key $i >/dev/null; done
    level; crash 11
    segment=log/00000000/000000000003
    archive=file://$dir/other archiver 2 --interval 100ms
    until_true 30 eval 'c put other 1; [ -e "$dir/other/$segment" ]'; crash 12
    cp "$dir/archive/$segment" "$dir/sound"
    rejected() { soon "$1" "cannot give the latest state.*$segment $1.*restorable: revisions 1 to [12]," restore --data-dir "$dir/never"; }
    rm "$dir/archive/$segment"; rejected "is missing"
    cp "$dir/other/$segment" "$dir/archive/$segment"; rejected "does not belong"
    head -c -1 "$dir/sound" >"$dir/archive/$segment"; rejected "is damaged"
    same "a rejected restore leaves nothing" "" "$(ls -d "$dir/never" 2>/dev/null)"
    soon "the check finds it" "ERROR +the latest state cannot.*$segment is damaged.*exit 2" status --verify
    archiver 1 --new-base
    soon "a new base helps" 'Restorable.*Restorable.*exit 1' status --verify
    crash 11; cp "$dir/sound" "$dir/archive/$segment"
    echo more >>"$(ls "$dir"/archive/parts/*/* | tail -1)"; rm "$dir/archive/identity"
    equals --revision="$(revision)"
    like "an older base stands in" 'identity is missing.*parts/.* is damaged' "$(cat "$dir/error")"
    { c put key 5; c put key 6; c compaction "$(revision)"; c put key 7; } >/dev/null
    archiver 1
    level
    soon "a compaction that overtakes the archive" 'has a gap after' restore --revision $(($(revision) - 2)) --data-dir "$dir/never"
    equals --revision="$(revision)"
}

key_history() {
    local before lease from flags_of_get
    use_files
    cluster 1
    archiver 1
    level
    lease=$(c lease grant 600 | cut -d' ' -f2)
    { c put /a/1 one; c put /a/1 second; c put /a/2 two --lease "$lease"; c put /b x; } >/dev/null
    level; before=$(date -u +%FT%T.%3NZ)
    { c del --prefix /a/; c put /b yy; c put /c z; } >/dev/null
    level
    for from in "" "--archive=$archive"; do
        soon "history $from" ' 2 .*created +3 B.* 3 .*changed +6 B.* 6 .*deleted' c history /a/1 $from
        soon "a lease in the history $from" "KEY. +4 .*$lease +/a/2" c history --prefix /a/ --from 4 $from
        same "diff $from" "$(lines "deleted /a/1" "deleted /a/2" "changed /b")" "$(c diff --from 5 --to 7 / $from | awk '{ print $1, $NF }')"
        same "a dry run $from" "would put back /a/1 from revision 3" "$(c undelete /a/1 --dry-run $from)"
    done
    for flags_of_get in "" "--limit=2 --sort-by=VALUE --order=DESCEND" --min-mod-rev=4; do
        same "get --at $flags_of_get" "$(c get --prefix / --rev 5 $flags_of_get)" "$(c get --prefix / --at "$before" --archive "$archive" $flags_of_get)"
    done
    { c compaction 8; c lease revoke "$lease"; } >/dev/null
    soon "compacted history" 'add --archive' c undelete /a/1 --at 5
    soon "one command puts keys back" 'put back /a/1.*left out /a/2.*lease has ended' c undelete --prefix /a/ --archive "$archive"
    c undelete --prefix / --at "$before" --archive "$archive" --without-lease >/dev/null 2>&1
    same "nothing is overwritten" "$(lines second two yy z)" "$(c get --prefix / --print-value-only)"
    c undelete /b --at 5 --archive "$archive" --overwrite >/dev/null
    same "unless the user wants that" x "$(c get /b --print-value-only)"

    stop 11; same "SIGTERM ends the archiver" 0 "$code"
    local listing; listing=$(ls -lR "$dir/archive")
    initial_cluster 2
    fork() { server=$bin/mainstay launch 2 --from-archive "$archive" --at "$1"; }
    fork "$before"; await 2
    same "a fork has the restore point" "$(lines 5 second)" "$(at=2 revision; at=2 c get /a/1 --print-value-only)"
    same "and another cluster id" 2 "$(for at in 1 2; do c get x -w fields | grep ClusterID; done | sort -u | wc -l)"
    at=2 c put tried it >/dev/null; crash 2
    fork 3; soon "a fork takes no used directory" 'already has a member' cat "$dir/m2.log"
    fork "$before"; await 2
    same "a restart continues the fork" it "$(at=2 c get tried --print-value-only)"
    same "the archive is untouched" "$listing" "$(ls -lR "$dir/archive")"
    soon "the flags of snapshot restore" '"new-latest-revision": 1005' restore --revision 5 --data-dir "$dir/m3" --wal-dir "$dir/m4" --name n \
        --initial-cluster n=http://n:1 --initial-advertise-peer-urls http://n:1 --initial-cluster-token t --bump-revision 1000 --mark-compacted
}

wrong_clocks() {
    needs "wrong clocks" faketime || return
    local before shift bases=1
    use_files
    cluster 1
    archiver 1; level; c put key good >/dev/null
    level; before=$(date -u +%FT%T.%3NZ); c put key bad >/dev/null; level
    for shift in -60d +60d +0; do
        crash 11; through=$(shifted $shift) archiver 1 --keep 30d
        soon "a base by a clock at $shift" "Bases +$((++bases))," status; sleep 1
    done
    soon "a wrong clock deletes nothing" 'revisions 1 to 3,' status
    soon "and it restores no wrong state" 'clock went back.*Choose a revision' c get key --at "$before" --archive "$archive"
    crash 11
}

mistakes() {
    local i
    use_files
    cluster 1
    archiver 1; level
    rm -rf "$dir/archive"/*
    soon "an emptied bucket is reported" 'bases/.* is missing' cat "$dir/archiver1.log"
    for i in {1..20}; do c put key "$i"; done >/dev/null
    { c snapshot save "$dir/backup.db"; level; sleep 1; c del key; } >/dev/null 2>&1
    level; crash 11
    soon "the doctor knows archives" 'newest backup at file:.*archive run' c doctor --backups "$archive" --max-backup-age 1ms
    { c put key newer; c del key; } >/dev/null
    soon "a stale archive puts back no old value" "lacks this cluster's latest" c undelete key --archive "$archive"
    archiver 1; level; crash 11
    soon "a late archiver knows no exact times" 'before 20.* deleted' c history key --archive "$archive" --from "$(revision)"
    crash 1; rm -r "$dir/m1.etcd"; start 1
    soon "a replaced cluster with the same id" 'was replaced or restored.*exit 2' status
    crash 1; rm -r "$dir/m1.etcd"
    "$mainstayutl" snapshot restore "$dir/backup.db" --name m1 --data-dir "$dir/m1.etcd" --initial-cluster "$initial" \
        --initial-advertise-peer-urls "${peers[1]}" --bump-revision 1000 --mark-compacted 2>/dev/null
    server=$bin/mainstay start 1; archiver 2
    soon "a restored one whose revision was moved on" 'Raft log went back' cat "$dir/archiver2.log"
}

kills() {
    local i
    use_s3
    cluster 1
    archiver 1; archiver 2
    level
    steady 1000 50 100 >/dev/null & pids[20]=$!
    for _ in {1..1000}; do
        sleep "0.$((RANDOM % 3))$RANDOM"
        i=$((1 + RANDOM % 2)); crash 1$i; archiver $i --interval 50ms --base-interval 20s
    done
    crash 20; level
    soon "no gap" "revisions 1 to $(revision),.*exit 0" status --verify; echo "$got"
    for i in $(shuf -n 20 -i "2-$(revision)"); do equals --revision="$i"; done
}

cases lost_cluster restore_points damage key_history wrong_clocks mistakes
