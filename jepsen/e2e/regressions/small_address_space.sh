#!/usr/bin/env bash
# Some ARM kernels limit a process's address space to 512 GiB, and service managers may lower that
# further. The member must work within the limit, even while a defragmentation maps a second store.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
for gib in 512 64; do
    through="prlimit --as=$((gib << 30))" start "with-$gib"
    same "a member with $gib GiB of addresses" OK "$(c put a 1 2>&1 | tail -1)"
    like "a defragmentation with $gib GiB" "^Finished defragmenting" "$(c defrag 2>&1)"
    same "after the defragmentation" "$(lines a 1)" "$(c get a 2>&1)"
    crash
done
verdict "few addresses"
