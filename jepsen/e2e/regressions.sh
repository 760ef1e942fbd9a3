#!/usr/bin/env bash
# Plays the situations under regressions/, which users met, against the release server. Each is a script that exits with 0 if the
# server behaves well. Use: regressions.sh SERVER [NAME…]
set -uo pipefail
server=$(realpath "${1:?use: regressions.sh SERVER [NAME…]}"); shift
cd "$(dirname "$0")/regressions" || exit 2
export PYTHONPATH=$PWD/../../harness PYTHONDONTWRITEBYTECODE=1
# These measure times or memory, so nothing else runs meanwhile.
alone="lease_with_many_keys.py authenticate_on_a_busy_machine.py unread_watches.py"
# These need a network or mounts of their own.
private="ipv6_any.sh restore_into_volume.sh"

play() { # NAME
    local output code
    output=$(timeout 120 "./$1" "$server" 2>&1); code=$?
    [ $code = 0 ] && echo "passed: $1" || printf 'FAILED: %s (exit code %s)\n%s\n' "$1" $code "$output"
    return $code
}
export -f play
export server
names=("$@")
[ $# -gt 0 ] || names=($(ls | grep -vxE 'begin.sh|member.py'))
if ! unshare --mount --net true 2>/dev/null; then
    echo "skipped, because this user may not make networks and mounts: $private"
    names=($(printf '%s\n' "${names[@]}" | grep -vxF "$(tr ' ' '\n' <<<"$private")"))
fi
printf '%s\n' "${names[@]}" | grep -vxF "$(tr ' ' '\n' <<<"$alone")" | xargs -r -P 3 -I{} bash -c 'play {}'
bad=$?
for name in $(printf '%s\n' "${names[@]}" | grep -xF "$(tr ' ' '\n' <<<"$alone")"); do play "$name" || bad=1; done
[ $bad = 0 ]
