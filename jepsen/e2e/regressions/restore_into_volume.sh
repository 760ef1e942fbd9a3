#!/usr/bin/env bash
# Restores a backup into the root of a fresh volume (which contains "lost+found"), and with the WAL
# on a second volume. Being mount points, these directories already exist and can't be replaced.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
isolate
start old
c put a 1 >/dev/null
c snapshot save backup >/dev/null 2>&1
stop
for volume in data data2 wal; do
    mkdir $volume
    mount -t tmpfs -o size=300m none $volume
done
mkdir data/lost+found
# restored WHAT FLAG…: restores the backup, starts a member from it, and reads the key.
restored() {
    local what=$1
    shift
    "$mainstayutl" snapshot restore backup --name old --initial-cluster "old=$peer" \
        --initial-advertise-peer-urls "$peer" "$@" >restore.log 2>&1
    same "$what: exit code" 0 $?
    start old "$@"
    same "$what: the key" "$(lines a 1)" "$(c get a)"
    stop
}
restored "into the root of a volume" --data-dir data
restored "with the log in the root of another volume" --data-dir data2 --wal-dir wal
verdict "a restore into volumes"
