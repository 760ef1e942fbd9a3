#!/usr/bin/env bash
# `mainstayctl make-mirror` copies keys from Mainstay to an etcd, while both end and start again.
# Use: mirror.sh SERVER DIR [ETCD [ETCDCTL]]     (mainstayctl is beside SERVER)
set -uo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/../../harness/harness.sh"
server=$(realpath "${1:?use: mirror.sh SERVER DIR [ETCD [ETCDCTL]]}") dir=$(realpath -m "${2:?}") etcd=${3:-etcd} ctl=${4:-etcdctl} pid=
ours=$(dirname "$server")/mainstayctl
mkdir -p "$dir"
declare -A pids=()
trap '{ kill -KILL $pid "${pids[@]}"; wait; } 2>/dev/null' EXIT

# member NAME BINARY: starts a member again and again on the same ports.
declare -A urls=([source]=http://127.0.0.1:$(free_port) [there]=http://127.0.0.1:$(free_port))
declare -A peers=([source]=http://127.0.0.1:$(free_port) [there]=http://127.0.0.1:$(free_port))
member() {
    local name=$1 url=${urls[$1]} peer=${peers[$1]}
    "$2" --name "$name" --data-dir "$dir/$name.etcd" --listen-client-urls "$url" --advertise-client-urls "$url" --listen-peer-urls "$peer" \
        --initial-advertise-peer-urls "$peer" --initial-cluster "$name=$peer" >>"$dir/$name.log" 2>&1 &
    pids[$name]=$!
    until_true 30 curl -sf "$url/health"
}
end() { kill -KILL "${pids[$1]}"; wait "${pids[$1]}"; } 2>/dev/null
s() { "$ctl" --endpoints "${urls[source]}" "$@"; }
t() { "$ctl" --endpoints "${urls[there]}" "$@"; }
# mirror NAME FLAG…: starts a mirror.
mirror() { local name=$1; shift; "$ours" --endpoints "${urls[source]}" make-mirror "$@" "${urls[there]#http://}" >"$dir/$name.out" 2>&1 & pids[$name]=$!; }
# arrives WHAT EXPECTED command…: the output must become this one.
arrives() {
    local what=$1 expected=$2; shift 2
    is() { [ "$("$@" 2>/dev/null)" = "$expected" ]; }
    until_true 20 is "$@"
    same "$what" "$expected" "$("$@" 2>&1)"
}

member source "$server"
member there "$etcd"
for i in {1..30}; do s put "app/$i" "v$i" >/dev/null; done
s put other 1 >/dev/null
mirror app --prefix app/
began=$SECONDS
arrives "make-mirror --prefix" "$(s get --prefix app/)" t get --prefix ""
s put app/new 1 >/dev/null
s del app/1 >/dev/null
printf '\nput app/x 1\nput app/y 1\ndel app/2\n\n\n' | s txn >/dev/null
arrives "changes, deletes and transactions" "$(s get --prefix app/)" t get --prefix ""
same "a transaction stays one revision" "$(t get app/x -w json | grep -o '"mod_revision":[0-9]*')" "$(t get app/y -w json | grep -o '"mod_revision":[0-9]*')"

echo "-- breaks"
end there
s put app/during 1 >/dev/null
s put app/during 2 >/dev/null
member there "$etcd"
arrives "it continues when the destination is back" "$(s get --prefix app/)" t get --prefix ""
end source
member source "$server"
s put app/during 3 >/dev/null
arrives "it continues when the source is back" "$(s get --prefix app/)" t get --prefix ""
same "the order is kept" 3 "$(t get app/during -w json | sed 's/.*"version":\([0-9]*\).*/\1/')"

echo "-- compactions"
for begin in {0..1100..100}; do
    { echo; for i in $(seq "$begin" $((begin + 99))); do printf 'put many/%04d %s\n' "$i" "$i"; done; printf '\n\n'; } | s txn >/dev/null
done
t put again/foreign 1 >/dev/null
mirror again --prefix many/ --dest-prefix again/
arrived() { [ -n "$(t get "$1")" ]; }
until_true 30 arrived again/0001
s del many/0000 >/dev/null
s put many/0001 new >/dev/null
# Compacts a revision that the first copy still reads.
s compact "$(s put many/new 1 -w json | sed 's/.*"revision":\([0-9]*\).*/\1/')" >/dev/null
arrives "the first copy begins again" "$(s get many/0 many/f | sed 's/^many/again/')" t get again/0 again/f
arrives "the rest of the first copy" "$(lines again/new 1)" t get again/new
same "other keys at the destination stay" "$(lines again/foreign 1)" "$(t get again/foreign)"
like "it reports this" 'All keys are copied again' "$(cat "$dir/again.out")"
s del --prefix many/ >/dev/null
arrives "the deletions" "$(lines again/foreign 1)" t get --prefix again/

echo "-- prefixes and revisions"
mirror moved --prefix app/ --dest-prefix copy/
arrives "make-mirror --dest-prefix" "$(s get --prefix app/ | sed 's/^app/copy/')" t get --prefix copy/
revision=$(s put app/late 1 -w json | sed 's/.*"revision":\([0-9]*\).*/\1/')
mirror late --prefix app/ --rev "$revision" --no-dest-prefix --max-txn-ops 1
arrives "make-mirror --rev --no-dest-prefix" "$(lines late 1)" t get late
same "nothing from before --rev" "" "$(t get new)"
printf '\nput app/p 1\nput app/q 1\n\n\n' | s txn >/dev/null
arrives "make-mirror --max-txn-ops" "$(lines q 1)" t get q
differ() { [ "$(t get p -w json | grep -o '"mod_revision":[0-9]*')" != "$(t get q -w json | grep -o '"mod_revision":[0-9]*')" ] && echo yes; }
same "each operation has its own revision" yes "$(differ)"

echo "-- authentication and TLS"
for role in root app; do t user add "$role:pw-$role" >/dev/null; done
t user grant-role root root >/dev/null
t auth enable >/dev/null
mirror user --dest-user root:pw-root --dest-prefix user/
arrives "make-mirror --dest-user" "$(lines user/other 1)" t --user root:pw-root get user/other
mirror password --dest-user root --dest-password pw-root --dest-prefix password/
arrives "make-mirror --dest-password" "$(lines password/other 1)" t --user root:pw-root get password/other
mirror wrong --dest-user root:nothing
wait "${pids[wrong]}"; code=$?
same "a wrong password ends it" 2 $code
like "with etcd's words" 'authentication failed, invalid user ID or password' "$(cat "$dir/wrong.out")"
t --user root:pw-root auth disable >/dev/null
"$here/../../../scripts/certs" "$dir/certs" >/dev/null
c=$dir/certs
end there
urls[there]=https://127.0.0.1:$(free_port)
"$etcd" --name there --data-dir "$dir/there.etcd" --listen-client-urls "${urls[there]}" --advertise-client-urls "${urls[there]}" \
    --listen-peer-urls "${peers[there]}" --cert-file "$c/server.crt" --key-file "$c/server.key" --trusted-ca-file "$c/ca.crt" --client-cert-auth >>"$dir/there.log" 2>&1 &
pids[there]=$!
tls() { t --cacert "$c/ca.crt" --cert "$c/client.crt" --key "$c/client.key" "$@"; }
until_true 30 tls get a
"$ours" --endpoints "${urls[source]}" make-mirror --dest-cacert "$c/ca.crt" --dest-cert "$c/client.crt" --dest-key "$c/client.key" \
    --dest-insecure-transport=false --dest-prefix tls/ "${urls[there]#https://}" >"$dir/tls.out" 2>&1 &
pids[tls]=$!
arrives "make-mirror --dest-cert --dest-key --dest-cacert --dest-insecure-transport" "$(lines tls/other 1)" tls get tls/other

echo "-- the rest"
same "no destination" "Error: make-mirror takes one destination argument" "$("$ours" make-mirror 2>&1)"
like "both prefixes" 'cannot be set at the same time' "$("$ours" make-mirror --dest-prefix a --no-dest-prefix x 2>&1)"
while [ $((SECONDS - began)) -lt 32 ]; do sleep 1; done
like "the number of keys after 30 s" '^[0-9]+$' "$(grep -v copied "$dir/app.out" | head -1)"
verdict
