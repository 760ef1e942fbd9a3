#!/usr/bin/env bash
# A client's program beside three members with TLS and authentication. Use: failover.sh SERVER DIR ETCDCTL PROGRAM [ARGUMENT]…
#
# The program must authenticate, start a watch, keep a lease alive and write, while `$KILL_ALL` kills each member and starts it
# again, the leader first. So the watch and the lease must change to another member, whichever one they used.
# Its environment: ENDPOINTS, CA, CERT, KEY; APP_USER and APP_PASSWORD, who may only use keys with the prefix `app/`; KILL_ALL.
set -uo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/../../harness/harness.sh"

start_member() { "$dir/m$1.run" >>"$dir/m$1.log" 2>&1 </dev/null & echo $! >"$dir/m$1.pid"; disown; }
metrics() { cat "$dir/m$1.metrics"; }
leads() { curl -sf "$(metrics "$1")/metrics" | grep -x 'etcd_server_is_leader 1' >/dev/null; }
ready() { curl -sf "$(metrics "$1")/readyz"; }
leader() { for i in 1 2 3; do ! leads $i || { echo $i; return; }; done; return 1; }
kill_all() {
    local first i
    until_true 60 leader && first=$(leader) || { echo "nobody leads"; return 1; }
    for i in $first $(seq 3 | grep -vx "$first"); do
        kill -KILL "$(cat "$dir/m$i.pid")"
        # The others must serve while this member is away.
        for other in $(seq 3 | grep -vx "$i"); do until_true 60 ready "$other" || { echo "m$other is not ready"; return 1; }; done
        start_member "$i"
        until_true 60 ready "$i" || { echo "m$i does not come back"; return 1; }
    done
}
if [ "${1:-}" = kill-all ]; then dir=$2; kill_all; exit; fi

server=$(realpath "${1:?use: failover.sh SERVER DIR ETCDCTL PROGRAM}") dir=$(realpath -m "${2:?}") ctl=${3:?}
shift 3
trap 'kill -KILL $(cat "$dir"/m?.pid) 2>/dev/null; wait 2>/dev/null' EXIT
"$here/../../../scripts/certs" "$dir/certs" >/dev/null
(
    cd "$dir/certs" || exit 1
    # The JSON gateway rejects certificates with a common name while authentication is on. Java reads only keys of the form PKCS 8.
    openssl req -new -key client.key -subj "/O=operators" -out app.csr 2>/dev/null
    # An extension makes it a certificate of version 3, and rustls takes no older ones.
    echo "extendedKeyUsage=clientAuth" >app.ext
    openssl x509 -req -in app.csr -CA ca.crt -CAkey ca.key -CAcreateserial -days 365 -extfile app.ext -out app.crt 2>/dev/null
    openssl pkcs8 -topk8 -nocrypt -in client.key -out app.key
    # A member forgets its simple tokens when it stops, and not every client authenticates again. Signed tokens stay valid.
    openssl ecparam -name prime256v1 -genkey -noout -out token.key
    openssl ec -in token.key -pubout -out token.pub 2>/dev/null
)

# begin: starts a new cluster. Fails if a member has ended or is not ready after a minute.
begin() {
    local i c=$dir/certs peers command
    read -ra ports < <(free_ports 9)
    peers=m1=https://127.0.0.1:${ports[3]},m2=https://127.0.0.1:${ports[4]},m3=https://127.0.0.1:${ports[5]}
    for i in 1 2 3; do
        echo "http://127.0.0.1:${ports[i + 5]}" >"$dir/m$i.metrics"
        command=("$server" --name "m$i" --serving-threads 8 --data-dir "$dir/m$i.etcd" --bcrypt-cost 4 --listen-metrics-urls "$(metrics $i)"
            --listen-client-urls "https://127.0.0.1:${ports[i - 1]}" --advertise-client-urls "https://127.0.0.1:${ports[i - 1]}"
            --listen-peer-urls "https://127.0.0.1:${ports[i + 2]}" --initial-advertise-peer-urls "https://127.0.0.1:${ports[i + 2]}"
            --initial-cluster "$peers" --auth-token "jwt,pub-key=$c/token.pub,priv-key=$c/token.key,sign-method=ES256,ttl=10m"
            --cert-file "$c/server.crt" --key-file "$c/server.key" --trusted-ca-file "$c/ca.crt" --client-cert-auth
            --peer-cert-file "$c/server.crt" --peer-key-file "$c/server.key" --peer-trusted-ca-file "$c/ca.crt" --peer-client-cert-auth)
        printf '#!/bin/sh\nexec %s\n' "$(printf '%q ' "${command[@]}")" >"$dir/m$i.run"
        chmod +x "$dir/m$i.run"
        start_member $i
    done
    for i in 1 2 3; do until_true 60 ready_or_ended $i; ready $i >/dev/null || return; done
}
ready_or_ended() { ready "$1" || ! kill -0 "$(cat "$dir/m$1.pid")"; }
until begin; do
    kill -KILL $(cat "$dir"/m?.pid) 2>/dev/null
    # Another program may have taken a port in the meantime.
    grep -q 'address already in use' "$dir"/m?.log || { echo "FAILED: the members do not start"; tail -n 3 "$dir"/m?.log; exit 1; }
    rm -rf "$dir"/m?.*
done
printf '#!/bin/sh\nexec "%s" kill-all "%s"\n' "$here/failover.sh" "$dir" >"$dir/kill-all"
chmod +x "$dir/kill-all"

export ENDPOINTS CA=$dir/certs/ca.crt CERT=$dir/certs/app.crt KEY=$dir/certs/app.key
export APP_USER=app APP_PASSWORD=secret KILL_ALL=$dir/kill-all
ENDPOINTS=https://127.0.0.1:${ports[0]},https://127.0.0.1:${ports[1]},https://127.0.0.1:${ports[2]}
e() { "$ctl" --command-timeout 30s --endpoints "$ENDPOINTS" --cacert "$CA" --cert "$CERT" --key "$KEY" "$@" >>"$dir/etcdctl.log" 2>&1; }
{ e user add root:root && e user grant-role root root && e role add app && e role grant-permission app readwrite --prefix app/ &&
    e user add app:secret && e user grant-role app app && e auth enable; } || { echo "FAILED: auth enable"; tail "$dir/etcdctl.log"; exit 1; }
timeout 180 "$@" || { echo "FAILED: the program ended with $?"; exit 1; }
