#!/usr/bin/env bash
# Tests command-line mistakes and requests that exceed the limits. Each must produce a clear error,
# with etcd's exit code, status code and message where etcd has one.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"

echo "-- flags and environment"
rejects "unknown flag" 2 'flag provided but not defined: -no-such-flag' --no-such-flag
rejects "bad value" 2 'invalid value "soon" for flag -heartbeat-interval: parse error' \
    --heartbeat-interval=soon
rejects "bad boolean" 2 'invalid boolean value "maybe" for -?-client-cert-auth: parse error' \
    --client-cert-auth=maybe
rejects "bad log level" 2 'unrecognized level: "shout"' --log-level shout
rejects "an argument that is no flag" 1 '"leftover\\?" is not a valid flag' leftover
rejects "timeouts that do not fit" 1 \
    'election-timeout\[300ms\] should be at least as 5 times as --heartbeat-interval\[100ms\]' \
    --election-timeout 300
rejects "two ways to bootstrap" 1 'multiple discovery or bootstrap flags are set' \
    --discovery-srv example.org
rejects "own URL missing from the cluster" 1 'initial-cluster' \
    --initial-cluster rejected=http://127.0.0.1:1
rejects "own name missing from the cluster" 1 "couldn't find local name" \
    --initial-cluster other=http://127.0.0.1:1
rejects "a host name to listen on" 1 'expected IP in URL for binding' --listen-client-urls \
    http://example.org:2379
rejects "a URL without a port" 2 'URL address does not have the form "host:port"' \
    --listen-client-urls http://127.0.0.1
ETCD_NAME=other rejects "flag and variable" 1 \
    'conflicting environment variable is shadowed by corresponding command-line flag'
ETCD_HEARTBEAT_INTERVAL=soon rejects "bad variable" 1 \
    'invalid value \\"soon\\" for ETCD_HEARTBEAT_INTERVAL: parse error'
rejects "an argument that is not text" 2 'argument "a.xFF" is not valid UTF-8' $'a\xff'
ETCD_NAME=$'\xff' rejects "a variable that is not text" 2 \
    'the value of ETCD_NAME is not valid UTF-8'

echo "-- directories and ports"
: >"$dir/file"
rejects "a data directory that is a file" 1 'Not a directory|File exists' --data-dir "$dir/file"
mkdir -m 500 "$dir/closed"
# Root ignores permissions, so run a copy of the server as an unprivileged user.
chmod 711 "$dir"
install "$server" "$dir/server"
through=$([ "$(id -u)" != 0 ] || echo setpriv --reuid 65534 --clear-groups) server=$dir/server \
    rejects "a data directory that cannot be written" 1 'Permission denied' \
    --data-dir "$dir/closed/data"

OTHER=$'\xff' start first
same "put" OK "$(e put kept yes)"
rejects "a client port in use" 1 "listen tcp ${client#http://}: bind: address already in use" \
    --listen-client-urls "$client"
rejects "a peer port in use" 1 "bind: address already in use" --listen-peer-urls "$client"
rejects "the data directory of a running server" 1 'in use by another process' \
    --data-dir "$dir/first.etcd"
same "the running server has not suffered" "$(lines kept yes)" "$(e get kept)"

echo "-- requests over the limits"
big() { head -c "$1" /dev/zero | tr '\0' x; }
like "a value over --max-request-bytes" 'etcdserver: request is too large' \
    "$(big 1600000 | e put big 2>&1)"
same "nothing of it is there" "" "$(e get big)"
ops() {
    printf '\n'
    for ((i = 0; i < $1; i++)); do echo "put many/$i 1"; done
    printf '\n\n'
}
like "129 operations in a transaction" 'etcdserver: too many operations in txn request' \
    "$(ops 129 | e txn 2>&1)"
like "128 operations in a transaction" '^SUCCESS' "$(ops 128 | e txn 2>&1)"
like "/health after all that" '"health":"true"' "$(curl -sf "$client/health")"
stop
same "SIGTERM ends it by that signal" 143 $code
like "it says so" 'received signal; shutting down.*closed etcd server' \
    "$(tr '\n' ' ' <"$dir/first.log")"
start first --metrics basic
same "a stopped server comes back with everything" "$(lines kept yes)" "$(e get kept)"
stop_with INT
same "SIGINT ends it by that signal" 130 $code

echo "-- certificates"
certs
tls() { lines --cert-file "$1" --key-file "$2" --trusted-ca-file "$3" --client-cert-auth; }
mapfile -t right < <(tls "$dir/server.crt" "$dir/server.key" "$dir/ca.crt")
rejects "https without a certificate" 1 \
    'TLS key/cert \(--cert-file, --key-file\) must be provided' --listen-client-urls \
    https://127.0.0.1:1 --advertise-client-urls https://127.0.0.1:1
rejects "a certificate that is none" 1 'failed to find any PEM data in certificate input' \
    --cert-file "$dir/file" --key-file "$dir/file"
rejects "a certificate that is not there" 1 '[Nn]o such file or directory' \
    --cert-file "$dir/none.crt" --key-file "$dir/none.key"
rejects "a key of another certificate" 1 'tls: private key does not match public key' \
    --cert-file "$dir/server.crt" --key-file "$dir/client.key"
rejects "a CA that is none" 1 'failed to find any PEM data in certificate input' \
    --cert-file "$dir/server.crt" --key-file "$dir/server.key" --trusted-ca-file "$dir/file"
start tls "${right[@]}"
as() { "$etcdctl" --command-timeout 3s --dial-timeout 3s --endpoints "$client" \
    --cacert "$dir/ca.crt" --cert "$dir/$1.crt" --key "$dir/$1.key" "${@:2}"; }
same "the right certificate" OK "$(as client put secret 1)"
# denied WHAT command…: the command must fail without a response.
denied() {
    local what=$1 out
    shift
    if out=$("$@" 2>&1); then fail "$what" "a rejection" "$out"; else checks=$((checks + 1)); fi
}
denied "a foreign CA's certificate" as foreign get secret
denied "no certificate" "$etcdctl" --command-timeout 3s --dial-timeout 3s --endpoints "$client" \
    --cacert "$dir/ca.crt" get secret
denied "a server's certificate of another CA" "$etcdctl" --command-timeout 3s --dial-timeout 3s \
    --endpoints "$client" --cacert "$dir/foreign-ca.crt" --cert "$dir/client.crt" \
    --key "$dir/client.key" get secret
denied "plain HTTP on a TLS port" curl -sf "http://${client#https://}/health"
like "the server says who it rejected" 'rejected connection on client endpoint' \
    "$(cat "$dir/tls.log")"
expired=(--names IP:127.0.0.1 --from "1 year ago" --until yesterday)
certs client-old --subject /CN=alice --usage clientAuth "${expired[@]}"
certs server-old --subject /CN=mainstay-server --usage serverAuth "${expired[@]}"
denied "an expired certificate" as client-old get secret
stop
mapfile -t old < <(tls "$dir/server-old.crt" "$dir/server-old.key" "$dir/ca.crt")
start tls "${old[@]}"
denied "a server whose certificate has expired" as client get secret
stop

start authority --cert-file "$dir/server.crt" --key-file "$dir/server.key" \
    --trusted-ca-file "$dir/ca.crt"
denied "no certificate, with --trusted-ca-file alone" curl -sf --cacert "$dir/ca.crt" \
    "$client/health"
stop
peer_scheme=https start peers --peer-cert-file "$dir/server.crt" --peer-key-file "$dir/server.key" \
    --peer-trusted-ca-file "$dir/ca.crt" \
    --peer-client-cert-auth
denied "a peer without a certificate" curl -sf --cacert "$dir/ca.crt" "$peer/version"
until_true 30 grep 'rejected connection on peer endpoint' "$dir/peers.log"
like "the server says which peer it rejected" 'rejected connection on peer endpoint' \
    "$(cat "$dir/peers.log")"
stop

start auto --auto-tls
like "--auto-tls" '"health":"true"' "$(curl -skf "$client/health")"
denied "--auto-tls with a client that checks" curl -sf "$client/health"
stop
with_metrics=1 launch metrics --log-level error
soon "--listen-metrics-urls: /metrics" $'etcd_server_has_leader 1\n' curl \
    -sf "${metrics[metrics]}/metrics"
soon "--listen-metrics-urls: /health" '"health":"true"' curl -sf "${metrics[metrics]}/health"
stop
same "--log-level error says nothing in a healthy run" "" "$(cat "$dir/metrics.log")"
verdict
