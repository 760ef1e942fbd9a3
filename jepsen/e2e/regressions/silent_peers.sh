#!/usr/bin/env bash
# When a member can't reach a peer, because the connection is refused or the peer's certificate is
# from another CA, its log must name the URL and the reason.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
warned() { grep -E '"level":"(warn|error)"' "$1" | grep -qE "$2"; }
# names WHAT LOG REGEX: waits for a matching warning. On failure, shows the warnings that were
# logged.
names() {
    until_true 30 warned "$2" "$3"
    same "$1" yes "$(warned "$2" "$3" && echo yes || grep -E '"level":"(warn|error)"' "$2" |
        cut -c1-250)"
}
initial_cluster 1 2
launch 1
names "nobody listens" m1.log "${peers[2]#*://}.*refused"
crash
for name in one two; do certs $name --ca $name --names IP:127.0.0.1; done
peer_scheme=https initial_cluster 3 4
spawn 4 openssl s_server -accept "${peers[4]#*://}" -cert two.crt -key two.key -quiet
launch 3 --peer-cert-file one.crt --peer-key-file one.key --peer-trusted-ca-file one.crt
names "a certificate of another CA" m3.log "${peers[4]#*://}.*([Cc]ertificate|x509|UnknownIssuer)"
verdict "members that cannot be reached"
