#!/usr/bin/env bash
# Makes each step of the migration and of the rollback fail. After each failure, either etcd or
# Mainstay must serve all the data, and the error must say which. Also replays what installers do
# with the data directory.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
isolate

data=$dir/disk/data
initial_cluster 1
cluster_flags=(--data-dir "$data" --max-txn-ops 1000 --heartbeat-interval 20 --election-timeout 200)
mkdir disk small && mount -t tmpfs -o size=400m none disk && mount -t tmpfs -o size=64k none small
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
fill_disk() { fallocate -l $(($(df -B1 --output=avail disk | tail -1) - 4096)) disk/filler; }
# start_fails WHAT REGEX FLAG…
start_fails() {
    launch 1 "${@:3}"
    ended
    like "$1" "$2" "$(cat m1.log)"
    same "$1: Bitnami's script would keep the data" "" \
        "$(grep -E '"level":"fatal"|permanently removed|ID mismatch' m1.log)"
}
rehearse() { ${through:-} "$mainstayctl" rehearse --pid "$pid" --backup before.db "$@" 2>&1; }
go_back() { ${through:-} "$mainstayctl" --endpoints "$client" return-to-etcd "$@" 2>&1; }

echo "== the rehearsal"
server=$etcd start 1
python3 "$here/fill.py" "$client" 5000 >/dev/null
expected=$(state)
unchanged='not ready: .*etcd is unchanged'
like "a wrong flag" "no-such-flag.*$unchanged" "$(rehearse -- --no-such-flag)"
fill_disk
like "a full disk" "no space.*etcd is unchanged" "$(rehearse)"
rm disk/filler
chmod a-w "$data/member"
like "a missing permission" "$unchanged" "$(through=$unprivileged rehearse)"
chmod u+w "$data/member"
for delay in 0.05 0.1 0.2; do _=$(through="timeout --foreground -s KILL $delay" rehearse); done
like "a good rehearsal" 'm1 is ready.*Size.*as in etcd.*Pause' "$(rehearse)"
serves "etcd after the rehearsals"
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
like "another rehearsal" 'is ready' "$(rehearse)"
e del k/00001 --prefix >/dev/null
e compaction --physical "$(e put last x -w json | jq .header.revision)" >/dev/null
expected=$(state)
crash
: >m1.old.log
for delay in 0.02 0.05 0.1 0.15 0.2 0.3; do
    launch 1
    sleep $delay
    crash
done
start 1
serves "Mainstay after kills"
like "the rehearsal's rows are reused" 'reused-bytes":[1-9]' "$(cat m1.old.log m1.log)"

echo "== the way back"
version=--etcd-version=3.7
like "a wrong version" '3.5, 3.6 or 3.7' "$(go_back final.db --etcd-version=3.4)"
like "a small quota" 'Nothing has changed' "$(go_back final.db $version --quota-backend-bytes=9999)"
serving='Nothing has changed|Mainstay serves again'
like "a full disk" "$serving" "$(go_back small/final.db $version)"
mkdir -m 500 closed
like "no permission" "$serving" "$(through=$unprivileged go_back closed/final.db $version)"
serves "Mainstay after failed returns"
for delay in 0.05 0.1 0.2; do
    _=$(through="timeout --foreground -s KILL $delay" go_back "killed$delay.db" $version)
done
like "a return after kills" 'has the final state' "$(go_back first.db $version)"
crash
start 1
like "the fence outlives a kill" 'fenced' "$(c put k v --command-timeout=1s 2>&1)"
like "it stops reads" 'fenced' "$(c get k --consistency=s --command-timeout=30s 2>&1)"
same "and readiness" 503 "$(curl -so /dev/null -w '%{http_code}' "$client/readyz")"
same "but not liveness" 200 "$(curl -so /dev/null -w '%{http_code}' "$client/livez")"
like "its metric" 'mainstay_fenced 1' "$(curl -s "$client/metrics")"
like "an abort needs a statement" 'add --etcd-has-not-served' "$(go_back --abort)"
like "an abort" 'Mainstay serves' "$(go_back --abort --etcd-has-not-served)"
serves "Mainstay after an abort"
restore=$(go_back final.db $version | grep etcdutl)
crash

echo "== restores by etcd's tool, as in Kubespray, k0s, Talos and Bitnami's image"
for program in "$etcd" "$server"; do
    rm -r "$data"
    DIR=$data PATH=$reference:$PATH sh -c "$restore" >restore.log 2>&1 || die "the printed command"
    server=$program start 1
    same "${program##*/} serves a restored directory" "$expected" "$(state)"
    crash
done
same "k0s and Talos see a member that has joined" yes "$([ -e "$data/member/snap/db" ] && echo yes)"
like "check-config" 'missing.crt' "$("$server" check-config --{cert,key}-file=missing.crt \
    --{listen,advertise}-client-urls=https://127.0.0.1:1 2>&1)"
verdict
