#!/usr/bin/env bash
# When a client uses http:// on a TLS port, the server closes the connection, and must log the
# client's address and the reason.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
certs
scheme=https start a --cert-file server.crt --key-file server.key --peer-cert-file server.crt \
    --peer-key-file server.key
curl -s -m 30 "${client/https/http}/health" >/dev/null
curl -s -m 30 "${peer/https/http}/version" >/dev/null
for kind in client peer; do until_true 30 grep -q "rejected connection on $kind endpoint" a.log; done
same "a client without TLS is in the log" 1 \
    "$(grep -c 'rejected connection on client endpoint.*127.0.0.1' a.log)"
same "a member without TLS is in the log" 1 \
    "$(grep -c 'rejected connection on peer endpoint.*127.0.0.1' a.log)"
verdict "http at a TLS port"
