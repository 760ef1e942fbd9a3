#!/usr/bin/env bash
# Three members in cgroups of 256 MB must survive all abusive clients at once, and give no wrong
# result. Elections and timeouts do not count here, because they depend on the machine. `jepsen
# abuse` without --survival-only is the full test.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"

if needs_cgroups "abusive clients"; then
    # $dir may be in memory, where the members' files would count towards their limits.
    "$bin/jepsen" abuse --server "$server" --ports 11000-19999 \
        --directory "$repository/target/abuse" --seconds 20 --auth --survival-only >report 2>&1
    same "the exit code" 0 $?
    [ $failures = 0 ] || cat report
fi
verdict
