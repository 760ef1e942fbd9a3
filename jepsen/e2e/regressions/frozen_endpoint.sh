#!/usr/bin/env bash
# The first of three endpoints accepts connections and never responds, like a frozen machine. The
# client must use the others.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
cluster 3
e() { timeout 8 "$mainstayctl" --endpoints "${clients[1]},${clients[2]},${clients[3]}" "$@" 2>&1; }
e put a 1 >/dev/null
kill -STOP "${pids[1]}"
at=2 until_true 30 c put a 1 --command-timeout 1s
for i in 1 2 3; do
    same "get" "$(lines a 1)" "$(e get a | tail -2)"
    same "put" OK "$(e put b $i | tail -1)"
done
same "watch" "$(lines PUT b 3)" "$(e watch b --rev 1 | tail -3)"
verdict "a frozen endpoint"
