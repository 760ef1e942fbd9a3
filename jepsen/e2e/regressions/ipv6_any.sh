#!/usr/bin/env bash
# A member that listens on 0.0.0.0 must also accept IPv6 clients, as etcd does (Go opens a
# dual-stack socket). The script runs in its own network namespace.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
isolate
clients[a]=http://localhost:2379 peers[a]=http://localhost:2380
start a --listen-client-urls http://0.0.0.0:2379 --listen-peer-urls http://0.0.0.0:2380
if [ -e /proc/net/if_inet6 ]; then
    same "clients over IPv6" true "$(curl -s -m 30 'http://[::1]:2379/health' | grep -o true)"
else skip "clients over IPv6" "the kernel has no IPv6"; fi
same "clients over IPv4" true "$(curl -s -m 30 http://127.0.0.1:2379/health | grep -o true)"
[ ! -e /proc/net/if_inet6 ] || same "members over IPv6" 200 \
    "$(curl -s -m 30 -o /dev/null -w '%{http_code}' 'http://[::1]:2380/version')"
verdict "the address 0.0.0.0"
