#!/usr/bin/env bash
# Sends `responses.requests` (auth, membership, the JSON gateway and other HTTP endpoints) to
# Mainstay and to etcd, and compares the status, headers and body of each response.
# `responses.known` lists the allowed differences.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
# ask NAME: starts $server and sends it all requests.
ask() {
    # etcd's default for --cors is `*`. regressions/web_pages.py tests ours.
    start "$1" --bcrypt-cost 4 --cors '*'
    until_true 30 eval 'curl -sf "$client/version" | grep -v not_decided'
    python3 "$here/responses.py" ask "$here/responses.requests" "$client" "$peer" >"$dir/$1"
    same "$1: all requests got a response" 0 $?
    stop
}

ask ours
server=$etcd ask theirs
version=$("$etcd" --version | sed -n 's/^etcd Version: //p')
python3 "$here/responses.py" compare "$here/responses.known" "$version" "$dir/ours" "$dir/theirs"
same "the responses of etcd $version" 0 $?
verdict
