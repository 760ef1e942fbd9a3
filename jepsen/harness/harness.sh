#!/usr/bin/env bash
# Functions for the shell scripts here: compare and count responses, start a server, find a port. The scripts source
# this file.

checks=0 failures=0 passes_over=0

# same WHAT EXPECTED GOT: equal texts.        like WHAT REGEX GOT: a match of an extended regular expression.
same() { checks=$((checks + 1)); [ "$3" = "$2" ] || fail "$1" "$2" "$3"; }
like() { checks=$((checks + 1)); [[ $3 =~ $2 ]] || fail "$1" "~ $2" "$3"; }
fail() { failures=$((failures + 1)); printf 'FAILED: %s\n  expected: %q\n  got:      %q\n' "$1" "$2" "$3"; }
# skip WHAT WHY: prints a message, and counts the check as skipped.
skip() { passes_over=$((passes_over + 1)); printf '!!! SKIPPED: %s because %s\n' "$1" "$2"; }
lines() { printf '%s\n' "$@"; }
# The last line of a script, and its exit code.
verdict() {
    printf '%s of %s responses as expected' $((checks - failures)) "$checks"
    [ "$passes_over" = 0 ] || printf ', %s passed over' "$passes_over"
    printf '%s\n' "${1:+ ($1)}"
    [ "$failures" = 0 ]
}

# take_port PORT: fails if somebody listens on it. Scripts that run at the same time note their ports in the folder $TAKEN_PORTS,
# because a server listens only later, and not during a restart.
take_port() { ! (: >"/dev/tcp/127.0.0.1/$1") && { [ -z "${TAKEN_PORTS:-}" ] || mkdir "$TAKEN_PORTS/$1"; }; } 2>/dev/null

free_port() { # a port that nobody listens on now, below those that the kernel hands out by itself
    local port try
    for try in {1..1000}; do
        port=$((20000 + RANDOM % 12000))
        take_port $port && echo $port && return
    done
    echo "no free port after $try tries" >&2
    return 1
}

free_ports() { # COUNT: as many different free ports, in one line
    local ports=" " port
    while [ "$(wc -w <<<"$ports")" -lt "$1" ]; do
        port=$(free_port)
        [[ $ports == *" $port "* ]] || ports+="$port "
    done
    echo "$ports"
}

# until_true SECONDS command…: repeats a command until it succeeds, for at most this many seconds.
until_true() {
    local end=$((SECONDS + $1)); shift
    until "$@" >/dev/null 2>&1; do [ $SECONDS -lt $end ] || return 1; sleep 0.1; done
}

# The functions below need $server (the binary) and $dir (a directory for this run).

# start NAME FLAG…: starts a one-member server on free ports; $client is its URL, $pid its process, $dir/NAME.log its log.
# Its data directory is $dir/NAME.etcd unless the flags say otherwise. Waits until it serves, or has ended.
start() {
    local name=$1 scheme=http; shift
    [[ " $* " != *" --cert-file "* && " $* " != *" --auto-tls "* ]] || scheme=https
    client=$scheme://127.0.0.1:$(free_port) peer=http://127.0.0.1:$(free_port)
    "$server" --name "$name" --data-dir "$dir/$name.etcd" --listen-client-urls "$client" --advertise-client-urls "$client" \
        --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" --initial-cluster "$name=$peer" "$@" >"$dir/$name.log" 2>&1 &
    pid=$!
    until_true 30 served "$name"
}
served() { grep -q 'ready to serve client requests' "$dir/$1.log" || ! kill -0 "$pid" 2>/dev/null; }
# ended: waits for the server's end; $code is its exit code (128 + N if a signal N ended it).
ended() { wait "$pid"; code=$?; pid=; }
stop() { kill -"${1:-TERM}" "$pid"; ended; } 2>/dev/null
# rejects WHAT CODE REGEX FLAG…: the server must end by itself, with this exit code and a matching message.
rejects() {
    local what=$1 expected=$2 regex=$3; shift 3
    start rejected "$@"
    if kill -0 "$pid" 2>/dev/null; then fail "$what" "a rejection" "a running server"; stop KILL; return; fi
    ended
    same "$what: exit code" "$expected" "$code"
    like "$what" "$regex" "$(cat "$dir/rejected.log")"
}
