#!/usr/bin/env bash
# Tests the HTTP endpoints that probes and scripts read, and the log lines that tools wait for. The
# expected strings are etcd 3.7's, so the script also passes with SERVER set to etcd.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
# page PATH FLAG…: the status and the body of a page.
page() { curl -s -w ' %{http_code}' "${@:2}" "$client$1" | tr '\n\0' '  '; }

soft=$(ulimit -Sn)
ulimit -Sn 256
start pages
ulimit -Sn "$soft"
echo "-- probes"
same "/health" '{"health":"true","reason":""} 200' "$(page /health)"
same "/health?serializable=true" '{"health":"true","reason":""} 200' \
    "$(page '/health?serializable=true')"
same "/health with POST" 'Method Not Allowed  405' "$(page /health -X POST)"
same "/livez" 'ok  200' "$(page /livez)"
same "/readyz" 'ok  200' "$(page /readyz)"
same "/livez?verbose" '[+]serializable_read ok ok  200' "$(page '/livez?verbose')"
for check in data_corruption serializable_read linearizable_read non_learner; do
    like "/readyz?verbose: $check" "\[\+\]$check ok" "$(page '/readyz?verbose')"
    same "/readyz/$check" 'ok  200' "$(page "/readyz/$check")"
done
same "/livez/serializable_read" 'ok  200' "$(page /livez/serializable_read)"
same "/livez/nothing" '404 page not found  404' "$(page /livez/nothing)"
same "/nothing" '404 page not found  404' "$(page /nothing)"
# These must not return 404, which a forwarding etcd would take to mean that the lease or member
# doesn't exist.
for path in /leases /leases/internal /members/promote/1; do
    like "$path at the peer port" ' (405|503)$' "$(client=$peer page $path)"
done
e alarm list >/dev/null
curl -s "$client/v3/maintenance/alarm" -d '{"action":"ACTIVATE","memberID":"1","alarm":"NOSPACE"}' \
    >/dev/null
same "/health with an alarm" '{"health":"false","reason":"ALARM NOSPACE"}  503' "$(page /health)"
same "/health?exclude=NOSPACE" '{"health":"true","reason":""} 200' \
    "$(page '/health?exclude=NOSPACE')"
same "/readyz with that alarm" 'ok  200' "$(page /readyz)"
curl -s "$client/v3/maintenance/alarm" \
    -d '{"action":"DEACTIVATE","memberID":"1","alarm":"NOSPACE"}' >/dev/null

curl -s "$client/v3/maintenance/alarm" -d '{"action":"ACTIVATE","memberID":"1","alarm":"CORRUPT"}' \
    >/dev/null
like "/readyz with a corrupt member" \
    '\[-\]data_corruption failed: alarm activated: CORRUPT.* 503$' "$(page /readyz)"
like "log: Health check error" 'Health check error' "$(cat "$dir/pages.log")"
# Equal lines are counted per second, so let the second of that line pass.
sleep 1
from=$SECONDS before=$(grep -c 'Health check error' "$dir/pages.log")
curl -s "$client/readyz/data_corruption?n=[1-1000]" >/dev/null
printed=$(($(grep -c 'Health check error' "$dir/pages.log") - before))
same "equal log lines are thinned out" yes "$([ $printed -ge 100 ] &&
    [ $printed -le $((100 * (SECONDS - from + 1) + 10)) ] && echo yes || echo "$printed lines")"
curl -s "$client/v3/maintenance/alarm" \
    -d '{"action":"DEACTIVATE","memberID":"1","alarm":"CORRUPT"}' >/dev/null

echo "-- other pages"
like "/version" \
    '^\{"etcdserver":"3\.7\.[0-9]+","etcdcluster":"3\.7\.0","storage":"3\.7\.0"\} 200$' \
    "$(page /version)"
like "/metrics" 'gauge etcd_server_has_leader 1.* 200$' "$(page /metrics)"
like "the limit on open files is raised" '^[0-9]{4,}$' "$(curl -s "$client/metrics" |
    awk '/^process_max_fds/ { printf "%d", $2 }')"
same "nobody else can read the data" "" "$(find "$dir/pages.etcd" -perm /077)"
like "OPTIONS" '^ 200$' "$(page /health -X OPTIONS)"
like "CORS headers" 'Access-Control-Allow-Origin: http://localhost:3000' \
    "$(curl -si -H 'Origin: http://localhost:3000' "$client/health" |
        sed 's/access-control-allow-origin/Access-Control-Allow-Origin/')"
served=$client client=$peer
like "/version on the peer port" '"etcdserver":"3\.7\.' "$(page /version)"
like "/members on the peer port" \
    '^\[\{"id":[0-9]+,"peerURLs":\["http://[0-9.:]+"\],"name":"pages","clientURLs":\["http://[0-9.:]+"\]\}\]  200$' "$(page /members)"
client=$served

curl -s "$client/v3/maintenance/downgrade" -d '{"action":"ENABLE","version":"3.6.0"}' >/dev/null
until_true 20 grep 'updated cluster version' "$dir/pages.log"
for _ in 1 2; do
    curl -s "$client/v3/maintenance/downgrade" -d '{"action":"CANCEL"}' >/dev/null
done
like "log: no inflight downgrade job" \
    '"msg":"failed to cancel downgrade","error":"etcdserver: no inflight downgrade job"' \
    "$(cat "$dir/pages.log")"
until_true 20 eval 'grep "updated cluster version" "$dir/pages.log" | grep "\"to\":\"3.7\""'

echo "-- log lines"
# logged NAME LINE…: all these messages must be in a server's log.
logged() {
    local name=$1 line
    shift
    for line; do like "log: $line" "\"msg\":\"$line" "$(cat "$dir/$name.log")"; done
}
stop
like "log: elected leader" 'elected leader' "$(cat "$dir/pages.log")"
logged pages 'starting an etcd server' 'Running: ' 'Initialize and start etcd server' \
    'configuring peer listeners' 'configuring client listeners' \
    'opened backend db' 'restore consistentIndex' 'starting local member' 'starting etcd server' \
    'serving peer traffic' \
    'published local member to cluster through raft' 'set initial cluster version' \
    'ready to serve client requests' \
    'serving client traffic insecurely; this is strongly discouraged!' 'notifying init daemon' \
    'successfully notified init daemon' \
    'received signal; shutting down' 'closing etcd server' \
    'skipped leadership transfer for single voting member cluster' \
    'stopping serving peer traffic' 'closed etcd server' 'bootstrap successfully' \
    'kvstore restored' 'added member' \
    'now serving peer/client/metrics' 'updated cluster version' \
    "server has stopped; stopping cluster version's monitor" \
    'stopped serving peer traffic'
# Log queries depend on the fields of these lines too.
fields() {
    like "log: the fields of $1" "\"msg\":\"$1\".*$2" \
        "$(grep "\"msg\":\"$1\"" "$dir/${3:-pages}.log")"
}
fields 'added member' \
    '"cluster-id":"[0-9a-f]+","local-member-id":"[0-9a-f]+","added-peer-id":"[0-9a-f]+","added-peer-peer-urls":\["http.*\],"added-peer-is-learner":false'
fields 'updated cluster version' '"from":"3.7","to":"3.6"'
fields 'set initial cluster version' '"cluster-version":"3.7"'
fields 'kvstore restored' '"current-rev":1'
fields 'starting an etcd server' '"v2-deprecation":"write-only"'
fields 'closing etcd server' \
    '"name":"pages","data-dir":".*","advertise-peer-urls":\[.*\],"advertise-client-urls":\['
fields 'stopped serving peer traffic' '"address":"127.0.0.1:[0-9]+"'
ETCD_LOG_LEVEL=info ETCD_NOTHING=1 start again --data-dir "$dir/pages.etcd" --auto-tls \
    --listen-metrics-urls "http://127.0.0.1:$(free_port)" \
    --bootstrap-defrag-threshold-megabytes 1000
stop
fields 'restarting local member' \
    '"cluster-id":"[0-9a-f]+","local-member-id":"[0-9a-f]+","commit-index":[1-9]' again
logged again 'server has already been initialized' 'serving client traffic securely' \
    'serving metrics' \
    'recognized and used environment variable' 'unrecognized environment variable' \
    'recovered v3 backend' \
    'recovered/added member from store' 'Skipping defragmentation'
echo "-- pages for debugging"
start debugging --enable-pprof --log-level debug
like "/debug/vars" '"raft.status"' "$(page /debug/vars)"
for path in /debug/requests /debug/pprof/ /debug/pprof/cmdline; do like "$path" ' 200$' "$(page "$path")"; done
e put a b >/dev/null
e compaction 2 >/dev/null
until_true 10 grep 'storing new hash' "$dir/debugging.log"
like "log: storing new hash" 'storing new hash' "$(cat "$dir/debugging.log")"
stop
rejects "log: failed to verify flags" 1 'failed to verify flags' --heartbeat-interval 0
verdict
