#!/usr/bin/env bash
# Three members in 256 MB cgroups must survive all abusive clients together, and return no wrong
# result. We ignore elections and timeouts here because they depend on the machine's speed; for the
# full test, run `jepsen abuse` without --survival-only.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"

if needs_cgroups "abusive clients"; then
    # Avoid $dir, which may be a tmpfs whose files would count towards the memory limits.
    "$bin/jepsen" abuse --server "$server" --ports 11000-19999 \
        --directory "$repository/target/abuse" --seconds 20 --auth --survival-only >report 2>&1
    same "the exit code" 0 $?
    [ $failures = 0 ] || cat report
fi
verdict
