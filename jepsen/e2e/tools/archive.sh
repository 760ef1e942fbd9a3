#!/usr/bin/env bash
# Tests archives of real clusters: random restore points, damage, retention and key history. SERVER
# may be etcd. ONLY=kills runs an extra case that kills archivers a thousand times. The tests with
# S3, including the loss of all machines, are in archive_encryption.sh.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
. "$repository/jepsen/harness/archive.sh"
setup "$@"
# Eleven cases run at once, and beside the rest of CI, an archiver starts slowly.
soon_seconds=90

# equals FLAG: restores the point that FLAG selects as an etcd backup, sets $restored to its
# revision, and checks that its hash matches the cluster's at that revision.
equals() {
    rm -f "$dir/restored.db"
    restored=$(restore "$1" --format etcd --output "$dir/restored.db" -w json 2>"$dir/error" |
        jq .revision)
    # On a busy machine the archiver may lose sight of the cluster for a second, and a restore to a
    # time in that gap is then refused.
    ! grep -q 'no exact time' "$dir/error" || return 1
    same "the hash of $1$(cat "$dir/error")" "$(hash_at "${restored:-0}")" \
        "$("$mainstayutl" hashkv "$dir/restored.db" -w json | jq .hash)"
}

# metrics NAME…: prints the values of the archiver's metrics.
metrics() {
    local name
    for name; do curl -s "$net.1:$spare_port/metrics" |
        grep -F "mainstay_archive_$name{archive=\"$archive\"}" | cut -d' ' -f2; done | xargs
}
restorer() { if is_mainstay; then echo "$mainstayutl"; else echo "$etcdutl"; fi; }
verify() {
    c archive verify --from "$archive" 2>&1
    echo "exit $?"
}

restore_points() {
    local number time known=0
    use_files
    cluster 1
    archiver 1 --base-interval 2s --verify-interval 2s --listen-metrics "$net.1:$spare_port"
    level
    (steady 6 50 100 >"$dir/acknowledged")
    level
    while read -r number _; do
        equals --revision="$number"
        same "the revision" "$number" "$restored"
    done < <(shuf -n 10 "$dir/acknowledged")
    while read -r number time _; do
        equals --at="$(date -u -d "@$time" +%FT%T.%3NZ)" || continue
        known=$((known + 1))
        same "writes on the wrong side of $time" "" \
            "$(awk -v r="$restored" -v t="$time" \
                '$1 > r ? $2 < t - 1.01 : $2 - $3 / 1000 > t + 0.01' "$dir/acknowledged")"
    done < <(shuf -n 10 "$dir/acknowledged")
    like "times that the archive knows" '^([3-9]|10)$' $known
    soon "the future" 'the archive ends with revision.*restorable: revisions 1 to' restore \
        --at 2200-01-01T00:00:00Z --data-dir "$dir/never"
    soon "the archiver's metrics" '^1 1 1 0$' eval \
        'metrics is_writer restorable_timestamp_seconds verified_timestamp_seconds status | sed -E "s/[0-9]{10}/1/g"'
    crash 11
    # An archiver deletes old objects when it starts, so we restart it until they are old enough.
    # Each run is longer than the last, because a start can take several seconds on a busy machine.
    local since=$SECONDS
    soon "old restore points go" 'Bases +1,.*revisions [0-9]{2,} to.*exit 0' eval \
        'archiver 1 --keep 3s --base-bytes 1; sleep $((2 + (SECONDS - since) / 2)); crash 11
        status --verify'
    equals --revision="$(revision)"
    soon "an archive that has stopped" 'ERROR +the archive has not grown.*exit 2' status \
        --max-lag 1s
    soon "the same for Prometheus" $'\nmainstay_archive_status[^ ]* 2' status --max-lag 1s \
        --prometheus
}

damage() {
    local i segment part
    use_files
    cluster 1
    archiver 1 --interval 100ms
    for i in 1 2 3 4; do
        level
        c put key $i >/dev/null
    done
    level
    crash 11
    segment=log/00000000/000000000003
    archive=file://$dir/other archiver 2 --interval 100ms
    until_true 30 eval 'c put other 1; [ -e "$dir/other/$segment" ]'
    crash 12
    cp "$dir/archive/$segment" "$dir/sound"
    rejected() {
        soon "$1" "cannot give the latest state.*$segment $1.*restorable: revisions 1 to [12]," \
            restore --data-dir "$dir/never"
    }
    rm "$dir/archive/$segment"
    rejected "is missing"
    cp "$dir/other/$segment" "$dir/archive/$segment"
    rejected "does not belong"
    head -c -1 "$dir/sound" >"$dir/archive/$segment"
    rejected "is damaged"
    same "a rejected restore leaves nothing" "" "$(ls -d "$dir/never" 2>/dev/null)"
    soon "the check finds it" "ERROR +the latest state cannot.*$segment is damaged.*exit 2" status \
        --verify
    archiver 1 --new-base
    soon "a new base does not hide the loss" 'Restorable.*Restorable.*archive acknowledge.*exit 2' \
        status --verify
    like "it is acknowledged" "Acknowledged: .*$segment" \
        "$(c archive acknowledge --from "$archive" --verify)"
    soon "then all is well" 'Restorable.*Restorable.*exit 0' status --verify
    crash 11
    cp "$dir/sound" "$dir/archive/$segment"
    rm -r "$dir/archive/waivers"
    part=$(ls "$dir"/archive/parts/*/* | tail -1)
    cp "$part" "$dir/sound"
    : >"$part"
    soon "the listing shows an empty part" 'its size is wrong.*exit 2' status --quick
    {
        printf x
        tail -c +2 "$dir/sound"
    } >"$part"
    soon "a changed byte needs no flag" 'parts/.* is damaged.*exit 2' status
    rm "$dir/archive/identity"
    equals --revision="$(revision)"
    like "an older base stands in" 'identity is missing.*parts/.* is damaged' "$(cat "$dir/error")"
    {
        c put key 5
        c put key 6
        c compaction "$(revision)"
        c put key 7
    } >/dev/null
    cp "$dir/sound" "$part"
    archiver 1
    soon "a gap is lost history" 'Restorable.*Restorable.*ERROR.*has a gap after revision.*exit 2' \
        status
    c archive acknowledge --from "$archive" >/dev/null
    level
    soon "a compaction that overtakes the archive" 'has a gap after' restore \
        --revision $(($(revision) - 2)) --data-dir "$dir/never"
    equals --revision="$(revision)"
}

old_losses() {
    needs "old losses" faketime || return
    local first
    use_files
    cluster 1
    archiver 1 --interval 100ms --base-interval 1s --verify-interval 2s \
        --listen-metrics "$net.1:$spare_port"
    # While all tests start on a busy machine, each base can take ten seconds.
    soon_seconds=120 soon "several bases" 'Bases +[4-9],' eval 'c put key x; status --quick'
    level
    rm "$dir/archive/log/00000000/000000000003"
    soon "the metrics show a loss before the newest base" '^2$' metrics status
    c archive acknowledge --from "$archive" >/dev/null
    soon "until it is acknowledged" '^0$' metrics status
    crash 11
    rm "$dir/archive/bases/$(ls "$dir/archive/bases" | sed -n 2p)"
    c archive acknowledge --from "$archive" >/dev/null
    first=$(ls "$dir/archive/bases" | head -1)
    mv "$dir/archive/bases/$first" "$dir/description"
    like "an acknowledgement hides no other loss" "bases/$first is missing.*exit 2" "$(status)"
    $(shifted +2h) "$mainstayctl" archive expire --from "$archive" --keep 30d >/dev/null 2>&1
    mv "$dir/description" "$dir/archive/bases/$first"
    like "an expiry keeps the parts of a lost description" 'exit 0' "$(status --verify)"
    rm -r "$dir/archive"/*/
    like "a service does not start over behind the header" 'there is no archive' \
        "$(timeout 60 "$mainstayctl" --endpoints="${clients[1]}" archive run --to "$archive" \
            --no-init 2>&1)"
}

# A restore must drop the alarms in the base, and must pick up the new TTL of a regranted lease.
leases_and_alarms() {
    use_files
    cluster 1
    post() { curl -sf "${clients[$1]}/v3/$2" -d "$3"; }
    grant() {
        post 1 lease/grant "{\"ID\":7,\"TTL\":$1}"
        c put key x --lease 7
    } >/dev/null
    restored() {
        rm -f "$dir/restored.db"
        restore --format etcd --output "$dir/restored.db" >/dev/null 2>&1
    }
    grant 100
    post 1 maintenance/alarm '{"action":"ACTIVATE","memberID":"1","alarm":"NOSPACE"}' >/dev/null
    archiver 1
    level
    c alarm disarm >/dev/null
    c lease revoke 7 >/dev/null
    grant 5000
    soon "a lease that is granted again gets its new TTL" 'match the cluster.*exit 0' verify
    level
    crash 11
    restored
    crash 1
    rm -r "$dir/m1.etcd"
    "$(restorer)" snapshot restore "$dir/restored.db" --name m1 --data-dir "$dir/m1.etcd" \
        --initial-cluster "$initial" \
        --initial-advertise-peer-urls "${peers[1]}" >/dev/null 2>&1
    start 1
    like "also in a restore" 'TTL.5000s' "$(c lease timetolive 7)"
    same "an alarm of the base is not restored" "" "$(c alarm list)"
}

key_history() {
    local before lease from flags_of_get
    use_files
    cluster 1
    archiver 1
    level
    lease=$(c lease grant 600 | cut -d' ' -f2)
    {
        c put /a/1 one
        c put /a/1 second
        c put /a/2 two --lease "$lease"
        c put /b x
    } >/dev/null
    level
    before=$(date -u +%FT%T.%3NZ)
    {
        c del --prefix /a/
        c put /b yy
        c put /c z
    } >/dev/null
    level
    for from in "" "--archive=$archive"; do
        soon "history $from" ' 2 .*created +3 B.* 3 .*changed +6 B.* 6 .*deleted' c history /a/1 \
            $from
        soon "a lease in the history $from" "VALUE. +4 .*$lease +/a/2" c history --prefix /a/ \
            --from 4 $from
        same "diff $from" "$(lines "deleted /a/1" "deleted /a/2" "changed /b")" \
            "$(c diff --from 5 --to 7 / $from | sed -E 's|^(\w+) [^/]*(\S+).*|\1 \2|')"
        like "a dry run $from" 'from revision 5.*put back +key +/a/1' \
            "$(c undelete /a/1 --dry-run $from)"
    done
    for flags_of_get in "" "--limit=2 --sort-by=VALUE --order=DESCEND" --min-mod-rev=4; do
        same "get --at $flags_of_get" "$(c get --prefix / --rev 5 $flags_of_get)" \
            "$(c get --prefix / --at "$before" --archive "$archive" $flags_of_get)"
    done
    {
        c compaction 8
        c lease revoke "$lease"
    } >/dev/null
    soon "compacted history" 'add --backup=PATH or --archive' c undelete /a/1 --at 5
    soon "one command puts keys back" 'put back +key +/a/1.*skip +key +/a/2' c undelete \
        --prefix /a/ --archive "$archive"
    c undelete --prefix / --at "$before" --archive "$archive" --without-lease >/dev/null 2>&1
    same "nothing is overwritten" "$(lines second two yy z)" \
        "$(c get --prefix / --print-value-only)"
    c undelete /b --at 5 --archive "$archive" --overwrite >/dev/null
    same "unless the user wants that" x "$(c get /b --print-value-only)"

    stop 11
    same "SIGTERM ends the archiver" 0 "$code"
    local listing
    listing=$(ls -lR "$dir/archive")
    initial_cluster 2
    fork() { server=$bin/mainstay launch 2 --from-archive "$archive" --at "$1"; }
    fork "$before"
    await 2
    same "a fork has the restore point" "$(lines 5 second)" "$(
        at=2 revision
        at=2 c get /a/1 --print-value-only
    )"
    same "and another cluster id" 2 "$(for at in 1 2; do
        c get x -w fields | grep ClusterID
    done | sort -u | wc -l)"
    at=2 c put tried it >/dev/null
    crash 2
    fork 3
    soon "a fork takes no used directory" 'already has a member' cat "$dir/m2.log"
    fork "$before"
    await 2
    same "a restart continues the fork" it "$(at=2 c get tried --print-value-only)"
    same "the archive is untouched" "$listing" "$(ls -lR "$dir/archive")"
    soon "the flags of snapshot restore" '"new-latest-revision": 1005' restore --revision 5 \
        --data-dir "$dir/m3" --wal-dir "$dir/m4" --name n \
        --initial-cluster n=http://n:1 --initial-advertise-peer-urls http://n:1 \
        --initial-cluster-token t --bump-revision 1000 --mark-compacted
}

wrong_clocks() {
    needs "wrong clocks" faketime || return
    local before shift bases=1
    use_files
    cluster 1
    archiver 1
    level
    c put key good >/dev/null
    level
    before=$(date -u +%FT%T.%3NZ)
    c put key bad >/dev/null
    level
    for shift in -60d +60d +0; do
        crash 11
        through=$(shifted $shift) archiver 1 --keep 30d
        soon "a base by a clock at $shift" "Bases +$((++bases))," status
        # The archiver looks for expired history after each base, and must find none.
        sleep 1
    done
    soon "a wrong clock deletes nothing" 'revisions 1 to 3,' status
    same "an earlier time stays restorable" good \
        "$(c get key --at "$before" --archive "$archive" --print-value-only)"
    level
    before=$(date -u +%FT%T.%3NZ)
    c put key later >/dev/null
    level
    same "and so is a later one" bad \
        "$(c get key --at "$before" --archive "$archive" --print-value-only)"
    crash 11
    through=$(shifted -1h) archiver 1
    soon "a clock that stays wrong" 'has not grown for.*exit 2' status
    crash 11
    like "a dry run" 'Would delete [1-9]' \
        "$(c archive expire --from "$archive" --keep 1s --dry-run)"
    archiver 1 --base-interval 1s
    soon "old bases still expire" 'Bases +[123],.*exit 0' eval \
        'c archive expire --from "$archive" --keep 1s; status'
    crash 11
}

mistakes() {
    local i compacted
    use_files
    cluster 1
    like "a service begins no archive" 'there is no archive at this URL' "$(
        mkdir "$dir/archive"
        c archive run --to "$archive" --no-init 2>&1
    )"
    c archive init --to "$archive" >/dev/null
    archiver 1 --no-init --listen-metrics "$net.1:$spare_port"
    level
    rm -rf "$dir/archive"/*
    soon "an emptied bucket gets a new base, and stays an error" 'Restorable.*is missing.*exit 2' \
        status
    soon "also in the metrics" '^2$' metrics status
    crash 11
    archiver 1 --no-init --listen-metrics "$net.1:$spare_port"
    soon "also after a restart" '^1 2$' metrics is_writer status
    c archive acknowledge --from "$archive" >/dev/null
    soon "until a person acknowledges it" '^0$' metrics status
    for i in {1..20}; do c put key "$i"; done >/dev/null
    {
        c snapshot save "$dir/backup.db"
        level
        c del key
    } >/dev/null 2>&1
    level
    crash 11
    soon "the doctor knows archives" 'archive at file:.*has not grown.*archive run' c doctor \
        --backups "$archive" --max-backup-age 1ms
    same "it starts no archiver, which could lack the key" "" "$(grep '\$ .*archive run' <<<"$got")"
    {
        c put key newer
        c del key
    } >/dev/null
    soon "a stale archive puts back no old value" "may lack the latest changes" c undelete key \
        --archive "$archive"
    archiver 1
    level
    crash 11
    soon "a late archiver knows no exact times" 'before 20.* deleted' c history key \
        --archive "$archive" --from "$(revision)"
    crash 1
    rm -r "$dir/m1.etcd"
    start 1
    soon "a replaced cluster with the same id" 'needs an archive of its own.*exit 2' status
    crash 1
    rm -r "$dir/m1.etcd"
    "$mainstayutl" snapshot restore "$dir/backup.db" --name m1 --data-dir "$dir/m1.etcd" \
        --initial-cluster "$initial" \
        --initial-advertise-peer-urls "${peers[1]}" --bump-revision 1000 \
        --mark-compacted 2>/dev/null
    server=$bin/mainstay start 1
    archiver 2
    soon "a restored one whose revision was moved on" 'Raft log went back' cat "$dir/archiver2.log"
    archive=file://$dir/bumped
    archiver 3
    level
    {
        c put key 1
        c put key 2
        compacted=$(revision)
        c compaction "$compacted"
        c put key 3
    } >/dev/null
    soon "the archive has a hash from after the compaction" '^true$' eval \
        'c archive verify --from "$archive" -w json 2>/dev/null |
            jq ".checked_revision >= $compacted"'
    level
    like "its own archive keeps the hash through a compaction" 'match the cluster.*exit 0' \
        "$(verify)"
    crash 13
    : >"$(ls "$dir"/bumped/log/*/* | tail -1)"
    archiver 3
    soon "a damaged end does not hide its gap" 'has a gap after.*exit 2' status
    crash 13
}

# The source cluster is restored from an older snapshot and then overtakes the archive's revision.
# The archiver must notice the divergence, even though the last events are the same in both
# histories.
restored_source() {
    local compacts
    use_files
    cluster 1
    rounds() {
        local i
        c put "$1" x
        for i in 1 2 3; do
            c put canary x
            c del canary
        done
    } >/dev/null
    for compacts in no yes; do
        archive=file://$dir/archive-$compacts
        c snapshot save "$dir/backup.db" >/dev/null 2>&1
        rounds undone
        archiver 1
        level
        crash 11
        crash 1
        rm -r "$dir/m1.etcd"
        "$(restorer)" snapshot restore "$dir/backup.db" --name m1 --data-dir "$dir/m1.etcd" \
            --initial-cluster "$initial" \
            --initial-advertise-peer-urls "${peers[1]}" >/dev/null 2>&1
        start 1
        rounds other
        rounds more
        [ $compacts = no ] || c compaction $(($(revision) - 9)) >/dev/null
        like "another history, compacted: $compacts" 'hash of revision .* differs' \
            "$(timeout 60 "$mainstayctl" --endpoints="${clients[1]}" archive run \
                --to "$archive" 2>&1)"
        like "a verification sees it too" 'keys differ from the hash.*exit 2' "$(verify)"
    done
    archive=file://$dir/archive
    archiver 1
    level
    rounds one
    level
    crash 11
    rounds two
    c compaction $(($(revision) - 10)) >/dev/null
    archiver 1
    level
    same "the same history continues after a compaction, without a gap" 1 \
        "$(status | grep -c Restorable)"
    crash 11
    c compaction "$(revision)" >/dev/null
    rounds three
    archiver 1
    level
    same "also if the archive's last revision is the compact revision" 1 \
        "$(status | grep -c Restorable)"
    like "a verification" 'match the cluster.*exit 0' "$(verify)"
    crash 11 1
    echo junk >"$dir/archive/log/00000000/000000000500"
    like "a stray object does not end the log" 'Restored revision' \
        "$(restore --format etcd --output "$dir/stray.db" 2>&1)"
    rm "$dir/archive/log/00000000/000000000500"
    like "a restore without the hash" 'were not compared' \
        "$(restore --skip-hash-check --format etcd --output "$dir/unchecked.db" 2>&1)"
    like "one without the cluster" 'match the hash.*does not respond.*exit 0' "$(verify)"
}

# A starting archiver compares hashes with the cluster, and must succeed even though constant
# compactions keep changing them.
frequent_compactions() {
    local i
    use_files
    cluster 1
    python3 "$here/fill.py" "${clients[1]}" /a/ 20000 500
    (steady 2 300 10 >/dev/null)
    archiver 1
    level
    crash 11
    c compaction 2 >/dev/null
    for ((i = 3; ; i++)); do
        curl -s "${clients[1]}/v3/kv/compaction" -d "{\"revision\":$i}" >/dev/null
        sleep 0.1
    done &
    pids[20]=$!
    archiver 2
    soon "an archiver starts between them" 'this archiver writes' cat "$dir/archiver2.log"
    same "without a gap" "" "$(grep gap "$dir/archiver2.log")"
    crash 20 12
}

failing_bases() {
    use_files
    cluster 1
    c user add leaver:secret >/dev/null
    mkdir "$dir/tmp"
    TMPDIR=$dir/tmp archiver 1 --listen-metrics "$net.1:$spare_port"
    soon "the archiver verifies the archive" 'Verified +20.*exit 0' status
    rmdir "$dir/tmp"
    c user delete leaver >/dev/null
    like "a deleted user is noticed at once" 'users or roles have changed.*exit [12]' "$(status)"
    soon "the failed base is an error" 'ERROR +revocations, users or roles.*TMPDIR.*exit 2' status
    soon "also in the metrics" '^2$' metrics status
    mkdir "$dir/tmp"
    level
    like "the next base lacks the user" ' 0 users' "$(verify)"
    crash 11
}

# first-archive was written by release 0.2.0, whose format is the same as that of 0.1.0.
upgrade() {
    use_files
    cp -r "$here/first-archive" "$dir/archive"
    like "it is checked" 'revisions 1 to 4,.*Checked +the latest state' \
        "$("$mainstayctl" --endpoints 127.0.0.1:1 archive status --from "$archive")"
    same "an old time" 2 "$("$mainstayctl" get a --at 2026-12-28T10:45:18.182Z \
        --archive "$archive" --print-value-only 2>&1)"
    restore --format etcd --output "$dir/latest.db" >/dev/null
    "$(restorer)" snapshot restore "$dir/latest.db" --name m1 --data-dir "$dir/m1.etcd" \
        --initial-cluster m1=http://first:2380 \
        --initial-advertise-peer-urls http://first:2380 >/dev/null 2>&1
    cluster 1
    same "the hash of its cluster" 2318553863 "$(hash_at 4)"
    c put more yes >/dev/null
    archiver 1
    soon "an archiver continues it" 'Restorable +revisions 1 to 5,.*Verified +20.*exit 0' status \
        --verify
    crash 11
}

kills() {
    local i
    use_s3 || return
    cluster 1
    archiver 1
    archiver 2
    level
    steady 1000 50 100 >/dev/null &
    pids[20]=$!
    for _ in {1..1000}; do
        sleep "0.$((RANDOM % 3))$RANDOM"
        i=$((1 + RANDOM % 2))
        crash 1$i
        archiver $i --interval 50ms --base-interval 20s
    done
    crash 20
    level
    soon "no gap" "revisions 1 to $(revision),.*exit 0" status --verify
    echo "$got"
    for i in $(shuf -n 20 -i "2-$(revision)"); do equals --revision="$i"; done
}

cases restore_points damage old_losses leases_and_alarms key_history wrong_clocks mistakes \
    restored_source frequent_compactions failing_bases upgrade
