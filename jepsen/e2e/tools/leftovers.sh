#!/usr/bin/env bash
# Backups and restores must leave no files behind when interrupted by a signal, and must create none
# that other users can read.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"

umask 022
mkdir archive
url=file://$dir/archive
start source
python3 "$here/fill.py" "$client" /a/ 30000 200
"$mainstayctl" --endpoints "$client" archive run --to "$url" >archiver.log 2>&1 &
pids[20]=$!
until_true 120 c archive status --from "$url" || die "the archiver does not work"
stop 20
c snapshot save backup.db >/dev/null 2>&1
same "an archive in a directory that existed is private" "" "$(find archive -mindepth 1 -perm /077)"

export TMPDIR=$dir/out/tmp
clean() {
    rm -rf out
    mkdir -p out/{tmp,volume/lost+found}
}
left() { find out -mindepth 1 | grep -vxE 'out/(tmp|volume|volume/lost\+found)' | xargs; }
# interrupt SIGNAL PATTERN COMMAND…: runs the command, and signals it as soon as a file matches the
# glob PATTERN. Sets $child to the PID of its child process at that moment.
interrupt() {
    local signal=$1 pattern=$2
    shift 2
    # Retry, because on a busy machine the command may finish before we signal it.
    for _ in {1..10}; do
        clean
        spawn command "$@"
        until compgen -G "$pattern" >/dev/null || ! alive; do sleep 0.002; done
        child=$(pgrep -P "$pid")
        stop_with "$signal"
        [ "$signal" != KILL ] || until_true 60 eval '[[ $(ps -o stat= -p "$child") =~ ^(Z|$) ]]'
        [[ $code == 0 || -e out/fork/member/snap/db ]] || break
    done
}
# leaves_nothing WHAT SIGNAL PATTERN COMMAND…
leaves_nothing() {
    interrupt "${@:2}"
    same "$1 ends with SIG$2" $((128 + $(kill -l "$2"))) "$code"
    same "$1 leaves nothing" "" "$(left)"
}

kill -STOP "${pids[source]}"
leaves_nothing "snapshot save" TERM out/backup.part "$mainstayctl" \
    --endpoints "${clients[source]}" --command-timeout 1m snapshot save out/backup
kill -CONT "${pids[source]}"
stop source

restore=("$mainstayctl" archive restore --from "$url")
leaves_nothing "snapshot restore" INT 'out/new/data/member/snap/store/*' "$mainstayutl" snapshot \
    restore backup.db --data-dir out/new/data --wal-dir out/volume
leaves_nothing "a salvage" TERM 'out/tmp/.tmp*/*' "$mainstayutl" snapshot restore source.etcd \
    --data-dir out/data
leaves_nothing "archive restore" TERM 'out/volume/member/snap/store/*' "${restore[@]}" \
    --data-dir out/volume
leaves_nothing "a restore whose terminal closes" HUP 'out/volume/member/snap/store/*' env \
    --default-signal=HUP "${restore[@]}" --data-dir out/volume
leaves_nothing "--all-members" TERM 'out/all/b.etcd' "${restore[@]}" --all-members \
    --data-dir out/all --initial-cluster a=http://a:1,b=http://b:1
leaves_nothing "--format etcd" INT 'out/*.part' "${restore[@]}" --format etcd --output out/backup

reserve fork
fork=("$server" --data-dir out/fork --from-archive "$url" --listen-client-urls "${clients[fork]}"
    --advertise-client-urls "${clients[fork]}"
    --listen-peer-urls "${peers[fork]}")
leaves_nothing "--from-archive" TERM 'out/fork/member/snap/store/*' "${fork[@]}"
same "the server has waited for its child" gone "$([ -e "/proc/$child" ] || echo gone)"
interrupt KILL 'out/fork/member/snap/store/*' "${fork[@]}"
same "after SIGKILL of the server, the child leaves nothing" "" "$(left)"
spawn fork "${fork[@]}"
await fork
same "a second attempt works" 30000 "$(c get --prefix /a/ --limit 1 -w json | jq .count)"
verdict
