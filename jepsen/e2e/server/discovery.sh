#!/usr/bin/env bash
# Tests v3 discovery, in which the members of a new cluster find each other through an existing etcd
# cluster. The expected responses are etcd 3.7's, so the script also passes with SERVER set to etcd.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"

certs
server=$etcd start service --cert-file "$dir/server.crt" --key-file "$dir/server.key"
service=$client
s() { "$etcdctl" --endpoints "$service" --cacert "$dir/ca.crt" "$@" 2>&1; }
registry=/_etcd/registry

# discover NUMBER TOKEN FLAG…: launches a member that finds its cluster in the registry.
discover() {
    launch "$1" --discovery-token "$2" --discovery-endpoints "$service" \
        --discovery-cacert "$dir/ca.crt" "${@:3}"
}
says() {
    until_true 30 grep -q "$2" "$dir/$1.log"
    grep -o "$2" "$dir/$1.log" | head -1
}

echo "-- three members"
s put $registry/three/_config/size 3 >/dev/null
for n in 1 2 3; do
    discover $n three
    until_true 30 eval "s get --prefix $registry/three/members | grep -q m$n="
done
await 1 2 3
same "they are one cluster" "m1 m2 m3" "$(e member list | cut -d, -f3 | sort | xargs)"
same "each one has written its name and its URL" "$(for n in 1 2 3; do
    echo "m$n=${peers[$n]}"
done)" "$(s get --prefix $registry/three/members --print-value-only | sort)"
ids() { sort | xargs; }
same "their keys contain their ids" "$(e member list | cut -d, -f1 | ids)" \
    "$(s get --prefix $registry/three/members --keys-only | sed -n 's|.*/||p' | ids)"

echo "-- rejections"
discover 4 three
ended
same "a fourth member: exit code" 1 "$code"
like "a fourth member" 'failed to join discovery cluster \(discovery: cluster is full\)' \
    "$(cat "$dir/m4.log")"
like "and what to do" 'do not reuse discovery token' "$(cat "$dir/m4.log")"
discover 5 nothing
ended
like "a token without a size" 'discovery: size key not found' "$(cat "$dir/m5.log")"
s put $registry/bad/_config/size many >/dev/null
discover 6 bad
ended
like "a size that is no number" 'discovery: size key is bad' "$(cat "$dir/m6.log")"

echo "-- a registry with authentication, which etcd and the server share"
s put $registry/both/_config/size 2 >/dev/null
{
    s user add root:secret
    s user grant-role root root
    s auth enable
} >/dev/null
credentials=(--discovery-user root --discovery-password secret)
discover 7 both "${credentials[@]}"
until_true 30 eval "s --user root:secret get --prefix $registry/both/members | grep -q m7="
server=$etcd discover 8 both "${credentials[@]}"
initial_cluster 7 8
same "the server finds etcd's entry" "$initial" "$(says m7 "$initial")"
same "etcd finds the server's entry" "$initial" "$(says m8 "$initial")"
verdict
