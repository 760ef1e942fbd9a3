#!/usr/bin/env bash
# A small put dirties a few pages, even if the kernel has cached the WAL in large folios.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
start single
# The second segment of 64 MiB was filled with zeros in advance.
head -c 1000000 /dev/zero | tr '\0' x >large
for _ in {1..70}; do c put large <large >/dev/null || die "a put fails"; done
# dirtied: prints the bytes that the thread of the WAL has dirtied.
dirtied() {
    grep -lx log /proc/"$pid"/task/*/comm | sed 's/comm$/io/' |
        xargs awk '$1 == "write_bytes:" { sum += $2 } END { printf "%d\n", sum }'
}
before=$(dirtied)
for _ in {1..100}; do c put small value >/dev/null || die "a put fails"; done
each=$((($(dirtied) - before) / 100))
same "a put dirties $each bytes" 1 $((each < 32 * $(getconf PAGESIZE)))
verdict "$each bytes for each put"
