#!/usr/bin/env bash
# Tests the sd_notify messages of a Type=notify unit. A listener on NOTIFY_SOCKET stands in for
# systemd, once with a path and once with an abstract socket name.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
# listen NAME: logs each datagram that arrives at a socket.
listen() {
    spawn listener python3 -uc '
import socket, sys
name = sys.argv[1]
s = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
s.bind("\0" + name[1:] if name.startswith("@") else name)
print("listening", flush=True)
while True:
    print(s.recv(4096).decode(), flush=True)
' "$1"
    until_true 10 grep -q listening listener.log
}
says() { tail -n +2 listener.log; }

for socket in "$dir/notify" "@mainstay-$$"; do
    listen "$socket"
    NOTIFY_SOCKET=$socket start told
    same "$socket: ready once it serves" READY=1 "$(
        until_true 30 grep -q READY listener.log
        says
    )"
    same "$socket: and it does serve" '{"health":"true","reason":""}' "$(curl -s "$client/health")"
    like "the log says so" 'notifying init daemon.*successfully notified init daemon' \
        "$(tr '\n' ' ' <"$dir/told.log")"
    stop
    same "$socket: stopping when it is told to" "$(lines READY=1 STOPPING=1)" "$(says)"
    stop listener
done
listen "$dir/early"
NOTIFY_SOCKET=$dir/early rejects "a server that cannot start" 1 'bind: ' --listen-client-urls \
    http://192.0.2.1:1 --advertise-client-urls http://192.0.2.1:1
same "says nothing" "" "$(says)"
NOTIFY_SOCKET=$dir/nowhere start deaf
same "a socket that is not there stops nobody" '{"health":"true","reason":""}' \
    "$(curl -s "$client/health")"
like "and is an error in the log" 'failed to notify systemd for readiness' "$(cat "$dir/deaf.log")"
stop
verdict
