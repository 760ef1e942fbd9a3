#!/usr/bin/env bash
# A member limited to 128 MB must sustain each workload of the capacity benchmark, at a size close
# to etcd's limit.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"

if needs capacity go && needs_cgroups capacity; then
    "$repository/scripts/long/capacity" -check -megabytes 128 "$server" >report 2>&1
    same "the exit code" 0 $?
    [ $failures = 0 ] || cat report
fi
verdict
