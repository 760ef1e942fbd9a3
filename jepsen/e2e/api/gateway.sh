#!/usr/bin/env bash
# Sends the same curl requests to our JSON gateway and to etcd's, and compares the status and the
# JSON of each response.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"

# Each line is a path below /v3/ and a body. For a stream, `PATH:N` reads only N lines. A following
# line `! REASON` excludes the request from the comparison.
requests='kv/put {"key":"YQ==","value":"Yg=="}
kv/put {"key":"YQ==","value":"Yw==","prev_kv":true}
kv/range {"key":"YQ=="}
kv/range {"key":"AA==","rangeEnd":"AA==","sort_order":"DESCEND","sortTarget":"VALUE"}
kv/range {"key":"AA==","range_end":"AA==","sortOrder":1,"sort_target":3,"limit":1,"nothing":[{}]}
kv/txn {"compare":[{"target":"VALUE","key":"YQ==","value":"Yw=="}],"success":[{"request_put":{"key":"Yg==","value":"Yg=="}},{"requestRange":{"key":"YQ=="}}]}
kv/txn {"compare":[{"target":"MOD","result":"GREATER","key":"YQ==","mod_revision":"99"}],"success":[{"request_put":{"key":"eg=="}}]}
kv/txn {"success":[{}]}
kv/deleterange {"key":"YQ==","prev_kv":true}
kv/deleterange {"key":"YQ=="}
kv/compaction {"revision":3}
kv/compaction {"revision":"3"}
kv/range {"key":"YQ==","revision":"1"}
kv/range {"key":"YQ==","revision":"99"}
kv/put
kv/put {"key":"YQ==","lease":"9"}
lease/grant {"TTL":"60","ID":"7"}
lease/grant {"TTL":"60","ID":"7"}
lease/keepalive:1 {"ID":"7"}
lease/keepalive:2 {"ID":"7"} {"ID":"8"}
lease/timetolive {"ID":7,"keys":true}
kv/lease/timetolive {"ID":7,"keys":true}
lease/leases {}
kv/lease/leases {}
lease/revoke {"ID":7}
kv/lease/revoke {"ID":7}
watch:2 {"create_request":{"key":"Yg==","start_revision":4}}
watch:2 {"create_request":{"key":"Yg==","start_revision":1}}
cluster/member/list {}
cluster/member/remove {"ID":5}
cluster/member/update {"ID":5,"peerURLs":["http://127.0.0.1:1"]}
cluster/member/add {"peerURLs":[]}
maintenance/alarm {}
maintenance/alarm {"action":"ACTIVATE","memberID":"1","alarm":"NOSPACE"}
maintenance/alarm {"action":"GET"}
maintenance/alarm {"action":2,"memberID":1,"alarm":1}
maintenance/transfer-leadership {"targetID":5}
auth/enable {}
auth/authenticate {"name":"a","password":"b"}
auth/user/list {}
auth/user/get {"name":"a"}
auth/role/list {}
auth/role/add {"name":"r"}
auth/role/grant {"name":"r","perm":{"permType":"READWRITE","key":"YQ=="}}
auth/role/get {"role":"r"}
auth/role/revoke {"role":"r","key":"YQ=="}
auth/user/add {"name":"u","password":"p"}
auth/user/grant {"user":"u","role":"r"}
auth/user/get {"name":"u"}
auth/user/revoke {"name":"u","role":"r"}
auth/user/changepw {"name":"u","password":"q"}
auth/user/delete {"name":"u"}
auth/role/delete {"role":"r"}
auth/disable {}
cluster/member/promote {"ID":5}
maintenance/status {}
! the sizes and indexes are those of another store
maintenance/hashkv {}
auth/status {}
kv/nothing {}
kv/put {"key":"YQ
! the message of the parser is another one
kv/put {"key":7}
! the message of the parser is another one
kv/put {"key":"-_8","value":"+/8"}'

# ask NAME: sends all requests, and writes a file for each one.
ask() {
    local number=0 path body count
    mkdir -p "$dir/$1"
    while read -r path body; do
        number=$((number + 1))
        [ "$path" != "!" ] || continue
        count=${path#*:}
        [ "$count" != "$path" ] || count=100
        # An open stream is cut off after the requested lines, so its status isn't recorded.
        { curl -sN --max-time 5 -w '\n%{http_code}\n' "$client/v3/${path%:*}" -d "$body" |
            head -n "$count"; } >"$dir/$1/$number" 2>/dev/null
    done <<<"$requests"
}
# normal FILE PATH: prints a response without the fields that differ between any two servers.
normal() {
    local ids='walk(if type == "object" then del(.cluster_id, .member_id, .raft_term) else . end)'
    local names='walk(if type == "object" then del(.ID?, .name?, .peerURLs?, .clientURLs?) else . end)'
    [ "$2" = cluster/member/list ] || names=.
    # The remaining time of a lease depends on the moment of the request.
    [[ $2 != */timetolive ]] ||
        names='if type == "object" then .TTL |= (tonumber | . > 30 and . <= 60) else . end'
    jq -ScR "fromjson? // . | $ids | $names" "$1" | sed '/^""$/d'
}

start ours
ask ours
# post PATH: prints the start of a response, for those that can't be compared with etcd's.
post() { curl -sN --max-time 5 "$client/v3/$1" -d '{}' | head -c 1000 | tr -d '\0'; }
like "maintenance/status" '"version":"3\.7\.' "$(post maintenance/status)"
like "maintenance/hashkv" '"hash":[0-9]+' "$(post maintenance/hashkv)"
like "maintenance/snapshot" '^\{"result":\{.*"blob":"' "$(post maintenance/snapshot)"
like "auth/status" '"authRevision":"[0-9]+"' "$(post auth/status)"
stop
# Sanity checks that don't depend on the reference.
same "a key that was written" '"Yw=="' "$(head -n 1 "$dir/ours/3" | jq '.kvs[0].value')"
like "an unknown path" '"code":5' "$(cat "$dir/ours/"*)"

server=$etcd start theirs
ask theirs
stop
number=0
while read -r path body; do
    number=$((number + 1))
    [ "$path" != "!" ] || continue
    reason=$(sed -n "$((number + 1))s/^! //p" <<<"$requests")
    if [ -n "$reason" ]; then
        echo "not compared: $path $body ($reason)"
        continue
    fi
    same "$path $body" "$(normal "$dir/theirs/$number" "$path")" \
        "$(normal "$dir/ours/$number" "$path")"
done <<<"$requests"
verdict
