#!/usr/bin/env bash
# A backup is restored into the root of a fresh volume, which has the directory "lost+found", and its log into another volume.
# Both directories exist and cannot be replaced. Use: restore_into_volume.sh SERVER   (as root)
[ -n "${OWN_MOUNTS:-}" ] || OWN_MOUNTS=yes exec unshare --mount "$0" "$@"
. "$(dirname "$0")/begin.sh"
start old
"$bin/mainstayctl" --endpoints "$client" put a 1 >/dev/null
"$bin/mainstayctl" --endpoints "$client" snapshot save backup >/dev/null 2>&1
stop
for volume in data data2 wal; do mkdir $volume; mount -t tmpfs -o size=300m none $volume; done
mkdir data/lost+found
# restored WHAT FLAG…: restores the backup, starts a member from it, and reads the key.
restored() {
    local what=$1; shift
    read -r client peer <<<"$(free_ports 2)"
    client=http://127.0.0.1:$client peer=http://127.0.0.1:$peer
    local cluster=(--name a --initial-cluster "a=$peer" --initial-advertise-peer-urls "$peer")
    "$bin/mainstayutl" snapshot restore backup "${cluster[@]}" "$@" >out 2>&1
    same "$what: exit code" 0 $? || cat out
    "$server" "${cluster[@]}" "$@" --listen-client-urls "$client" --advertise-client-urls "$client" --listen-peer-urls "$peer" >log 2>&1 &
    pid=$!
    until_true 10 curl -sf "$client/health"
    same "$what: the key" "$(lines a 1)" "$("$bin/mainstayctl" --endpoints "$client" get a)"
    stop
}
restored "into the root of a volume" --data-dir data
restored "with the authenticate the root of another volume" --data-dir data2 --wal-dir wal
umount data data2 wal
verdict "a restore into volumes"
