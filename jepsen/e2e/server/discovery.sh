#!/usr/bin/env bash
# Tests how the members of a new cluster find one another with an etcd cluster that runs already. The expected responses are
# those of etcd 3.7, so the script also passes with an etcd as SERVER.
# Use: discovery.sh SERVER DIR ETCD [ETCDCTL]     (ETCD: the server of the discovery service)
set -uo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/../../harness/harness.sh"
subject=$(realpath "${1:?use: discovery.sh SERVER DIR ETCD [ETCDCTL]}") dir=$(realpath -m "${2:?}") pid= pids=()
etcd=$(realpath "${3:?}") ctl=${4:-etcdctl}
mkdir -p "$dir"
trap '{ kill -KILL "${pids[@]}" $pid; wait; } 2>/dev/null' EXIT

(
    cd "$dir" || exit
    openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=ca -keyout ca.key -out ca.crt
    openssl req -newkey rsa:2048 -nodes -subj /CN=server -keyout server.key -out server.csr
    openssl x509 -req -in server.csr -CA ca.crt -CAkey ca.key -CAcreateserial -days 2 -out server.crt \
        -extfile <(lines "subjectAltName=IP:127.0.0.1")
) >/dev/null 2>&1
server=$etcd
start service --cert-file "$dir/server.crt" --key-file "$dir/server.key"
service=$client
pids+=("$pid") pid=
s() { "$ctl" --endpoints "$service" --cacert "$dir/ca.crt" "$@" 2>&1; }
registry=/_etcd/registry

# member NAME PROGRAM TOKEN FLAG…: starts a member with a free pair of ports. $url is its peer URL, $client its client URL.
member() {
    local name=$1 program=$2 token=$3; shift 3
    url=http://127.0.0.1:$(free_port) client=http://127.0.0.1:$(free_port)
    "$program" --name "$name" --data-dir "$dir/$token-$name.etcd" --listen-peer-urls "$url" --initial-advertise-peer-urls "$url" \
        --listen-client-urls "$client" --advertise-client-urls "$client" --discovery-token "$token" \
        --discovery-endpoints "$service" --discovery-cacert "$dir/ca.crt" "$@" >"$dir/$token-$name.log" 2>&1 &
    last=$!
    pids+=("$last")
}
says() { until_true 30 grep -q "$2" "$dir/$1.log"; grep -o "$2" "$dir/$1.log" | head -1; }

echo "-- three members"
s put $registry/three/_config/size 3 >/dev/null
clients=() expected=()
for name in m1 m2 m3; do
    member $name "$subject" three
    clients+=("$client") expected+=("$name=$url")
    until_true 30 eval "s get --prefix $registry/three/members | grep -q $name="
done
all=$(IFS=,; echo "${clients[*]}")
healthy() { [ "$("$ctl" --endpoints "$all" endpoint health 2>&1 | grep -c 'is healthy')" = 3 ]; }
until_true 30 healthy
same "they are one cluster" "m1 m2 m3" "$("$ctl" --endpoints "$all" member list | cut -d, -f3 | sort | xargs)"
same "each one has written its name and its URL" "$(lines "${expected[@]}")" "$(s get --prefix $registry/three/members --print-value-only | sort)"
ids() { sort | xargs; }
same "their keys contain their ids" "$("$ctl" --endpoints "$all" member list | cut -d, -f1 | ids)" \
    "$(s get --prefix $registry/three/members --keys-only | sed -n 's|.*/||p' | ids)"

echo "-- rejections"
member m4 "$subject" three
wait "$last"; same "a fourth member: exit code" 1 $?
like "a fourth member" 'failed to join discovery cluster \(discovery: cluster is full\)' "$(cat "$dir/three-m4.log")"
like "and what to do" 'do not reuse discovery token' "$(cat "$dir/three-m4.log")"
member m1 "$subject" nothing
wait "$last"; like "a token without a size" 'discovery: size key not found' "$(cat "$dir/nothing-m1.log")"
s put $registry/bad/_config/size many >/dev/null
member m1 "$subject" bad
wait "$last"; like "a size that is no number" 'discovery: size key is bad' "$(cat "$dir/bad-m1.log")"

echo "-- a registry with authentication, which etcd and the server share"
# Older versions of etcd have only the discovery service of the old API.
if "$etcd" --help 2>&1 | grep -q discovery-token; then
    s put $registry/both/_config/size 2 >/dev/null
    { s user add root:secret; s user grant-role root root; s auth enable; } >/dev/null
    login=(--discovery-user root --discovery-password secret)
    member ours "$subject" both "${login[@]}"
    first=$url
    until_true 30 eval "s --user root:secret get --prefix $registry/both/members | grep -q ours="
    member theirs "$etcd" both "${login[@]}"
    cluster="ours=$first,theirs=$url"
    same "the server finds etcd's entry" "$cluster" "$(says both-ours "$cluster")"
    same "etcd finds the server's entry" "$cluster" "$(says both-theirs "$cluster")"
else echo "left out: this etcd cannot use a registry"; fi
verdict "$(basename "$subject")"
