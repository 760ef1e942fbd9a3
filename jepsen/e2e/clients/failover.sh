#!/usr/bin/env bash
# Runs a client test program against three members with TLS and authentication.
#
# Use: failover.sh DIR PROGRAM [ARGUMENT]…
#
# The program must authenticate, and watch a value of 1 MB and then $BURST concurrent puts, of which
# each must arrive in a response of its own. It must then keep watching, keep a lease alive and
# write while `$KILL_ALL` kills and restarts each member in turn, starting with the leader. Its
# watch and lease therefore have to fail over, whichever member they started on.
#
# The program's environment has ENDPOINTS, CA, CERT, KEY, BURST, KILL_ALL, and the credentials
# APP_USER and APP_PASSWORD, which give access only to keys under `app/` and `/app/`.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
shift

certs
# The key is in PKCS #8, the only format that Java reads. The certificate has no common name,
# because the JSON gateway rejects those when authentication is enabled.
openssl pkcs8 -topk8 -nocrypt -in client.key -out app.key
certs app --subject /O=operators --usage clientAuth
# Use JWTs, because simple tokens are lost on a restart and not every client logs in again.
openssl ecparam -name prime256v1 -genkey -noout -out token.key
openssl ec -in token.key -pubout -out token.pub 2>/dev/null

threads=()
is_mainstay && threads=(--serving-threads 8)
with_metrics=1 peer_scheme=https cluster 3 "${threads[@]}" --bcrypt-cost 4 \
    --auth-token jwt,pub-key=token.pub,priv-key=token.key,sign-method=ES256,ttl=10m \
    --cert-file server.crt --key-file server.key --trusted-ca-file ca.crt --client-cert-auth \
    --peer-cert-file server.crt --peer-key-file server.key --peer-trusted-ca-file ca.crt \
    --peer-client-cert-auth
export ENDPOINTS=${clients[1]},${clients[2]},${clients[3]} CA=$dir/ca.crt CERT=$dir/app.crt \
    KEY=$dir/app.key
export APP_USER=app APP_PASSWORD=secret KILL_ALL=$dir/kill-all
# etcd queues 128 responses for a stream, and may merge revisions once that queue is full.
export BURST=100
access=(--cacert "$CA" --cert "$CERT" --key "$KEY" --command-timeout 30s)
{ e user add root:root && e user grant-role root root && e role add app &&
    e role grant-permission app readwrite --prefix app/ &&
    e role grant-permission app readwrite --prefix /app/ &&
    e user add app:secret && e user grant-role app app && e auth enable; } >etcdctl.log 2>&1 ||
    die "auth enable"

find_leader() {
    for leader in 1 2 3; do curl -sf "${metrics[$leader]}/metrics" |
        grep -x 'etcd_server_is_leader 1' && return; done
}
kill_all() {
    local i other
    until_true 60 find_leader || die "nobody leads"
    for i in $leader $(seq 3 | grep -vx "$leader"); do
        crash "$i"
        for other in $(seq 3 | grep -vx "$i"); do
            until_true 60 curl -sf "${metrics[$other]}/readyz" ||
                die "m$other does not serve while m$i is away"
        done
        start "$i"
    done
}

# The members are children of this shell, so $KILL_ALL can't restart them itself. It creates a
# request file and waits for the loop below to remove it.
lines '#!/bin/sh' "touch '$dir/request'" "while [ -e '$dir/request' ]; do sleep 0.1; done" \
    >"$KILL_ALL"
chmod +x "$KILL_ALL"
spawn program timeout 180 "$@"
while alive program; do
    if until_true 1 test -e request; then
        kill_all
        rm request
    fi
done
ended program
cat program.log
same "the program's exit code" 0 "$code"
same "the program has asked for the kills" 3 "$(ls m?.old.log | wc -l)"
verdict
