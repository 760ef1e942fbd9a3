#!/usr/bin/env bash
# A small put must dirty only a few pages, even if the kernel caches the WAL in large folios.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
start single
# Write 70 MB to reach the second 64 MiB segment, which was zero-filled in advance.
head -c 1000000 /dev/zero | tr '\0' x >large
for _ in {1..70}; do c put large <large >/dev/null || die "a put fails"; done
# dirtied: prints the bytes that the WAL thread has dirtied.
dirtied() {
    grep -lx log /proc/"$pid"/task/*/comm | sed 's/comm$/io/' |
        xargs awk '$1 == "write_bytes:" { sum += $2 } END { printf "%d\n", sum }'
}
before=$(dirtied)
for _ in {1..100}; do c put small value >/dev/null || die "a put fails"; done
each=$((($(dirtied) - before) / 100))
same "a put dirties $each bytes" 1 $((each < 32 * $(getconf PAGESIZE)))
verdict "$each bytes for each put"
