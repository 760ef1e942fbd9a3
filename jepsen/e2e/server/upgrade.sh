#!/usr/bin/env bash
# A rolling upgrade, a rollback, and the end of the upgrade. --format-level-max=3 stands for the
# older release.
# scripts/long/upgrade-check does the same with the real programs of that release.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
old=--format-level-max=3

metric() { curl -s "${clients[$1]}/metrics" | awk -v name="$2" '$1 == name { print $2 }'; }
# levels: prints the cluster's level, and then each member's supported level and that of its store.
levels() {
    c upgrade status -w json |
        jq -r '[.cluster_level, (.members | sort_by(.name)[] | "\(.supported_level)/\(.store_level)")] | join(" ")'
}
restart() {
    stop "$1"
    start "$@"
    c put "through-$1" "$RANDOM" >/dev/null
}
hashes() { c endpoint hashkv --cluster --rev "$1" | cut -d, -f2 | xargs; }

an_upgrade() {
    local id revision before
    initial_cluster 1 2 3
    for id in 1 2 3; do launch $id $old; done
    await 1 2 3
    for id in {1..20}; do c put "key-$id" "value-$id" >/dev/null; done
    revision=$(c get key-1 -w json | jq .header.revision)
    soon "the hashes before" '^([0-9]+) \1 \1$' hashes "$revision"
    before=$got
    soon "the old level" '^3 3/3 3/3 3/3$' levels
    like "old members" 'nothing to finalize' "$(c upgrade finalize)"

    restart 1
    restart 2
    soon "mixed releases" '^3 4/3 4/3 3/3$' levels
    like "the status offers a rollback" 'Rollback is possible' "$(c upgrade status)"
    like "an old member is named" 'member "m3" \([0-9a-f]+\) supports only level 3' \
        "$(c upgrade finalize 2>&1)"
    restart 2 $old
    soon "a rollback" '^3 4/3 3/3 3/3$' levels
    restart 2
    restart 3
    soon "all are upgraded" '^3 4/3 4/3 4/3$' levels
    same "the metrics before" "3 3 4" "$(metric 3 mainstay_format_level_cluster) $(metric 3 \
        mainstay_format_level_store) $(metric 3 mainstay_format_level_supported)"
    like "the doctor notes it" 'NOTE \[versions\] An upgrade is not finalized' \
        "$(c doctor --verbose)"
    same "the doctor's check passes" ok "$(c doctor -w json | jq -r .checks.versions)"

    reserve 4
    soon "a learner is added" 'Member .* added' c member add m4 --learner --peer-urls "${peers[4]}"
    like "a silent learner is in the way" 'has not responded' "$(c upgrade finalize 2>&1)"
    c member remove "$(c member list | awk -F, '/unstarted/ { print $1 }')" >/dev/null
    soon "finalize" 'has format level 4' c upgrade finalize
    soon "all stores have the new level" '^4 4/4 4/4 4/4$' levels
    same "the metrics after" "4 4" "$(metric 1 mainstay_format_level_cluster) $(metric 1 \
        mainstay_format_level_store)"
    same "the hashes after" "$before" "$(hashes "$revision")"

    stop 3
    launch 3 $old
    ended 3
    like "the old release rejects the directory" \
        'has format level 4, and this member supports only level 3' "$(cat m3.log)"
    same "it suggests no repair" "" "$(grep -o 'mainstayutl [a-z]*' m3.log)"
    start 3
    soon "a member is added" 'Member .* added' c member add m4 --learner --peer-urls "${peers[4]}"
    initial_cluster 1 2 3 4
    launch 4 --initial-cluster-state existing $old
    ended 4
    like "the old release cannot join" 'the cluster has format level 4' "$(cat m4.log)"
    start 4 --initial-cluster-state existing
    soon "the new release joins" '^4 4/4 4/4 4/4 4/4$' levels
}

a_new_cluster() {
    cluster 3
    soon "it needs no finalize" '^4 4/4 4/4 4/4$' levels
    stop 1 2 3
    start 1 --force-new-cluster
    same "--force-new-cluster keeps the level" "4 4/4" "$(levels)"
}

# A member that starts late must not end the time in which the others can go back.
a_late_member() {
    initial_cluster 1 2 3
    launch 1 $old
    launch 2 $old
    await 1 2
    start 3
    soon "it has the level of the others" '^3 3/3 3/3 4/3$' levels
}

a_restore() {
    start 1
    c put greeting hello >/dev/null
    c snapshot save backup.db >/dev/null 2>&1
    stop 1
    restore() {
        rm -rf m1.etcd
        "$mainstayutl" snapshot restore backup.db --name m1 --data-dir m1.etcd \
            --initial-cluster "m1=$peer" \
            --initial-advertise-peer-urls "$peer" "$@" 2>restore.log
    }
    restore
    start 1
    same "a restore has the newest level" "4 4/4" "$(levels)"
    stop 1
    restore --format-level-max=3
    start 1 $old
    same "a backup goes back to the old release" hello "$(c get greeting --print-value-only)"
    stop 1
    restore
    start 1 $old
    stop 1
    start 1
    like "only the operator finalizes an upgrade" '^3 ' "$(levels)"
}

# Before level 3, the WAL was in member/log, and no file recorded a level.
an_older_directory() {
    local before
    files() { find m1.etcd -name lock.mdb -o -type f -exec cksum {} + -o -print | sort; }
    # The third member never starts, so the cluster gets no level.
    initial_cluster 1 2 3
    launch 1 $old
    launch 2 $old
    await 1 2
    c put greeting hello >/dev/null
    stop 1
    mv m1.etcd/member/{raft,log}
    mv m1.etcd/member/level-3 .
    before=$(files)
    launch 1
    ended 1
    like "the error names the way" 'Upgrade through Mainstay 0.3.0' "$(cat m1.log)"
    same "nothing changes" "$before" "$(files)"
    # With the marker, it is a member that 0.3.0 has created.
    mv level-3 m1.etcd/member
    start 1
    soon "level 3 starts from the old folder" hello c get greeting --print-value-only
}

cases an_older_directory an_upgrade a_new_cluster a_late_member a_restore
