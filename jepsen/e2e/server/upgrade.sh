#!/usr/bin/env bash
# The format level of a cluster, and the refusal of an older data directory.
# scripts/long/upgrade-check upgrades and rolls back with the real programs of the previous release.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
fixtures=$repository/src/datadir/src/format/fixtures

metric() { curl -s "${clients[$1]}/metrics" | awk -v name="$2" '$1 == name { print $2 }'; }
# levels: prints the cluster's level, and then each member's supported level and that of its store.
levels() {
    c upgrade status -w json |
        jq -r '[.cluster_level, (.members | sort_by(.name)[] | "\(.supported_level)/\(.store_level)")] | join(" ")'
}

# A cluster has no level until all its members have shown that they support it.
a_late_member() {
    initial_cluster 1 2 3
    launch 1
    launch 2 --format-level-max=4
    await 1 2
    use 1
    c put greeting hello >/dev/null
    same "the metrics before" "1 5 5" "$(metric 1 mainstay_format_level_cluster) $(metric 1 \
        mainstay_format_level_store) $(metric 1 mainstay_format_level_supported)"
    like "a silent member is in the way" 'member "m3" \([0-9a-f]+\) has not responded' \
        "$(c upgrade finalize 2>&1)"
    start 3
    soon "the level is one that all support" '^4 5/4 4/4 5/4$' levels
    same "the metric after" 4 "$(metric 3 mainstay_format_level_cluster)"
    like "an old member is in the way" '"m2" .* supports only level 4' "$(c upgrade finalize 2>&1)"
    stop 2
    start 2
    soon "an upgrade raises no level" '^4 5/4 5/4 5/4$' levels
    c upgrade finalize >/dev/null
    soon "finalize does" '^5 5/5 5/5 5/5$' levels
    like "nothing is left to do" 'nothing to finalize' "$(c upgrade finalize)"

    reserve 4
    soon "a member is added" 'Member .* added' c member add m4 --learner --peer-urls "${peers[4]}"
    initial_cluster 1 2 3 4
    start 4 --initial-cluster-state existing
    soon "it gets the level" '^5 5/5 5/5 5/5 5/5$' levels
}

a_new_cluster() {
    cluster 3
    soon "it needs no finalize" '^5 5/5 5/5 5/5$' levels
    stop 1 2 3
    start 1 --force-new-cluster
    same "--force-new-cluster keeps the level" "5 5/5" "$(levels)"
}

a_restore() {
    start 1
    c put greeting hello >/dev/null
    c snapshot save backup.db >/dev/null 2>&1
    stop 1
    restore() {
        rm -rf m1.etcd
        "$mainstayutl" snapshot restore backup.db --name m1 --data-dir m1.etcd \
            --initial-cluster "m1=$peer" --initial-advertise-peer-urls "$peer" "$@" 2>&1
    }
    like "a restore rejects an older level" 'at least 4' "$(restore --format-level-max=3)"
    like "so does the server" 'at least 4' "$("$server" check-config --format-level-max=3 2>&1)"
    restore --format-level-max=4 >restore.log
    start 1
    same "a restore has the newest level" "5 5/5" "$(levels)"
}

files() { find m1.etcd -type f -exec cksum {} + -o -print | sort; }
# put FIXTURE PATH: copies a file of a real member into m1's directory.
put() { install -D -m 600 "$fixtures/$1" "m1.etcd/member/$2"; }
# refused WHAT: checks that no program uses or changes m1's directory.
refused() {
    local before command way='Upgrade through Mainstay 0.4.0'
    before=$(files)
    for command in "" --auto-tls --force-new-cluster "--from-snapshot backup.db"; do
        launch 1 $command
        ended 1
        like "$1: a start with '$command'" "$way" "$(cat m1.log)"
    done
    like "$1: check-config" "$way" "$("$server" check-config --data-dir m1.etcd 2>&1)"
    for command in "rebuild m1.etcd" "defrag --data-dir m1.etcd" "hashkv m1.etcd" \
        "snapshot export out.db --data-dir m1.etcd" "snapshot restore m1.etcd --data-dir new.etcd" \
        "snapshot restore backup.db --data-dir m1.etcd" \
        "snapshot restore backup.db --data-dir m1.etcd --replace"; do
        like "$1: $command" "$way" "$("$mainstayutl" $command 2>&1)"
    done
    same "$1: nothing changes" "$before" "$(files)"
    rm -r m1.etcd
}

an_older_directory() {
    start 1
    c snapshot save backup.db >/dev/null 2>&1
    "$server" check-config --data-dir m1.etcd
    same "check-config accepts a running member's directory" 0 $?
    stop 1
    rm -r m1.etcd
    put 0.3.0.raft raft/0000000000000001.raft
    put 0.3.0.mdb store/0000000000000001/data.mdb
    refused "level 3"
    put upgraded.wal wal/0000000000000001.wal
    put moving.db snap/db
    refused "an unfinished move"
    put upgraded.wal wal/0000000000000001.wal
    put upgraded.db snap/db
    put old_index.mdb snap/store/0000000000000001/data.mdb
    echo "generation 0000000000000001 0186506c" >m1.etcd/member/snap/store/CURRENT
    refused "an old index"
}

cases an_older_directory a_new_cluster a_late_member a_restore
