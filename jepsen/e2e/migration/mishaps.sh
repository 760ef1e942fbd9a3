#!/usr/bin/env bash
# Makes each step of the migration of a single member fail. After each failure, either etcd or
# Mainstay must serve all the data, and the error must say which. Also replays what installers do
# with the data directory.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
isolate

data=$dir/disk/data
initial_cluster 1
cluster_flags=(--data-dir "$data" --max-txn-ops 1000 --heartbeat-interval 20 --election-timeout 200)
mkdir disk && mount -t tmpfs -o size=400m none disk
# Drop the capabilities that let root bypass file permissions.
unprivileged="setpriv --bounding-set=-dac_override,-dac_read_search"

state() { e get "" --prefix -w json | jq -c '[.header.revision, .kvs]' | sha256sum; }
# serves WHAT: the current member must have all data, and accept a write.
serves() {
    same "$1: all data" "$expected" "$(state)"
    same "$1: a write" OK "$(e put last "$1")"
    expected=$(state)
}
etcd_serves() {
    server=$etcd start 1
    serves "etcd after $1"
    crash
}
allocate_rest() { fallocate -l $(($(df -B1 --output=avail disk | tail -1) - 4096)) disk/filler; }
# A starting member may take some of the space at the same moment.
fill_disk() { until_true 10 allocate_rest; }
# start_fails WHAT REGEX FLAG…
start_fails() {
    launch 1 "${@:3}"
    ended
    like "$1" "$2" "$(cat m1.log)"
    same "$1: Bitnami's script would keep the data" "" \
        "$(grep -E '"level":"fatal"|permanently removed|ID mismatch' m1.log)"
}
paste_readme() {
    sed -n '/^## Switch from etcd/,/^```$/p' "$repository/README.md" | sed '1,/```sh/d; $d' |
        PATH=$bin:$PATH ETCDCTL_ENDPOINTS=$client bash 2>&1
}
go_back() { c switch --back "$@" 2>&1; }

server=$etcd start 1
python3 "$here/fill.py" "$client" 5000 >/dev/null
expected=$(state)
like "README's block before the rollout" 'nothing has changed' "$(paste_readme)"
serves "etcd after it"
crash

echo "== the start"
again='so etcd can start again'
start_fails "a wrong flag" 'no-such-flag' --no-such-flag
start_fails "a missing certificate" "missing.crt.*$again" --cert-file missing.crt --key-file missing
start_fails "a wrong --wal-dir" "wal-dir.*$again" --wal-dir "$dir/elsewhere"
etcd_serves "wrong flags"
fill_disk
start_fails "a full disk" "space.*$again"
rm disk/filler
etcd_serves "a full disk"
for folder in member member/wal; do
    chmod a-w "$data/$folder"
    through=$unprivileged start_fails "no permission for $folder" "ermission.*$again"
    chmod u+w "$data/$folder"
done
etcd_serves "a missing permission"

server=$etcd start 1
e del k/00001 --prefix >/dev/null
e compaction --physical "$(e put last x -w json | jq .header.revision)" >/dev/null
expected=$(state)
crash
# Each delay puts the kill into another step of the conversion.
for delay in 0.02 0.05 0.1 0.15 0.2 0.3; do
    launch 1
    sleep $delay
    crash
done
start 1
serves "Mainstay after kills"

echo "== the way back"
like "a wrong version" '3.5, 3.6 or 3.7' "$(go_back --etcd-version=3.4)"
like "doctor shows etcd's files" 'before-switch' "$(c doctor --verbose 2>&1)"
crash
sed -Ei "s/(retired_at.:)[0-9]+/\\1$((EPOCHSECONDS - 8 * 24 * 3600))/" "$data/member/switch/ballot"
start 1 --etcd-programs missing
soon "they are deleted after a week" '^$' find "$data" -name before-switch
like "no etcd" 'nothing has changed.*no etcd is installed' "$(go_back)"
crash
start 1 --etcd-programs "$etcd" --experimental-max-learners 2
like "a flag that etcd rejects" 'nothing has changed.*max-learners' "$(go_back)"
crash
ETCD_V2_DEPRECATION=not-yet start 1 --etcd-programs "$etcd"
like "a variable that etcd rejects" 'nothing has changed.*not-yet' "$(go_back)"
crash
printf '%s\n' "name: m1" "data-dir: $data" "pre-vote: yes" "etcd-programs: [$etcd]" \
    "log-format: text" "initial-cluster-state: unanimous" \
    {listen,advertise}"-client-urls: $client" "listen-peer-urls: $peer" >member.yaml
start 1 --config-file member.yaml
# etcd takes only nanoseconds here.
echo "watch-progress-notify-interval: 1h" >>member.yaml
like "an edit of the file has no effect" 'serve with etcd' "$(go_back)"
same "etcd has the data" "$expected" "$(state)"
like "the switch with a file" 'serve with Mainstay' "$(c switch 2>&1)"
crash
start 1 --config-file member.yaml
like "a file that etcd rejects" 'nothing has changed.*watch-progress-notify-interval' "$(go_back)"
crash
start 1 --etcd-programs "$etcd" --quota-backend-bytes 100000
like "a quota that etcd would exceed" 'nothing has changed.*quota-backend-bytes=' "$(go_back)"
crash
start 1 --etcd-programs "$etcd"
fill_disk
like "no space for etcd" 'nothing has changed.*no space' "$(go_back)"
rm disk/filler
until_true 30 e del none
crash
through=$unprivileged start 1 --etcd-programs "$etcd" --auto-defrag=false
chmod a-w "$data/member/switch"
like "no permission" 'given up.*ermission' "$(go_back)"
serves "Mainstay after a failed return"
chmod u+w "$data/member/switch"
like "the return" 'All members serve with etcd' "$(go_back)"
serves "etcd after the return"
chmod a-w "$data/member/switch"
like "no permission on the way in" 'given up.*ermission' "$(c switch 2>&1)"
serves "etcd after a failed switch"
chmod u+w "$data/member/switch"
like "the second switch" 'All members serve with Mainstay' "$(paste_readme)"
serves "Mainstay after the second switch"
c snapshot save final.db >save.log 2>&1
crash

echo "== restores by etcd's tool, as in Kubespray, k0s, Talos and Bitnami's image"
for program in "$etcd" "$server"; do
    rm -r "$data"
    "$etcdutl" snapshot restore final.db --data-dir "$data" >restore.log 2>&1 || die "the restore"
    chown -R 1234 "$data"
    server=$program start 1
    same "${program##*/} serves a restored directory" "$expected" "$(state)"
    stop
done
same "after a run as root, all files belong to the directory's owner" "" "$(find "$data" -uid 0)"
same "k0s and Talos see a member that has joined" yes "$([ -e "$data/member/snap/db" ] && echo yes)"
mkdir shared && mv "$data"/member/wal/* shared && rmdir "$data/member/wal" && touch shared/other
start 1 --wal-dir "$dir/shared"
stop
same "but other files in --wal-dir do not" "shared shared/other" \
    "$(find shared -uid 0 | paste -sd ' ')"
like "check-config" 'missing.crt' "$("$server" check-config --{cert,key}-file=missing.crt \
    --{listen,advertise}-client-urls=https://127.0.0.1:1 2>&1)"
verdict
