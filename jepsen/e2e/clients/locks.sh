#!/usr/bin/env bash
# Has etcdctl and mainstayctl compete for locks and elections, and checks that both have etcdctl's
# usual output and exit codes.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
start single --serving-threads 8
ctl=("$etcdctl" --endpoints "$client") other=("$mainstayctl" --endpoints "$client")
p=locks/$$-$RANDOM

has_lines() { [ "$(wc -l <"$1")" -ge "$2" ]; } # FILE N
keys() { "${ctl[@]}" get "$1/" --prefix --keys-only | grep -c .; }
has_keys() { [ "$(keys "$1")" = "$2" ]; } # NAME N
gone() { ! kill -0 "$1" 2>/dev/null; }    # PID
# signal SIGNAL PID: $code is the exit code of the process, or nothing if it still runs after 30 s.
signal() {
    code=
    kill "-$1" "$2"
    until_true 30 gone "$2" && {
        wait "$2"
        code=$?
    }
}

# A command runs while the lock is held, and gets the key in its environment.
like "lock NAME CMD" "^$p/c/[0-9a-f]+ [0-9]+\$" \
    "$("${ctl[@]}" lock $p/c -- sh -c 'echo "$ETCD_LOCK_KEY $ETCD_LOCK_REV"')"
same "the key goes with the command" 0 "$(keys $p/c)"
# etcdctl 3.4 exits with 1 instead of passing on the command's exit code.
case $("${ctl[@]}" version) in *"version: 3.4."*) code=1 ;; *) code=7 ;; esac
"${ctl[@]}" lock $p/c -- sh -c 'exit 7' 2>"$dir/err"
same "the command's exit code" $code $?
like "the command's exit code on stderr" "^Error: exit status 7\$" "$(cat "$dir/err")"
"${ctl[@]}" lock 2>/dev/null
same "lock without a name" 128 $?

# Three clients want one lock. The second one leaves while it waits.
"${ctl[@]}" lock $p/l --ttl 30 >"$dir/1" 2>"$dir/1.err" &
first=$!
until_true 30 has_lines "$dir/1" 2
like "lock prints its key" "^$p/l/[0-9a-f]+\$" "$(head -1 "$dir/1")"
"${other[@]}" lock $p/l >"$dir/2" 2>"$dir/2.err" &
second=$!
until_true 30 has_keys $p/l 2
"${other[@]}" lock $p/l >"$dir/3" 2>"$dir/3.err" &
third=$!
until_true 30 has_keys $p/l 3
soon "two clients wait for the lock" $'\netcd_debugging_mvcc_watcher_total 2\n' \
    curl -s "$client/metrics"
same "a lock has one owner" "2 0 0" "$(cat "$dir/1" | wc -l) $(cat "$dir/2" |
    wc -l) $(cat "$dir/3" | wc -l)"
signal INT $second
same "a client that is interrupted while it waits" 1 "$code"
like "it says why" "Error: context canceled" "$(cat "$dir/2.err")"
until_true 30 has_keys $p/l 2
same "the key of a client that has left" 2 "$(keys $p/l)"
signal TERM $first
same "the owner ends without an error" 0 "$code"
until_true 30 has_lines "$dir/3" 2
like "the next client gets the lock" "^$p/l/[0-9a-f]+\$" "$(head -1 "$dir/3")"
signal INT $third
same "the last owner ends without an error" 0 "$code"
same "nobody is left" 0 "$(keys $p/l)"

# An observer sees each leader.
"${other[@]}" elect -l $p/e >"$dir/seen" 2>"$dir/seen.err" &
observer=$!
"${ctl[@]}" elect $p/e one >"$dir/4" 2>"$dir/4.err" &
one=$!
until_true 30 has_lines "$dir/4" 2
like "elect prints the leader" "^$p/e/[0-9a-f]+ one\$" "$(paste -sd' ' "$dir/4")"
"${other[@]}" elect $p/e two >"$dir/5" 2>"$dir/5.err" &
two=$!
until_true 30 has_keys $p/e 2
until_true 30 has_lines "$dir/seen" 2
signal INT $one
same "a leader resigns" 0 "$code"
until_true 30 has_lines "$dir/5" 2
like "the next candidate leads" "^$p/e/[0-9a-f]+ two\$" "$(paste -sd' ' "$dir/5")"
until_true 30 has_lines "$dir/seen" 4
same "the observer sees both" "one two" "$(sed -n 'n;p' "$dir/seen" | paste -sd' ')"
signal TERM $two
same "the last leader resigns" 0 "$code"
signal INT $observer
same "an observer ends without an error" 0 "$code"
"${ctl[@]}" elect $p/e 2>/dev/null
same "elect without a proposal" 128 $?

# The Lock and Election services, through the JSON gateway.
b64() { printf %s "$1" | base64 -w0; }
post() { curl -s "$client/v3/$1" -d "$2"; }
key=$(post lock/lock "{\"name\":\"$(b64 $p/j)\"}" | sed 's/.*"key": *"\([^"]*\)".*/\1/')
like "the lock service" "^$p/j/[0-9a-f]+\$" "$(printf %s "$key" | base64 -d)"
curl -s -m 1 "$client/v3/lock/lock" -d "{\"name\":\"$(b64 $p/j)\"}"
same "the lock service has one owner" 28 $?
until_true 30 has_keys $p/j 1
same "the key of a call that was given up" 1 "$(keys $p/j)"
post lock/unlock "{\"key\":\"$key\"}" >/dev/null
same "the lock service unlocks" 0 "$(keys $p/j)"
like "an election without a leader" '"code": *2, *"message": *"election: no leader"' \
    "$(post election/leader "{\"name\":\"$(b64 $p/k)\"}")"
curl -sN "$client/v3/election/observe" -d "{\"name\":\"$(b64 $p/k)\"}" >"$dir/stream" &
stream=$!
like "a campaign" '"leader": *\{"name"' \
    "$(post election/campaign "{\"name\":\"$(b64 $p/k)\",\"value\":\"$(b64 v)\"}")"
until_true 30 has_lines "$dir/stream" 1
like "the stream of leaders" "^\{\"result\":.*\"value\": *\"$(b64 v)\"" "$(head -1 "$dir/stream")"
kill $stream
wait $stream 2>/dev/null
verdict "locks and elections"
