#!/usr/bin/env bash
# Checks that /metrics has the names that dashboards and alerts use, and compares it with a running
# etcd's: names, types, labels, buckets, and the values after the same requests.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"

# The metrics that etcd's own alerts, dashboard and end-to-end tests use, and a few more. After the
# requests below, all of them must exist.
wanted='etcd_cluster_version etcd_debugging_mvcc_compact_revision
etcd_debugging_mvcc_current_revision etcd_debugging_mvcc_events_total etcd_debugging_mvcc_keys_total
etcd_debugging_mvcc_slow_watcher_total etcd_debugging_mvcc_total_put_size_in_bytes
etcd_debugging_mvcc_watch_stream_total etcd_debugging_mvcc_watcher_total
etcd_debugging_lease_granted_total etcd_debugging_lease_renewed_total
etcd_debugging_lease_revoked_total etcd_debugging_server_lease_expired_total
etcd_disk_backend_commit_duration_seconds etcd_disk_wal_fsync_duration_seconds
etcd_disk_wal_write_bytes_total etcd_mvcc_db_total_size_in_bytes
etcd_mvcc_db_total_size_in_use_in_bytes etcd_mvcc_delete_total etcd_mvcc_put_total
etcd_mvcc_range_total etcd_mvcc_txn_total etcd_network_client_grpc_received_bytes_total
etcd_network_client_grpc_sent_bytes_total etcd_network_known_peers etcd_server_has_leader
etcd_server_health_failures etcd_server_health_success etcd_server_id etcd_server_is_leader
etcd_server_is_learner etcd_server_leader_changes_seen_total etcd_server_proposals_applied_total
etcd_server_proposals_committed_total etcd_server_proposals_failed_total
etcd_server_proposals_pending etcd_server_quota_backend_bytes etcd_server_read_indexes_failed_total
etcd_server_version grpc_server_handled_total grpc_server_msg_received_total
grpc_server_msg_sent_total grpc_server_started_total os_fd_limit os_fd_used
process_cpu_seconds_total process_max_fds process_open_fds process_resident_memory_bytes
process_start_time_seconds process_virtual_memory_bytes process_virtual_memory_max_bytes
process_network_receive_bytes_total process_network_transmit_bytes_total
mainstay_network_rejections_total
etcd_debugging_auth_revision etcd_server_slow_apply_total mainstay_disk_free_bytes
mainstay_disk_short mainstay_log_lines_lost_total etcd_mvcc_hash_rev_duration_seconds
etcd_server_feature_enabled etcd_server_learner_promote_successes etcd_server_range_duration_seconds
etcd_server_request_duration_seconds etcd_server_apply_duration_seconds
etcd_server_client_requests_total etcd_server_healthcheck etcd_server_healthchecks_total
etcd_server_heartbeat_send_failures_total etcd_server_slow_read_indexes_total
etcd_server_snapshot_apply_in_progress_total etcd_disk_wal_write_duration_seconds
etcd_disk_backend_snapshot_duration_seconds etcd_mvcc_hash_duration_seconds
etcd_mvcc_db_open_read_transactions etcd_debugging_lease_ttl_total etcd_debugging_server_alarms
etcd_debugging_mvcc_pending_events_total etcd_debugging_mvcc_db_compaction_keys_total
etcd_debugging_mvcc_db_compaction_last etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds
etcd_debugging_mvcc_db_compaction_total_duration_milliseconds
etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds
etcd_debugging_server_watch_send_loop_progress_duration_seconds
etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds
promhttp_metric_handler_requests_in_flight
etcd_debugging_server_watch_send_loop_control_stream_duration_seconds
promhttp_metric_handler_requests_total etcd_network_server_stream_failures_total'

page() { curl -sf "$client/metrics"; }
types() { sed -n 's/^# TYPE //p' "$1" | sort; }
value() { sed -n "s/^$2 //p" "$1"; }
post() { curl -s --max-time 5 "$client/v3/$1" -d "$2"; }
# shape PAGE: prints each metric's name with its labels, and the bound of each bucket.
shape() {
    grep -v '^#' "$1" |
        sed -E 's/ [^ ]+$//; s/="[^"]*"/=/g; s/[{}]/ /g; s/=//g; s/_bucket ([^ ]*,)?le/_bucket \1le/' | sort -u
    grep -oE '^[a-z_]+_bucket\{.*le="[^"]*"' "$1" | sed -E 's/\{.*le="/ le /; s/"$//' | sort -u
}
# use_it: sends a fixed set of requests to the current server.
use_it() {
    local i watch
    for i in 1 2 3 4 5; do e put "key$i" "value$i" >/dev/null; done
    e get --prefix key >/dev/null
    e get key1 >/dev/null
    e del key1 >/dev/null
    e del nothing >/dev/null
    e del --prefix key4 >/dev/null
    printf 'mod("key2") > "0"\n\nput key2 x\ndel key3\n\nget key3\n\n' | e txn >/dev/null
    e lease grant 60 >/dev/null
    e lease revoke 1 >/dev/null 2>&1
    "$etcdctl" --endpoints "$client" watch --prefix --rev 1 key >/dev/null 2>&1 &
    watch=$!
    until_true 10 eval 'page | grep -q "^etcd_debugging_mvcc_watcher_total 1"'
    until_true 10 eval 'page | grep -q "^etcd_debugging_mvcc_events_total 9"'
    kill -TERM $watch
    wait $watch 2>/dev/null
    until_true 10 eval 'page | grep -q "^etcd_debugging_mvcc_watcher_total 0"'
    curl -s "$client/health" >/dev/null
    for path in livez readyz; do curl -s "$client/$path" >/dev/null; done
    # Don't compact at a delete, because etcd releases differ in how they treat a delete at the
    # compacted revision.
    e put key5 again >/dev/null
    e compaction 10 >/dev/null
    until_true 15 eval 'page | grep -q "^etcd_debugging_mvcc_db_compaction_last [1-9]"'
    e snapshot save "$dir/backup" >/dev/null 2>&1
    rm -f "$dir/backup"
    post maintenance/hash '{}' >/dev/null
    post maintenance/alarm '{"action":"ACTIVATE","memberID":"1","alarm":"NOSPACE"}' >/dev/null
}
# invalid PATH: opens a gRPC stream with a malformed one-byte message, and prints the grpc-status.
invalid() {
    printf '\0\0\0\0\1\377' | curl -sD- --max-time 3 --http2-prior-knowledge \
        -H 'content-type: application/grpc' -H 'te: trailers' \
        --data-binary @- "$client/etcdserverpb.$1" | tr -d '\r' | sed -n 's/^grpc-status: //p'
}

start ours
use_it
same "an invalid request on a stream" 13 "$(invalid Watch/Watch)"
same "an invalid request for a renewal" 13 "$(invalid Lease/LeaseKeepAlive)"
page >"$dir/ours"
for api in watch lease-keepalive; do
    same "failures of the API $api" 1 "$(value "$dir/ours" \
        "etcd_network_server_stream_failures_total{API=\"$api\",Type=\"receive\"}")"
done
for name in $wanted; do
    grep -q "^# TYPE $name " "$dir/ours" || fail "$name" "on the page" "not there"
    checks=$((checks + 1))
done
same "puts" 7 "$(value "$dir/ours" etcd_mvcc_put_total)"
same "deletes" 4 "$(value "$dir/ours" etcd_mvcc_delete_total)"
same "transactions" 1 "$(value "$dir/ours" etcd_mvcc_txn_total)"
same "keys" 2 "$(value "$dir/ours" etcd_debugging_mvcc_keys_total)"
same "leases" 1 "$(value "$dir/ours" etcd_debugging_lease_granted_total)"
handled() {
    value "$1" \
        "grpc_server_handled_total{grpc_code=\"$2\",grpc_method=\"$3\",grpc_service=\"etcdserverpb.$4\",grpc_type=\"$5\"}"
}
same "puts handled" 6 "$(handled "$dir/ours" OK Put KV unary)"
same "a lease that was not found" 1 "$(handled "$dir/ours" NotFound LeaseRevoke Lease unary)"
same "a watch that went away" 1 "$(handled "$dir/ours" Canceled Watch Watch bidi_stream)"
same "messages received by puts" 6 \
    "$(value "$dir/ours" \
        'grpc_server_msg_received_total{grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}')"
same "rows that the compaction removed" 8 \
    "$(value "$dir/ours" etcd_debugging_mvcc_db_compaction_keys_total)"
same "compactions" 1 \
    "$(value "$dir/ours" etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_count)"
like "applied puts" '^[1-9]' "$(value "$dir/ours" \
    'etcd_server_apply_duration_seconds_count{op="Put",success="true",version="v3"}')"
like "requests by version" '^[1-9]' "$(value "$dir/ours" \
    'etcd_server_client_requests_total{client_api_version="3\.[0-9]*",type="unary"}')"
same "a watch and a backup are streams" 2 "$(value "$dir/ours" \
    'etcd_server_client_requests_total{client_api_version="3\.[0-9]*",type="stream"}')"
same "a successful check" 1 \
    "$(value "$dir/ours" 'etcd_server_healthcheck{name="linearizable_read",type="readyz"}')"
same "an alarm" 1 \
    "$(value "$dir/ours" 'etcd_debugging_server_alarms{alarm_type="NOSPACE",server_id="1"}')"
same "a backup" 1 "$(value "$dir/ours" etcd_disk_backend_snapshot_duration_seconds_count)"
same "a hash of the store" 1 "$(value "$dir/ours" etcd_mvcc_hash_duration_seconds_count)"
same "this page is being sent" 1 "$(value "$dir/ours" promhttp_metric_handler_requests_in_flight)"
post maintenance/alarm '{"action":"DEACTIVATE","memberID":"1","alarm":"NOSPACE"}' >/dev/null
post lock/lock '{"name":"bG9jaw=="}' >/dev/null
page >"$dir/later"
same "the alarm is off" 0 \
    "$(value "$dir/later" 'etcd_debugging_server_alarms{alarm_type="NOSPACE",server_id="1"}')"
same "a lock" 1 \
    "$(value "$dir/later" \
        'grpc_server_handled_total{grpc_code="OK",grpc_method="Lock",grpc_service="v3lockpb.Lock",grpc_type="unary"}')"
same "elections are absent before the first one" "" "$(grep Election "$dir/later")"
like "nothing is timed unless asked for" '^0$' "$(grep -c handling_seconds "$dir/ours")"
like "syncs of the log are timed" '^[1-9]' \
    "$(value "$dir/ours" etcd_disk_wal_fsync_duration_seconds_count)"
stop
start extensive --metrics extensive --enable-pprof
like "/debug/pprof/threads" "CPU time of each thread" "$(curl -s "$client/debug/pprof/threads")"
like "/debug/pprof/heap" "no Go runtime" "$(curl -s "$client/debug/pprof/heap")"
e put a b >/dev/null
page >"$dir/extensive"
same "--metrics=extensive times calls" 1 \
    "$(value "$dir/extensive" \
        'grpc_server_handling_seconds_count{grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}')"
stop

server=$etcd start theirs --metrics extensive
use_it
page >"$dir/theirs"
stop
cat "$dir/extensive" "$dir/ours" >"$dir/all"
# Metrics that both servers have must have the same type, labels and buckets.
join <(types "$dir/all" | sort -u) <(types "$dir/theirs") | while read -r name ours theirs; do
    [ "$ours" = "$theirs" ] || echo "$name $ours, etcd: $theirs"
done >"$dir/types"
same "types" "" "$(cat "$dir/types")"
types "$dir/all" | cut -d' ' -f1 | sort -u >"$dir/names"
known() { shape "$1" | grep -E "^($(paste -sd'|' "$dir/common"))(_bucket|_sum|_count)? "; }
comm -12 "$dir/names" <(types "$dir/theirs" | cut -d' ' -f1) >"$dir/common"
same "labels and buckets" "" "$(diff <(known "$dir/all" | grep -v ' grpc_code') \
    <(known "$dir/theirs" | grep -v ' grpc_code'))"
same "names of our own say so" "" "$(comm -23 "$dir/names" <(types "$dir/theirs" |
    cut -d' ' -f1) | grep -v '^mainstay_' | grep -vxF "$(tr ' ' '\n' <<<"$wanted")")"
for name in etcd_mvcc_put_total etcd_mvcc_delete_total etcd_mvcc_txn_total \
    etcd_debugging_mvcc_keys_total etcd_debugging_mvcc_events_total \
    etcd_debugging_lease_granted_total etcd_debugging_mvcc_db_compaction_keys_total \
    etcd_debugging_lease_ttl_total_sum; do
    same "$name is etcd's after the same requests" "$(value "$dir/theirs" $name)" \
        "$(value "$dir/ours" $name)"
done
echo "etcd has, and we do not: $(comm -13 "$dir/names" <(types "$dir/theirs" | cut -d' ' -f1) |
    grep -v '^go_' | paste -sd' ')"
verdict
