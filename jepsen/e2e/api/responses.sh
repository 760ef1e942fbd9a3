#!/usr/bin/env bash
# Auth, members, the JSON gateway and the other pages beside etcd's: `responses.requests` lists the requests, and each response
# must have etcd's status, headers and body. `responses.recorded` has the responses of an etcd 3.7.1, and an installed etcd
# responses too. `responses.known` lists the differences that may be. Use: responses.sh SERVER DIR [ETCD]
# RECORD=1 writes responses.recorded anew. ETCD must be of the release that Mainstay replaces.
set -uo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/../../harness/harness.sh"
server=$(realpath "${1:?use: responses.sh SERVER DIR [ETCD]}") dir=$(realpath -m "${2:?}") etcd=${3:-etcd} pid=
mkdir -p "$dir"
trap '[ -z "$pid" ] || kill -KILL "$pid"; wait' EXIT
# ask NAME: starts $server and sends it all requests.
ask() {
    start "$1" --bcrypt-cost 4
    until_true 30 curl -sf "$client/health"
    until_true 30 eval 'curl -sf "$client/version" | grep -v not_decided'
    python3 "$here/responses.py" ask "$here/responses.requests" "$client" "$peer" >"$dir/$1"
    same "$1: all requests got a response" 0 $?
    stop TERM
}
compare() { python3 "$here/responses.py" compare "$here/responses.known" "$1" "$dir/ours" "$2"; same "the responses of etcd $1" 0 $?; }

ask ours
version=$("$etcd" --version 2>/dev/null | sed -n 's/^etcd Version: //p')
case $version in
"") skip "an etcd beside" "etcd is not installed" ;;
3.[0-4].*) skip "an etcd beside" "the JSON gateway of etcd $version is another one, so only the recorded responses count" ;;
*)
    server=$(command -v "$etcd")
    ask theirs
    [ -z "${RECORD:-}" ] || cp "$dir/theirs" "$here/responses.recorded"
    compare "$version" "$dir/theirs" ;;
esac
compare 3.7.1 "$here/responses.recorded"
verdict
