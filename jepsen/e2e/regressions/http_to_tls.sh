#!/usr/bin/env bash
# Somebody forgot the "s" of https://. The server closes the connection. Its log must say who called and why it was rejected.
# Use: http_to_tls.sh SERVER
. "$(dirname "$0")/begin.sh"
self_signed both
read -r client_port peer_port <<<"$(free_ports 2)"
client=https://127.0.0.1:$client_port peer=https://127.0.0.1:$peer_port
"$server" --name a --data-dir a.etcd --listen-client-urls "$client" --advertise-client-urls "$client" --cert-file both.crt --key-file both.key \
    --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" --initial-cluster "a=$peer" --peer-cert-file both.crt --peer-key-file both.key >log 2>&1 &
pids=($!)
until_true 30 curl -skf "$client/health"
curl -s -m 3 "http://127.0.0.1:$client_port/health" >/dev/null
curl -s -m 3 "http://127.0.0.1:$peer_port/version" >/dev/null
until_true 3 grep -q 'rejected connection on peer endpoint' log
same "a client without TLS is in the log" 1 "$(grep -c 'rejected connection on client endpoint.*127.0.0.1' log)"
same "a member without TLS is in the log" 1 "$(grep -c 'rejected connection on peer endpoint.*127.0.0.1' log)"
verdict "http at a TLS port"
