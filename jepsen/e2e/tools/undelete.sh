#!/usr/bin/env bash
# Tests `undelete` on plain keys, and reading history from a stale archive or over a slow link.
# SERVER may be etcd.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"

fill() { python3 "$here/fill.py" "${clients[1]}" "$@"; }
undelete() {
    c undelete "$@" --command-timeout 30s 2>&1 </dev/null
    echo "exit $?"
}
keys() { c get --prefix "$1" --keys-only | xargs; }
count() { c get --prefix "$1" -w json | jq '.count // 0'; }
revision() { c get x -w json | jq .header.revision; }
# contents PREFIX: the digest of the keys, their values and their versions.
contents() { c get --prefix "$1" -w json | jq -c '[.kvs[] | [.key, .value, .version]]' | cksum; }

leases() {
    local live ended before
    cluster 1
    live=$(c lease grant 600 | cut -d' ' -f2) ended=$(c lease grant 600 | cut -d' ' -f2)
    {
        c put /a/config v
        c put /a/ended v --lease "$ended"
        c put /a/lock v --lease "$live"
    } >/dev/null
    before=$(revision)
    {
        c del --prefix /a/
        c lease revoke "$ended"
    } >/dev/null
    like "a key with a lease needs a flag" 'only keys with leases.*--with-lease.*exit 1' \
        "$(undelete /a/lock)"
    like "the plan names them" \
        'put back +key +/a/config.*skip +key +/a/ended.*skip +key +/a/lock +it had a lease.*exit 0' "$(undelete --prefix /a/)"
    same "and they stay deleted" /a/config "$(keys /a/)"
    like "the flags exclude each other" 'either.*exit 128' \
        "$(undelete /a/lock --with-lease --without-lease)"
    like "--with-lease" '/a/ended: its lease has ended.*Put back 1 key.*exit 1' \
        "$(undelete --prefix /a/ --with-lease --yes)"
    like "the key has its lease" /a/lock "$(c lease timetolive "$live" --keys)"
    like "--without-lease" 'Put back 1 key.*exit 0' "$(undelete --prefix /a/ --without-lease)"
    c put /a/config held --lease "$live" >/dev/null
    like "an overwrite takes no lease away" 'it has a lease now' \
        "$(undelete /a/config --at "$before" --overwrite)"
    same "the value" held "$(c get /a/config --print-value-only)"
}

bulk() {
    local before
    cluster 1
    fill /a/ 300 10
    c del --prefix /a/ >/dev/null
    before=$(revision)
    like "a dry run" '/a/00000.*/a/00299.exit 0' "$(undelete --prefix /a/ --dry-run)"
    like "without a terminal, it needs --yes" '/a/00299.*nothing was changed.*--yes.*exit 1' \
        "$(undelete --prefix /a/)"
    needs "the question" script || return
    ask() {
        script -qefc \
            "'$mainstayctl' --endpoints $client --command-timeout 30s undelete --prefix /a/" \
            /dev/null
    }
    like "the user says no" 'Put back 300 keys\?.*nothing was changed' "$(echo n | ask)"
    same "nothing was written" "$before" "$(revision)"
    {
        until_true 60 grep -q 'y/N' asked
        c put /a/00150 newer >/dev/null
        echo y
    } | ask >asked
    like "a key that has changed meanwhile" \
        '\[#+ +\] 100 of 300.*/a/00150: somebody has written it.*Put back 299 keys' "$(cat asked)"
    same "keeps its value" "newer 300" "$(c get /a/00150 --print-value-only) $(count /a/)"
    like "the keys share transactions" '^1?[0-9]$' $(($(revision) - before))
}

limits() {
    local expected before
    cluster 1 --max-txn-ops 8 --max-request-bytes 100000
    fill /a/large/ 10 40000 2
    fill /a/small/ 400 10 8
    expected=$(contents /a/)
    c del --prefix /a/ >/dev/null
    before=$(revision)
    "$mainstayctl" --endpoints "$client" undelete --prefix /a/ --yes >interrupted.log 2>&1 &
    pids[20]=$!
    until_true 60 eval '[ "$(revision)" != "$before" ]'
    stop 20
    # The server may still apply the last write of the first run.
    soon "a second run continues" 'exit 0' undelete --prefix /a/ --yes
    same "each key was written once" "$expected" "$(contents /a/)"
    like "in batches that the server accepts" '^[5-9][0-9]$' $(($(revision) - before))
    like "a third run has nothing to do" 'No key of revision [0-9]+ is missing.*exit 0' \
        "$(undelete --prefix /a/)"
}

stale_archive() {
    local command url=file://$dir/archive
    archived() {
        c "$@" --archive "$url" --dial-timeout "${wait:-30s}" 2>error
        echo "exit $?"
        cat error
    }
    cluster 1
    "$mainstayctl" --endpoints "$client" archive run --to "$url" >archiver.log 2>&1 &
    pids[20]=$!
    c put key first >/dev/null
    soon "the archiver works" 'first.exit 0$' archived get key
    c put key good >/dev/null
    same "a command waits for changes on their way" "$(lines key good 'exit 0')" \
        "$(archived get key)"
    crash 20
    c del key >/dev/null
    for command in "get key -w json" "history key" "diff --from 2" "undelete key"; do
        like "$command" \
            '^exit 1.*ends with revision 3 at 20.*cluster is at revision 4.*--allow-stale' \
            "$(archived $command)"
    done
    like "--allow-stale" '^key.good.exit 0.Note: the archive ends with revision 3 at 20' \
        "$(archived get key --allow-stale)"
    same "an earlier point does not depend on the end" "$(lines key first 'exit 0')" \
        "$(archived get key --at 2)"
    like "neither does a diff of two" '^changed.*exit 0$' "$(archived diff --from 2 --to 3)"
    net= start other
    like "another cluster" '^exit 1.*ends with revision 3.*another cluster' \
        "$(at=other archived get key)"
    crash 1
    rm -r m1.etcd
    start 1
    like "a new cluster with the same id" '^exit 1.*has only revision 1' "$(archived get key)"
    crash 1
    like "no cluster" 'ends with revision 3.*cannot be asked' "$(wait=100ms archived get key)"
    like "no cluster, with the flag" '^key.good.exit 0' "$(archived get key --allow-stale)"
    needs "an old archive" faketime || return
    like "no cluster, and an old archive" '^Error.*ends with revision 3.*cannot be asked' \
        "$($(shifted +1h) "$mainstayctl" --endpoints "$client" --dial-timeout 100ms get key \
            --archive "$url" 2>&1)"
}

slow_link() {
    cluster 1
    fill /a/ 1 700000
    python3 "$here/slow_link.py" "$net.9:$spare_port" "${client#*://}" 100000 &
    soon "the link works" '^$' "$mainstayctl" --endpoints "$net.9:$spare_port" get x
    like "a response may take longer than the time limit" '^created +.*700 kB' \
        "$("$mainstayctl" --endpoints "$net.9:$spare_port" --command-timeout 5s diff --from 1 2>&1)"
}

# At this rate a single watch response takes 35 s, which exceeds the archiver's idle timeout.
slow_archiver() {
    local url=file://$dir/archive
    archiver() {
        "$mainstayctl" --endpoints "$1" archive run --to "$url" >>archiver.log 2>&1 &
        pids[20]=$!
    }
    archived() { until_true 120 c get x --archive "$url" --at "$(revision)"; }
    cluster 1
    c put key first >/dev/null
    archiver "$client"
    archived
    stop 20
    fill /a/ 1 700000
    python3 "$here/slow_link.py" "$net.9:$spare_port" "${client#*://}" 20000 &
    archiver "$net.9:$spare_port"
    archived
    same "the archiver catches up" 0 $?
}

cases leases bulk limits stale_archive slow_link slow_archiver
