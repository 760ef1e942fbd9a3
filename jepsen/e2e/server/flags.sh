#!/usr/bin/env bash
# Tests that flags have their effect, not just that the server accepts them. The expected responses
# are etcd 3.7's, so the script also passes with SERVER set to etcd.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
post() { curl -s "$client/v3/$1" -H "Authorization: ${3:-}" -d "$2"; }

echo "-- limits"
start limits --max-txn-ops 2 --max-request-bytes 1000 --max-learners 2 --max-concurrent-streams 7 \
    --enable-grpc-gateway=false
puts() {
    printf '\n'
    for ((i = 0; i < $1; i++)); do echo "put many/$i 1"; done
    printf '\n\n'
}
like "--max-txn-ops: 2 of 2" '^SUCCESS' "$(puts 2 | e txn 2>&1)"
like "--max-txn-ops: 3 of 2" 'too many operations in txn request' "$(puts 3 | e txn 2>&1)"
like "--max-request-bytes" 'request is too large' "$(head -c 1100 /dev/zero | tr '\0' x |
    e put big 2>&1)"
# Prints the server's HTTP/2 SETTINGS frame in hex. Setting 3 is MAX_CONCURRENT_STREAMS.
settings() {
    exec 3<>"/dev/tcp/127.0.0.1/${client##*:}"
    printf 'PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0' >&3
    timeout 1 cat <&3 | od -An -v -tx1 | tr -d ' \n'
    exec 3>&-
}
like "--max-concurrent-streams" '000300000007' "$(settings)"
same "--enable-grpc-gateway=false" "404 page not found" "$(post kv/range '{"key":"YQ=="}')"
for n in 1 2; do like "--max-learners: $n of 2" 'added (as learner )?to cluster' \
    "$(e member add "l$n" --learner --peer-urls "http://127.0.0.1:$n" 2>&1)"; done
like "--max-learners: 3 of 2" 'too many learner members in cluster' \
    "$(e member add l3 --learner --peer-urls http://127.0.0.1:3 2>&1)"
stop

start full --quota-backend-bytes $((16 << 20))
for n in {1..40}; do head -c 1000000 /dev/urandom | e put "full/$n" >/dev/null 2>&1 || break; done
like "--quota-backend-bytes" '^1[0-9]$' "$n"
stop

echo "-- times"
start times --auth-token-ttl 1 --bcrypt-cost 4 --watch-progress-notify-interval 300ms \
    --warning-unary-request-duration 1ns \
    --warning-apply-duration 1ns --log-format console
like "--log-format console" $'^[0-9-]+T[0-9:.]+Z\t[a-z]+\t' "$(tail -1 "$dir/times.log")"
e put a b >/dev/null
like "--warning-apply-duration" 'apply request took too long' "$(cat "$dir/times.log")"
like "--warning-unary-request-duration" 'request stats' "$(cat "$dir/times.log")"
watched=$(curl -sN --max-time 2 "$client/v3/watch" \
    -d '{"create_request":{"key":"YQ==","progress_notify":true}}' | wc -l)
like "--watch-progress-notify-interval" '^([3-9]|1[0-9])$' "$watched"
{
    e user add root:pw
    e user grant-role root root
    e auth enable
} >/dev/null 2>&1
# On a busy machine, a token of one second can expire before its first use.
for _ in {1..20}; do
    token=$(post auth/authenticate '{"name":"root","password":"pw"}' |
        sed 's/.*"token": *"\([^"]*\)".*/\1/')
    answer=$(post kv/range '{"key":"YQ=="}' "$token")
    [[ $answer = *'"value":'* ]] && break
done
like "a fresh token" '"value":' "$answer"
# We can't poll for the expiry, because each use of the token extends its life.
sleep 4
like "--auth-token-ttl: an old token" 'invalid auth token' \
    "$(post kv/range '{"key":"YQ=="}' "$token")"
stop

start gates --feature-gates SetMemberLocalAddr=true,PriorityRequest=true --raft-read-timeout 6s \
    --raft-write-timeout 7s
same "the server starts with all gates and time limits" OK "$(e put a b)"
like "SetMemberLocalAddr finds only a loopback address" 'unable to set a member local address' \
    "$(cat "$dir/gates.log")"
stop
start locked --memory-mlock
same "--memory-mlock: the server starts" OK "$(e put a b)"
locked=$(sed -n 's/^VmLck:[[:space:]]*\([0-9]*\) kB/\1/p' "/proc/$pid/status")
if grep -q 'the memory cannot be locked' "$dir/locked.log"; then locked="no permission"; fi
like "--memory-mlock" '^([1-9][0-9]*|no permission)$' "$locked"
stop

echo "-- TLS"
# get FLAG…: fetches /health without verifying the server's certificate.
get() { curl -sk "$@" "$client/health"; }
start modern --auto-tls --tls-min-version TLS1.3 --self-signed-cert-validity 3
like "--tls-min-version: a new client" '"health":"true"' "$(get)"
same "--tls-min-version: an old client" "" "$(get --tls-max 1.2)"
ends=$(openssl s_client -connect "${client#https://}" </dev/null 2>/dev/null |
    openssl x509 -noout -enddate)
like "--self-signed-cert-validity" \
    " ($(date -d '3 years' +%Y)|$(date -d '3 years 2 days ago' +%Y)) " "$ends"
stop
start old --auto-tls --tls-max-version TLS1.2 \
    --cipher-suites TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256
like "--cipher-suites: the same one" '"health":"true"' \
    "$(get --ciphers ECDHE-ECDSA-AES128-GCM-SHA256)"
same "--cipher-suites: another one" "" "$(get --ciphers ECDHE-ECDSA-AES256-GCM-SHA384)"
same "--tls-max-version: a client that wants more" "" "$(get --tlsv1.3)"
stop

echo "-- ports, files and members"
logfile=$dir/elsewhere.log
peer_scheme=https
initial_cluster 1
start 1 --snapshot-count 5 --snapshot-catchup-entries 5 --socket-reuse-port --peer-auto-tls \
    --log-outputs "stderr,$logfile"
like "--log-outputs with a file" 'ready to serve client requests' "$(cat "$logfile")"
peer_scheme=http start twin --socket-reuse-port --listen-client-urls "$client"
like "--socket-reuse-port" 'ready to serve client requests' "$(cat "$dir/twin.log")"
stop
use 1
for n in {1..20}; do e put kept yes >/dev/null; done
initial_cluster 1 2
cluster_flags=(--peer-auto-tls --initial-cluster-state existing)
soon "member add" 'added to cluster' e member add m2 --peer-urls "${peers[2]}"
start 2
stop
like "log: skipped leadership transfer; local server is not leader" \
    'skipped leadership transfer; local server is not leader' "$(cat "$dir/m2.log")"
start 2
same "--initial-cluster-state existing, over --peer-auto-tls" "$(lines kept yes)" "$(e get kept)"
initial_cluster 1 2 3
until_true 15 e member add m3 --learner --peer-urls "${peers[3]}"
start 3
same "a learner serves local reads" "$(lines kept yes)" "$(e get kept --consistency=s)"
like "a learner rejects other requests" 'rpc not supported for learner' "$(e put kept no 2>&1)"
like "a watch on learners alone says so" 'not supported for learner' \
    "$(timeout 40 "$mainstayctl" --endpoints "$client,${client/127.0.0.1/localhost}" watch a 2>&1)"
like "a learner is not ready" '\[-\]non_learner failed: not supported for learner' \
    "$(curl -s "$client/readyz")"
# has URL METRIC: waits for the metric to appear on /metrics.
has() {
    checks=$((checks + 1))
    until_true 15 eval "curl -s $1/metrics | grep '^$2[{_]'" || fail "$2" "on the page" "not there"
}
for metric in success inflights_total total_duration_seconds; do has "$client" "etcd_network_snapshot_receive_$metric"; done
use 1
learner=$(e member list | sed -n 's/,.*m3.*//p') first_id=$(e member list | sed -n 's/,.*m1.*//p')
first_leads() {
    at=2 e move-leader "$first_id"
    curl -s "${clients[1]}/metrics" | grep '^etcd_server_is_leader 1'
}
# Only the leader counts failed promotions, and restarting m2 may have changed the leader.
until_true 15 first_leads
like "a promotion of nobody" 'member not found' "$(e member promote 1234 2>&1)"
has "${clients[1]}" etcd_server_learner_promote_failures
like "the reason" '^etcd_server_learner_promote_failures\{Reason="membership: ID not found"\} 1$' \
    "$(curl -s "${clients[1]}/metrics" | grep '^etcd_server_learner_promote_failures')"
until_true 15 e member promote "$learner"
like "log: promote member" "\"promoted-member-id\":\"$learner\"" \
    "$(grep 'promote member' "$dir/m1.log")"
like "log: added member" "\"added-peer-id\":\"$learner\".*\"added-peer-is-learner\":true" \
    "$(grep 'added member' "$dir/m1.log")"
# Freeze the leader, so that a write forwarded to it is lost. The follower must resend that write to
# the next leader.
until_true 15 eval "curl -s ${clients[3]}/readyz | grep ok"
use 3
kill -STOP "${pids[1]}"
response=$(post kv/put '{"key":"bG9zdA=="}')
kill -CONT "${pids[1]}"
like "a write that was lost with its leader" '"revision"' "$response"
use 2
until_true 15 e put kept yes
until_true 15 e member remove "$learner"
until_true 10 grep 'removed member' "$dir/m2.log"
like "log: removed member" "\"removed-remote-peer-id\":\"$learner\"" \
    "$(grep 'removed member' "$dir/m2.log")"
stop 3
for metric in success inflights_total total_duration_seconds; do has "${clients[1]}" "etcd_network_snapshot_send_$metric"; done
# Make m1 the leader again, because we next test the leadership transfer when it stops.
until_true 15 first_leads
for metric in active_peers peer_sent_bytes_total peer_received_bytes_total \
    peer_round_trip_time_seconds; do has "$client" "etcd_network_$metric"; done
stop 1
has "$client" etcd_network_disconnected_peers_total
has "$client" etcd_network_peer_sent_failures_total
for line in 'leadership transfer starting' 'leadership transfer finished'; do like "log: $line" "$line" "$(cat "$dir/m1.log")"; done
like "log: the new leader" '"new-leader-member-id":"[0-9a-f]+","took":"' \
    "$(grep 'leadership transfer finished' "$dir/m1.log")"
until_true 10 eval "curl -s $client/metrics | grep '^etcd_server_has_leader 0'"
from=$SECONDS
like "without a quorum, a write ends after 7 s" '"code":4,.*"message":"context deadline exceeded"' \
    "$(post kv/put '{"key":"YQ=="}')"
like "and not earlier" '^([6-9]|1[0-9])$' "$((SECONDS - from))"
crash

# Mixed http and https peers, as when a cluster moves to TLS one member at a time.
certs
peer_scheme=http reserve 4
initial_cluster 4 5
cluster_flags=(--peer-cert-file "$dir/server.crt" --peer-key-file "$dir/server.key"
    --peer-trusted-ca-file "$dir/ca.crt")
launch 4
start 5
same "a member with http and one with https" OK "$(e put both yes)"
crash 4 5
start 4 --force-new-cluster
same "--force-new-cluster" OK "$(e put alone yes)"
same "--force-new-cluster removes the others" 1 "$(e member list | wc -l)"
crash
verdict
