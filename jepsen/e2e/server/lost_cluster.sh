#!/usr/bin/env bash
# After two of three members are lost for good, the third must continue alone with
# `--force-new-cluster`, keep all data, and accept a new member.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"

cluster 3
use 3
for i in {1..50}; do e put "key/$i" "$i"; done >/dev/null
e lease grant 600 >/dev/null
before=$(e get "" --prefix -w fields | grep -v -E 'MemberID|RaftTerm')
leases=$(e lease list)
crash 1 2 3
rm -rf m1.etcd m2.etcd
start 3 --force-new-cluster
same "all keys and revisions are there" "$before" "$(e get "" --prefix -w fields |
    grep -v -E 'MemberID|RaftTerm')"
same "the leases are there" "$leases" "$(e lease list)"
same "it is the only member" 1 "$(e member list | wc -l)"
like "it accepts writes" OK "$(e put new x)"
crash 3
start 3
like "it starts without the flag" new "$(e get new)"
initial_cluster 3 4
e member add m4 --peer-urls="${peers[4]}" >/dev/null
start 4 --initial-cluster-state existing
like "a new member joins" new "$(e get new)"
client=${clients[3]},${clients[4]}
same "both have equal data" 1 "$(e endpoint hashkv | sed 's/^[^,]*, //' | sort -u | wc -l)"
verdict
