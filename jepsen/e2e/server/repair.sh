#!/usr/bin/env bash
# Tests that members with lost, damaged or diverged data repair themselves, over mutual TLS and
# without a supervisor to restart them. The `jepsen` binary must be in the same directory as the
# server.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"

fetch() { curl -sm 30 --cacert ca.crt --cert client.crt --key client.key "$@"; }
status() { fetch -o /dev/null -w '%{http_code}' "$1"; }
metric() { fetch "${clients[$1]}/metrics" | awk -v name="$2" '$1 == name { print $2 }'; }
repairs() { metric "$1" "mainstay_repairs_total{kind=\"$2\"}"; }
id_of() { c member list | awk -F', ' -v name="m$1" '$3 == name { print $1 }'; }
value_at() { at=$1 c get key --print-value-only; }
fill() {
    soon "the cluster has its level" '"cluster_level":([4-9]|[0-9]{2})' c upgrade status -w json
    c put key value >/dev/null
    whole
}
three() {
    use_tls
    cluster 3 "${tls[@]}" "$@"
    fill
}
# whole: waits until the cluster has three voters that all have the key.
whole() {
    local id
    soon "three voters" '^3$' eval 'c member list | grep -c ", started, .*false$"'
    for id in 1 2 3; do soon "m$id has the data" '^value$' value_at $id; done
}

# grow: adds m2 and m3. As with kubeadm, each member's --initial-cluster lists only itself and the
# earlier members.
grow() {
    local id
    for id in 2 3; do
        initial_cluster $(seq $id)
        until_true 30 e member add m$id --peer-urls "${peers[$id]}" || die "member add"
        start $id --initial-cluster-state existing
    done
    fill
}

wiped_first_member() {
    local old
    use_tls
    cluster 1 "${tls[@]}"
    grow
    old=$(id_of 1)
    crash 1
    rm -r m1.etcd
    initial_cluster 1
    start 1
    same "it never serves an empty store" value "$(c get key --consistency=s --print-value-only)"
    whole
    same "its old id is gone" "" "$(c member list | grep "^$old,")"
    same "the rejoin is counted" 1 "$(repairs 1 rejoin)"
}

running_member() {
    local old
    three --corrupt-check-time=1s
    old=$(id_of 3)
    stop 3
    like "a value is changed" "changed the value" "$("$bin/jepsen" corrupt m3.etcd)"
    start 3
    soon "the member is rebuilt" '^1$' repairs 3 rebuild
    whole
    alive 3
    same "it keeps its process id" 0 $?
    same "it keeps its id" "$old" "$(id_of 3)"
    soon "writes work again" '^OK$' c put other value
    like "the old store is kept" data.mdb "$(find m3.etcd/member/snap/store/quarantine)"
    same "and is not open" "" "$(find "/proc/${pids[3]}/fd" -lname '*quarantine*')"
    soon "the doctor reports it" 'WARNING \[health\] m3 keeps old files' c doctor
    find m3.etcd -name quarantine -prune -exec rm -r {} +
    soon "until it is deleted" '^0$' metric 3 mainstay_quarantine_kept
}

# rebuild_m3: makes m3 rebuild its store, with the proof that the cluster contains the old one.
rebuild_m3() {
    for _ in 1 2 3; do until_true 20 eval 'at=3 c put named true >/dev/null'; done
    stop 3
    "$mainstayutl" rebuild m3.etcd >/dev/null 2>&1
    start 3
    soon "it keeps the old store" 'old files stay for a week' cat m3.log
}
proved() { find m3.etcd -name '*.contained' | wc -l; }

week_in_quarantine() {
    local folder quarantine=m3.etcd/member/snap/store/quarantine
    three --corrupt-check-time=1s
    rebuild_m3
    folder=$(echo $quarantine/*)
    like "the name has a time and a revision" '-t[0-9]{10}-r[1-9][0-9]*\.contained$' "$folder"
    same "it raises no alert" 0 "$(metric 3 mainstay_quarantine_kept)"
    like "the doctor lists it" "m3 has a quarantine .age [0-9].*, revision [1-9].*$folder" \
        "$(c doctor --verbose)"
    like "it can be exported" '^Saved' \
        "$("$mainstayutl" snapshot export old.db --data-dir "$folder" 2>/dev/null)"
    c defrag --cluster >/dev/null 2>&1
    soon "an erasure names it" "except from old files.*$folder" cat m3.log
    rebuild_m3
    same "another repair with a proof keeps the first proof" 2 "$(proved)"

    stop 3
    mkdir $quarantine/0123456789abcdef.contained
    echo 168 >"$folder/hours"
    start 3
    soon "a folder goes after a week" "deleted old files.*$folder" cat m3.log
    same "one of 0.4.0 begins its week" 0 "$(cat $quarantine/0123456789abcdef.contained/hours)"

    stop 3
    like "a value is changed" "changed the value" "$("$bin/jepsen" corrupt m3.etcd)"
    start 3
    soon "a repair without a proof revokes the older ones" '^3$' metric 3 mainstay_quarantine_kept
}

# The old files of m3 get a large companion, which stands for a large store.
quarantine_on_a_small_disk() {
    local folder
    mkdir m3.etcd
    if ! mount -t tmpfs -o size=320m,mode=700 none m3.etcd 2>/dev/null; then
        skip "a quarantine on a small disk" "mounting a tmpfs is not permitted here"
        return
    fi
    three
    rebuild_m3
    stop 3
    folder=$(echo m3.etcd/member/snap/store/quarantine/*)
    head -c 320M /dev/zero >"$folder/large" 2>/dev/null
    truncate -s -1M "$folder/large"
    "$mainstayutl" rebuild m3.etcd >/dev/null 2>&1
    start 3
    like "a rebuild takes the room" "deleted old files.*$folder.*rebuilt the store" \
        "$(tr -d '\n' <m3.log)"

    soon "it keeps the next old store" 'old files stay for a week' cat m3.log
    folder=$(echo m3.etcd/member/snap/store/quarantine/*)
    # If the member deleted the file while fallocate has it open, that would free no space.
    kill -STOP "${pids[3]}"
    fallocate -l $(($(df -B1M --output=avail m3.etcd | tail -1) - 20))M "$folder/large"
    kill -CONT "${pids[3]}"
    soon "so does a disk that runs short" '^0$' proved
    same "it does not count as short" 0 "$(metric 3 mainstay_disk_short)"
    whole
    crash 3
    umount -l m3.etcd
}

crash_without_damage() {
    ulimit -c 0
    three
    stop_with SEGV 3
    same "the signal ends the process" 139 "$code"
    start 3
    same "the start verifies the store" 1 "$(grep -c 'verifying the store' m3.log)"
    same "and repairs nothing" 0 "$(metric 3 mainstay_repair_last_timestamp_seconds)"
    crash 3
    start 3
    same "the next start does not" 0 "$(grep -c 'verifying the store' m3.log)"
    whole
}

restore() {
    rm -r "m$1.etcd"
    "$mainstayutl" snapshot restore backup.db --name "m$1" --data-dir "m$1.etcd" "${@:2}" \
        --initial-cluster "$initial" --initial-advertise-peer-urls "${peers[$1]}" 2>restore.log
    launch "$1"
}

# An operator restores the members one at a time, with the old flags. The first one restored must
# not undo that by rejoining the old cluster.
restored_directory() {
    local old id
    three
    old=$(id_of 3)
    c snapshot save backup.db >/dev/null 2>&1
    c put key unwanted >/dev/null
    stop 3
    restore 3
    soon "the member waits" 'mainstayctl recover' cat m3.log
    # It decides anew every second, and must keep waiting.
    sleep 10
    same "the member does not rejoin" "$old" "$(id_of 3)"
    same "its directory stays" "" "$(find m3.etcd -name quarantine)"
    stop 1 2
    restore 1
    restore 2
    await 1 2 3
    whole
}

watched_repair() {
    local url
    three --enable-status-page
    crash 2 3
    rm -r m3.etcd
    soon "the quorum is gone" '^0$' metric 1 etcd_server_has_leader
    launch 3
    for url in "${clients[3]}" "${metrics[3]}"; do
        soon "the metrics say why it waits" \
            'mainstay_repair_info\{kind="rejoin",obstacle="[^"]*no quorum' fetch "$url/metrics"
        same "it is alive" "200 200" \
            "$(status "$url/livez") $(status "$url/health?serializable=true")"
        same "it is not ready" "503 503" "$(status "$url/readyz") $(status "$url/health")"
    done
    like "nothing has arrived" \
        'mainstay_repair_received_bytes 0.*mainstay_repair_expected_bytes 0' "$got"
    same "the repair is in progress" 1 "$(metric 3 mainstay_repair_in_progress)"
    soon "top says why" 'REPAIR +The rejoin of m3 waits: .*no quorum, so .*m3 +REPAIR' c top \
        --interval=200ms
    soon "the doctor says why" \
        'ERROR \[health\] The rejoin of m3 waits.*recover --dry-run.*#a-repair-waits' c doctor

    launch 2
    soon "the page of a peer shows it" 'm3 has lost its data and rejoins' fetch \
        "${metrics[1]}/status"
    got=$(c doctor)
    like "the doctor shows it" 'm3 repairs itself with a rejoin|m3 was repaired' "$got"
    same "and leaves it alone" "" "$(grep -E 'member (replace|promote)|rebuild|restart' <<<"$got")"
    await 3
    whole
    same "the repair has ended" 0 "$(metric 3 mainstay_repair_in_progress)"
    soon "top notes it" 'HEALTHY.*NOTE +m3 was repaired' c top --interval=200ms
    soon "the doctor notes it" 'NOTE \[health\] m3 was repaired' c doctor --verbose
    soon "the page notes it" 'Healthy.*m3 was repaired' fetch "${metrics[3]}/status"
}

all_damaged() {
    local id
    three
    stop 1 2 3
    for id in 1 2 3; do
        truncate -s 8192 m$id.etcd/member/snap/store/*/data.mdb
        launch $id
    done
    soon_seconds=120 soon "the doctor names the restore" \
        'undamaged store.*#all-stores-are-damaged' \
        c doctor --endpoints="${clients[2]},${clients[3]}"
    same "no directory is replaced" "" "$(find . -name quarantine)"
}

turned_off() {
    three --auto-repair=false
    crash 3
    rm -r m3.etcd
    launch 3
    ended 3
    same "the member exits" 1 "$code"
    like "it names the remedy" 'auto-repair is off.*member replace' "$(tail -n 1 m3.log)"
}

# Two members start on the wrong directories, and the operator corrects that.
corrected_directories() {
    three
    stop 1 2 3
    launch 1 --data-dir wrong1
    launch 2 --data-dir wrong2
    await 1 2
    c put other value >/dev/null
    launch 3
    soon "the third member waits" 'two histories.*mainstayctl recover' cat m3.log
    soon "it is not ready" '^503$' status "${metrics[3]}/readyz"
    soon "the doctor reports it" 'sees another history.*recover --dry-run.*#two-histories' c doctor
    stop 1 2
    launch 1
    launch 2
    await 1 2 3
    whole
    same "it needed no repair" 0 "$(metric 3 mainstay_repair_last_timestamp_seconds)"
}

# m1 is rolled back to when it was the only voter, so it could commit without the others.
rolled_back_sole_voter() {
    use_tls
    cluster 1 "${tls[@]}"
    c put key value >/dev/null
    stop 1
    cp -a m1.etcd alone
    start 1
    grow
    for _ in {1..10}; do c put key value >/dev/null; done
    crash 1
    rm -r m1.etcd
    mv alone m1.etcd
    launch 1
    await 1
    same "it never serves the old state" 1 "$(repairs 1 rejoin)"
    whole
}

foreign_log() {
    three
    stop 3
    cp -a m3.etcd/member/wal foreign
    start 3
    stop 2
    rm -r m2.etcd
    launch 2 --wal-dir foreign
    ended 2
    like "the member exits" 'the log belongs to another member' "$(tail -n 1 m2.log)"
    same "the log stays" "" "$(find foreign -name quarantine)"
}

# A member is wiped before its new cluster has a format level, because m5 has never started.
new_cluster() {
    use_tls
    member_cert server --names "IP:127.0.0.1,IP:$net.1,IP:$net.2,IP:$net.3,IP:$net.4"
    cp server.crt peer.crt
    initial_cluster 1 2 3 4 5
    cluster_flags=("${tls[@]}")
    for id in 1 2 3 4; do launch $id; done
    await 1 2 3 4
    c put key value >/dev/null
    like "the level is not set" '"cluster_level":1' "$(c upgrade status -w json)"
    crash 3
    rm -r m3.etcd
    start 3
    soon "four voters have started" '^4$' eval 'c member list | grep -c "https://.*https://.*false$"'
    soon "m3 has the data" '^value$' value_at 3
    same "it has rejoined" 1 "$(repairs 3 rejoin)"
}

# The member's peer URL has changed and no longer matches --initial-cluster.
moved_member() {
    three
    stop 3
    peers[3]=https://$net.3:$spare_port
    until_true 30 e member update "$(id_of 3)" --peer-urls "${peers[3]}" || die "member update"
    rm -r m3.etcd/member/wal
    start 3
    whole
}

# After --force-new-cluster, the abandoned members come back. They lack the later writes, so they
# must not be used as the source of a repair.
forced_cluster() {
    local id
    three --election-timeout 3000
    id=$(id_of 1)
    # m1 must miss no election, because only members with its history exit when it calls.
    until_true 30 c move-leader "$(id_of 2)" --endpoints="${clients[2]},${clients[3]}" ||
        die "m2 does not lead"
    c put key value >/dev/null
    stop 1
    launch 1 --force-new-cluster
    soon "the flag waits for the others to stop" 'would split the cluster' cat m1.log
    crash 1 2 3
    start 1 --force-new-cluster
    # One at a time, because together they could elect a leader before m1 has answered them.
    launch 2
    ended 2
    launch 3
    ended 3
    same "they do not stop the new cluster" OK "$(c put key later)"
    stop 1
    launch 2
    launch 3
    await 2 3
    truncate -s 8192 m1.etcd/member/snap/store/*/data.mdb
    launch 1
    soon "they are no source for a rebuild" 'no other member responds' cat m1.log
    crash 1
    rm -r m1.etcd/member/wal
    launch 1
    soon "nor for a rejoin" 'the repair of this member is waiting' cat m1.log
    same "the directory stays" "$id" "$(
        at=2 id_of 1
        find m1.etcd -name quarantine
    )"
}

# The restored cluster's IDs derive from a different token than the one in the members' flags.
restored_with_another_token() {
    local id
    three --initial-cluster-token own
    c snapshot save backup.db >/dev/null 2>&1
    stop 1 2 3
    for id in 1 2 3; do restore $id --initial-cluster-token restored; done
    await 1 2 3
    crash 3
    rm -r m3.etcd
    start 3
    whole
}

# A machine is reused for a cluster with another token, while its former cluster still calls it.
# Neither cluster may take the other one's member.
first_member_with_a_new_token() {
    local old
    use_tls
    cluster 1 "${tls[@]}"
    grow
    old=$(id_of 1)
    crash 1
    rm -r m1.etcd
    initial_cluster 1
    start 1 --initial-cluster-token new
    same "it does not rejoin" 0 "$(repairs 1 rejoin)"
    same "it has a store of its own" "OK" "$(value_at 1)$(c put key scratch)"
    soon "the old cluster keeps its data" '^value$' value_at 2
    same "and its members" "$old" "$(at=2 id_of 1)"
}

# The store's volume is missing for one start, while the WAL's volume is present.
one_volume_returns() {
    three
    stop 3
    mv m3.etcd/member/wal wal
    start 3 --wal-dir wal
    # A slow member tells the cluster of its new --wal-dir only after its start.
    until_true 60 has_stored 3 "$(realpath wal) " || die "the cluster learns the new place"
    whole
    stop 3
    mv m3.etcd volume
    # With this file, the member would compute its store from the log instead of rejoining.
    rm wal/OWNER
    start 3 --wal-dir wal
    stop 3
    rm -r m3.etcd
    mv volume m3.etcd
    start 3 --wal-dir wal
    whole
}

# The forced member has missed an election, so the histories differ although nobody has written.
forced_after_election() {
    local n
    three
    stop 1
    for n in 2 3; do
        at=2 until_true 30 c move-leader "$(at=2 id_of $n)" \
            --endpoints="${clients[2]},${clients[3]}" || die "m$n does not lead"
    done
    crash 2 3
    start 1 --force-new-cluster
    for n in 2 3; do launch $n; done
    for n in 2 3; do soon "m$n stops" 'has removed this member' cat m$n.log; done
    like "they take no write" Error "$(at=2 c put key other 2>&1)"
    same "the new cluster does" OK "$(at=1 c put key later)"
}

# `data.mdb` is readable, but every fdatasync on it fails with EIO.
unwritable_store() {
    local through earlier
    needs "an unwritable store" strace || return
    three
    stop 3
    through="strace -D -f --seccomp-bpf -o /dev/null -e trace=fdatasync"
    through+=" -e inject=fdatasync:error=EIO -P $(realpath m3.etcd/member/snap/store/*/data.mdb)"
    for earlier in 0 1; do
        launch 3
        ended 3
        same "no repair follows $earlier failures" "" "$(find m3.etcd -name quarantine)"
    done
    # Each start tries once. On a busy machine, the peers may respond too late for that.
    for _ in 1 2 3; do
        launch 3
        soon "it tries a rebuild" 'rebuilt the store|store was not rebuilt' cat m3.log
        grep -q 'store was not rebuilt.*no other member responds' m3.log || break
        ended 3
    done
    await 3
    same "the second failure causes a rebuild" 1 "$(repairs 3 rebuild)"
    whole
}

cases wiped_first_member running_member crash_without_damage restored_directory watched_repair \
    all_damaged turned_off corrected_directories rolled_back_sole_voter foreign_log new_cluster \
    moved_member forced_cluster restored_with_another_token one_volume_returns unwritable_store \
    first_member_with_a_new_token forced_after_election week_in_quarantine \
    quarantine_on_a_small_disk
