#!/usr/bin/env bash
# Some ARM kernels give a process 512 GiB of addresses, and service managers may give it less. The member must take what there
# is, also for the second store that a defragmentation fills. Use: small_address_space.sh SERVER
. "$(dirname "$0")/begin.sh"
binary=$server
for gib in 512 64; do
    printf '#!/bin/sh\nexec prlimit --as=%s "%s" "$@"\n' $((gib << 30)) "$binary" >limited
    chmod +x limited
    server=$dir/limited
    start "with-$gib"
    same "a member with $gib GiB of addresses" OK "$("$bin/mainstayctl" --endpoints "$client" put a 1 2>&1 | tail -1)"
    like "a defragmentation with $gib GiB" "^Finished defragmenting" "$("$bin/mainstayctl" --endpoints "$client" defrag 2>&1)"
    same "after the defragmentation" "$(lines a 1)" "$("$bin/mainstayctl" --endpoints "$client" get a 2>&1)"
    stop KILL
done
verdict "few addresses"
