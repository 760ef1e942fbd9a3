#!/usr/bin/env bash
# While one member's WAL writes hang, that member must still serve linearizable reads, and its store
# must not get ahead of its WAL.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
is_mainstay || {
    skip "a log that hangs" "etcd waits for its own log"
    verdict
    exit
}
strace -o /dev/null true 2>/dev/null || {
    skip "a log that hangs" "strace does not work here"
    verdict
    exit
}

cluster 3 --backend-batch-interval=100ms
# The WAL must not hang on the entries of the cluster's start, so we wait for a later one.
soon "the cluster has its level" '"cluster_level":([3-9]|[0-9]{2})' c upgrade status -w json
soon "a put before" OK c put key before-the-hang
until_true 60 has_stored 3 before-the-hang || die "m3 stores the first put"
strace -f -p "${pids[3]}" -P "$dir"/m3.etcd/member/wal/*1.wal -o /dev/null -e trace=pwrite64 \
    -e inject=pwrite64:delay_enter=600s 2>"$dir/strace" &
tracer=$!
soon "strace is attached" attached cat "$dir/strace"
soon "a put meanwhile" OK c put key new
use 3
soon "a linearizable read does not wait for the log" '^new$' c get key --print-value-only
# A store that did not wait for the WAL would get ahead of it in these ten batch intervals.
sleep 1
kill -KILL "${pids[3]}" $tracer
ended 3
start 3
same "the member starts, and has the write" new "$(c get key --print-value-only)"
verdict
