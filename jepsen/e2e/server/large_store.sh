#!/usr/bin/env bash
# With 500 MB of data in a 256 MB cgroup, listing 1.5 MB of keys whose rows are scattered over
# `data.mdb` must read only a few MB from disk.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
# The default directory may be a tmpfs, which would show no disk reads.
TMPDIR=$repository/target setup "$@"

if [ -w /sys/fs/cgroup/memory/cgroup.procs ]; then
    group=/sys/fs/cgroup/memory/mainstay-large-store-$$ limit=memory.limit_in_bytes
elif [ -w /sys/fs/cgroup/cgroup.procs ] &&
    grep -qw memory /sys/fs/cgroup/cgroup.subtree_control; then
    group=/sys/fs/cgroup/mainstay-large-store-$$ limit=memory.max
else
    skip "a store larger than memory" "this user may not create cgroups with a memory limit"
    verdict
    exit
fi
mkdir "$group" && echo $((256 << 20)) >"$group/$limit" || die "no cgroup"
trap 'cleanup; rmdir "$group"' EXIT
printf '#!/bin/sh\necho $$ >%s/cgroup.procs && exec "$@"\n' "$group" >limited && chmod +x limited

through=$dir/limited start large
python3 - "$client" <<'END' || die "the writes fail"
import base64, json, os, sys, urllib.request
text = lambda data: base64.b64encode(data).decode()
value = text(os.urandom(10_000))
for first in range(0, 50_000, 100):
    puts = [{"request_put": {"key": text(b"%03d/%05d" % (n % 333, n)), "value": value}} for n in range(first, first + 100)]
    urllib.request.urlopen(sys.argv[1] + "/v3/kv/txn", json.dumps({"success": puts}).encode()).read()
END
stop
find large.etcd -name data.mdb -exec dd if={} iflag=nocache count=0 status=none \;

through=$dir/limited start large
read_kb() { awk '$1 == "read_bytes:" { print int($2 / 1024) }' "/proc/$pid/io"; }
c get --prefix 001/ >/dev/null
before=$(read_kb)
same "the list is complete" 150 "$(c get --prefix 200/ | grep -ac '^200/[0-9]\{5\}$')"
listed=$(($(read_kb) - before))
same "it reads at most 6 MB ($listed KB)" 1 $((listed <= 6000))
began=$SECONDS
c snapshot save backup.db >/dev/null 2>&1
same "a backup works" 0 $?
verdict "the list read $listed KB, and a backup took $((SECONDS - began)) s"
