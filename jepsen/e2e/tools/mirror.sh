#!/usr/bin/env bash
# Tests `mainstayctl make-mirror` from Mainstay to etcd, including crashes and restarts of both.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"

s() { at=source e "$@"; }
t() { at=there e "$@"; }
# mirror NAME FLAG…: starts a mirror.
mirror() {
    spawn "$1" "$mainstayctl" --endpoints "${clients[source]}" make-mirror "${@:2}" \
        "${clients[there]#*://}"
}
# arrives WHAT EXPECTED COMMAND…: waits until the command prints EXPECTED.
arrives() {
    local what=$1 expected=$2
    shift 2
    is() { [ "$("$@" 2>/dev/null)" = "$expected" ]; }
    until_true 90 is "$@"
    same "$what" "$expected" "$("$@" 2>&1)"
}

start source
server=$etcd start there
for i in {1..30}; do s put "app/$i" "v$i" >/dev/null; done
s put other 1 >/dev/null
mirror app --prefix app/
arrives "make-mirror --prefix" "$(s get --prefix app/)" t get --prefix ""
s put app/new 1 >/dev/null
s del app/1 >/dev/null
printf '\nput app/x 1\nput app/y 1\ndel app/2\n\n\n' | s txn >/dev/null
arrives "changes, deletes and transactions" "$(s get --prefix app/)" t get --prefix ""
same "a transaction stays one revision" "$(t get app/x -w json | grep -o '"mod_revision":[0-9]*')" \
    "$(t get app/y -w json | grep -o '"mod_revision":[0-9]*')"

echo "-- breaks"
crash there
s put app/during 1 >/dev/null
s put app/during 2 >/dev/null
server=$etcd start there
arrives "it continues when the destination is back" "$(s get --prefix app/)" t get --prefix ""
crash source
start source
s put app/during 3 >/dev/null
arrives "it continues when the source is back" "$(s get --prefix app/)" t get --prefix ""
same "the order is kept" 3 "$(t get app/during -w json | sed 's/.*"version":\([0-9]*\).*/\1/')"

echo "-- compactions"
for begin in {0..1100..100}; do
    {
        echo
        for i in $(seq "$begin" $((begin + 99))); do printf 'put many/%04d %s\n' "$i" "$i"; done
        printf '\n\n'
    } | s txn >/dev/null
done
t put again/foreign 1 >/dev/null
mirror again --prefix many/ --dest-prefix again/
arrived() { [ -n "$(t get "$1")" ]; }
until_true 30 arrived again/0001
s del many/0000 >/dev/null
s put many/0001 new >/dev/null
# Compact away the revision that the initial copy is still reading.
s compact "$(s put many/new 1 -w json | sed 's/.*"revision":\([0-9]*\).*/\1/')" >/dev/null
arrives "the first copy begins again" "$(s get many/0 many/f | sed 's/^many/again/')" t get \
    again/0 again/f
arrives "the rest of the first copy" "$(lines again/new 1)" t get again/new
same "other keys at the destination stay" "$(lines again/foreign 1)" "$(t get again/foreign)"
like "it reports this" 'All keys are copied again' "$(cat "$dir/again.log")"
s del --prefix many/ >/dev/null
arrives "the deletions" "$(lines again/foreign 1)" t get --prefix again/

echo "-- prefixes and revisions"
mirror moved --prefix app/ --dest-prefix copy/
arrives "make-mirror --dest-prefix" "$(s get --prefix app/ | sed 's/^app/copy/')" t get \
    --prefix copy/
revision=$(s put app/late 1 -w json | sed 's/.*"revision":\([0-9]*\).*/\1/')
mirror late --prefix app/ --rev "$revision" --no-dest-prefix --max-txn-ops 1
arrives "make-mirror --rev --no-dest-prefix" "$(lines late 1)" t get late
same "nothing from before --rev" "" "$(t get new)"
printf '\nput app/p 1\nput app/q 1\n\n\n' | s txn >/dev/null
arrives "make-mirror --max-txn-ops" "$(lines q 1)" t get q
differ() {
    [ "$(t get p -w json | grep -o '"mod_revision":[0-9]*')" != \
        "$(t get q -w json | grep -o '"mod_revision":[0-9]*')" ] && echo yes
}
same "each operation has its own revision" yes "$(differ)"

echo "-- authentication and TLS"
for role in root app; do t user add "$role:pw-$role" >/dev/null; done
t user grant-role root root >/dev/null
t auth enable >/dev/null
mirror user --dest-user root:pw-root --dest-prefix user/
arrives "make-mirror --dest-user" "$(lines user/other 1)" t --user root:pw-root get user/other
mirror password --dest-user root --dest-password pw-root --dest-prefix password/
arrives "make-mirror --dest-password" "$(lines password/other 1)" t --user root:pw-root get \
    password/other
mirror wrong --dest-user root:nothing
ended wrong
same "a wrong password ends it" 2 $code
like "with etcd's words" 'authentication failed, invalid user ID or password' \
    "$(cat "$dir/wrong.log")"
t --user root:pw-root auth disable >/dev/null
certs
crash there
server=$etcd start there --cert-file server.crt --key-file server.key --trusted-ca-file ca.crt \
    --client-cert-auth
tls() { t --cacert "$dir/ca.crt" --cert "$dir/client.crt" --key "$dir/client.key" "$@"; }
mirror tls --dest-cacert ca.crt --dest-cert client.crt --dest-key client.key \
    --dest-insecure-transport=false --dest-prefix tls/
arrives "make-mirror --dest-cert --dest-key --dest-cacert --dest-insecure-transport" \
    "$(lines tls/other 1)" tls get tls/other

echo "-- the rest"
same "no destination" "Error: make-mirror takes one destination argument" \
    "$("$mainstayctl" make-mirror 2>&1)"
like "both prefixes" 'cannot be set at the same time' \
    "$("$mainstayctl" make-mirror --dest-prefix a --no-dest-prefix x 2>&1)"
until_true 40 grep -v copied app.log
like "the number of keys after 30 s" '^[0-9]+$' "$(grep -v copied "$dir/app.log" | head -1)"
verdict
