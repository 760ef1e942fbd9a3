#!/usr/bin/env bash
# Follows a new user's first steps: `mainstayctl setup`, rerunning it to change the cluster, `member
# sync`, and a restore.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
isolate
ctl() { "$mainstayctl" "$@" 2>&1 </dev/null; }
files="$dir/it's here"
generate() { ctl setup --dir "$files" "$@"; }
boot() { spawn "$1" "$server" --config-file "$files/m$1/mainstay.yaml"; }
restore() {
    "$mainstayutl" snapshot restore "$1" --config-file "$files/m1/mainstay.yaml" "${@:2}" 2>&1
}
list() {
    local n
    for n; do echo "m$n=https://127.0.0.$n:2380"; done | paste -sd,
}

for wrong in "" m1 "m1=a m1=b" "m1=a m2=a:2380" "m1=a m2=localhost" ../m1=a "m1=a --client ca" \
    "m1=a --remove m2"; do
    like "setup $wrong" '^Error: ' "$(generate $wrong)"
done
same "a mistake writes nothing" no "$([ -e "$files" ] || echo no)"
mkdir -p other/m1
like "other files are not overwritten" 'not from this command' "$(ctl setup --dir other m1=a)"
ctl setup --dir other m2=a >/dev/null
# The file lacks a setting, and setup.json has an unknown field.
sed -i '/^initial-cluster-state:/d; s/^join: false/join: true/' other/m2/mainstay.yaml
sed -i 's/"token"/"join": true, &/' other/setup.json
echo 'wal-dir: /w' >>other/m2/mainstay.yaml
like "a member moves" 'member replace m2' "$(ctl setup --dir other m2=b)"
like "it keeps its changes, and gets the new line" \
    '//b:2379.*join: true.*wal-dir.*initial-cluster-state: unanimous' \
    "$(cat other/m2/mainstay.yaml)"
echo 'client-cert-auth: true' >misplaced.yaml
like "a misplaced key" 'unknown keys.*client-cert-auth' \
    "$("$server" check-config --config-file misplaced.yaml 2>&1)"
like "one member" 'Start m1' "$(generate m1=127.0.0.1 --require-auth=false --san store.example --client shop)"
same "the keys are private" 600 "$(stat -c %a "$files"/{,m1/}*.key | sort -u)"
like "strict clients accept the further name" ': OK$' "$(openssl verify -x509_strict \
    -CAfile "$files/ca.crt" -verify_hostname store.example "$files/m1/server.crt" 2>&1)"
echo 'max-learners: 2' >>"$files/m1/mainstay.yaml"
boot 1
await 1
same "the settings cause no warning" "" "$(grep '"warn"' m1.log)"
like "a missing certificate" $'\nCannot connect: .*requires a client certificate.*--cert' \
    "$(ctl --cacert "$files/ca.crt" --command-timeout 3s get a)"
. "$files/root.env"
same "etcdctl writes" OK "$("$etcdctl" put a b)"
same "a client cannot act as a member" "" \
    "$(curl -sk --cert "$ETCDCTL_CERT" --key "$ETCDCTL_KEY" https://127.0.0.1:2380/version)"
for _ in 1 2; do same "authentication" "Authentication Enabled" "$(ctl auth enable --create-root)"; done
like "another client" 'permission denied' "$(
    . "$files/shop.env"
    ctl get a
)"

on_terminal() { script -qec "timeout --foreground 5 $server $*" /dev/null </dev/null; }
like "a port in use, on a terminal" 'ERROR failed to listen on a port.*already in use' \
    "$(on_terminal)"
like "JSON on request" '"msg":"failed to listen' "$(on_terminal --log-format=json)"
ln -s "$server" etcd
like "JSON under etcd's name" '"msg":"failed to listen' "$(server=./etcd on_terminal)"
like "the greeting" "INFO .*Mainstay [0-9.]+ is ready.*default.*:3379.*$dir/default.etcd" \
    "$(on_terminal --{listen,advertise}-client-urls=http://localhost:3379 \
        --listen-peer-urls=http://localhost:3380)"

like "two more members" 'member add m3' "$(generate m2=127.0.0.2 m3=127.0.0.3)"
like "the old file has them, and keeps its change" 'm3=.*unanimous.*max-learners' \
    "$(cat "$files/m1/mainstay.yaml")"
boot 2
boot 3
soon "a member waits until it is added" 'does not list this member' cat m2.log
like "they join" 'has the listed members' "$(ctl member sync "$(list 1 2 3)" --wait --timeout 2m)"
like "a removal needs consent" 'add --yes' "$(ctl member sync "$(list 1)")"
ctl move-leader "$(ctl member list | awk -F', ' '$3 == "m3" { print $1 }')" >/dev/null
like "a backup with several endpoints" 'Snapshot saved' \
    "$(ETCDCTL_ENDPOINTS=127.0.0.9:2379,127.0.0.2:2379 ctl snapshot save any.db)"
soon "a removal by name" 'removed from cluster' ctl member remove m2
like "they leave" 'Removed.*has the listed members' "$(ctl member sync "$(list 1)" --yes)"
ended 2
ended 3
generate --remove m2,m3 >/dev/null

cp "$files/ca.crt" old-ca.crt
generate --renew --days 800 >/dev/null
openssl x509 -in "$files/m1/server.crt" -checkend $((799 * 86400)) >/dev/null
same "the renewal" 0 $?
same "the old CA file still works" OK "$(ETCDCTL_CACERT=old-ca.crt ctl put c d)"

ctl auth disable >/dev/null
ctl snapshot save backup.db >/dev/null
like "a running member is not replaced" 'in use' "$(restore backup.db --replace)"
stop 1
like "old data is not overwritten" 'With --replace' "$(restore backup.db)"
mkdir small
mount -t tmpfs -o size=16k tmpfs small
mkdir small/member
echo old >small/member/file
like "a restore on a full disk" 'moved the old data.*Error' \
    "$(restore backup.db --replace --data-dir small)"
same "it puts the old data back" old "$(cat small/member/file)"
like "a restore" 'moved the old data.*restored snapshot' "$(restore backup.db --replace)"
boot 1
await 1
like "it has moved the revision on" '"revision":1000000003.*"value":"ZA=="' "$(ctl get c -w json)"

archive=file://$dir/archive
spawn archiver "$mainstayctl" archive run --to "$archive" --interval 20s
until_true 60 "$mainstayctl" archive status --from "$archive"
crash archiver
# Longer than --max-lag, but shorter than --interval.
sleep 3
same "the lag begins after the interval" 0 "$(ctl archive status --from "$archive" --max-lag 1s |
    grep -c 'not grown')"
stop 1
rm -rf "$files"/m1.{etcd/member,backups}
boot 1
ended 1
like "no empty cluster begins beside old data" 'already been bootstrapped' "$(cat m1.log)"
rm -rf "$files"/m1.{etcd,backups}
boot 1
await 1
like "an empty cluster does not hide a good archive" 'Restored revision.*does not confirm' \
    "$(ctl archive verify --from "$archive")"
unset "${!ETCDCTL_@}"
start first --join --founder first --from-archive "$archive" --initial-cluster "$(list 1 2 3)"
like "a founder restores alone" '"revision":2000000003.*"ZA=="' "$(c get c -w json 2>&1)"
verdict
