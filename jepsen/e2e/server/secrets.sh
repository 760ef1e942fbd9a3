#!/usr/bin/env bash
# Checks that secrets don't leak. We pass valid and invalid passwords, tokens and private keys to
# the server in every supported way with debug logging on, and then search everything that the
# server and its tools printed or served.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
mkdir seen

# Each secret has a name, so that a failed check says which one was seen.
declare -A secret=()
new() { secret[$1]="s3cret-$1-$RANDOM$RANDOM"; }
for name in root user changed wrong number flag variable foreign file jwt key; do new "$name"; done
secret[number]=77$RANDOM$RANDOM$RANDOM
# seen NAME COMMAND…: appends the command's output to seen/NAME, ignoring its exit code.
seen() {
    local name=$1
    shift
    "$@" >>"$dir/seen/$name" 2>&1 || true
}
post() { curl -s -i -m 5 "$client/v3/$1" -d "$2" "${@:3}"; }
root() { e --user "root:${secret[root]}" "$@"; }
# token USER PASSWORD: authenticates through the gateway.
token() {
    curl -s "$client/v3/auth/authenticate" -d "{\"name\":\"$1\",\"password\":\"$2\"}" |
        sed -n 's/.*"token":"\([^"]*\)".*/\1/p'
}

echo "-- flags, variables and files"
ETCD_DISCOVERY_USER="root:${secret[variable]}" ETCD_ROOT_PASSWORD=${secret[foreign]} \
    start secrets --log-level debug --enable-pprof --bcrypt-cost 4 --discovery-password \
    "${secret[flag]}"
like "the server runs" '"health":"true"' "$(curl -s "$client/health")"

echo "-- users and passwords"
seen ctl e user add "root:${secret[root]}"
seen ctl e user grant-role root root
seen ctl e role add r
seen ctl e role grant-permission r readwrite a
seen ctl e user add "ann:${secret[user]}"
seen ctl e user grant-role ann r
seen ctl e auth enable
same "a right password" OK "$(e --user "ann:${secret[user]}" put a 1)"
seen ctl e --user "ann:${secret[wrong]}" put a 1
seen ctl e --user "nobody:${secret[wrong]}" put a 1
seen ctl e --user "ann:${secret[user]}" put b 1
seen ctl e --user "ann:${secret[user]}" user add "eve:${secret[wrong]}"
seen gateway post auth/authenticate "{\"name\":\"ann\",\"password\":\"${secret[wrong]}\"}"
seen gateway post auth/authenticate "{\"name\":\"ann\",\"password\":[\"${secret[wrong]}\"]}"
seen gateway post auth/authenticate "{\"name\":\"ann\",\"password\":${secret[number]}}"
seen gateway post auth/authenticate "{\"name\":\"ann\",\"password\":\"${secret[wrong]}"
seen gateway post auth/user/add "{\"name\":\"\",\"password\":\"${secret[wrong]}\"}"
seen gateway post auth/user/changepw "{\"name\":\"ann\",\"hashed_password\":\"${secret[wrong]}\"}"
seen gateway post "auth/authenticate?password=${secret[wrong]}" "{}"

echo "-- tokens"
secret[token]=$(token ann "${secret[user]}")
like "a token" '^m\.[A-Za-z]{16}\.[0-9]+$' "${secret[token]}"
key='{"key":"YQ=="}'
like "a token in the header" '"kvs"' "$(post kv/range "$key" -H "Authorization: ${secret[token]}")"
seen gateway post kv/range "$key" -H "Authorization: Bearer ${secret[token]}"
seen gateway post kv/range "$key" -H "Grpc-Metadata-Token: ${secret[token]}"
seen gateway post kv/range "$key" -H "Authorization: ${secret[token]}x"
seen gateway post kv/put '{"key":"eg=="}' -H "Authorization: ${secret[token]}"
seen gateway post "kv/range?token=${secret[token]}" "$key"
seen gateway post "${secret[token]}" "$key"
seen gateway post kv/range "$key" -H "Grpc-Timeout: 0x" -H "Authorization: ${secret[token]}"
seen gateway curl -s -i -m 1 "$client/v3/watch" -H 'Connection: Upgrade' -H 'Upgrade: websocket' \
    -H 'Sec-WebSocket-Version: 13' \
    -H 'Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==' \
    -H "Sec-WebSocket-Protocol: Bearer, ${secret[token]}"
seen gateway curl -s -i "$client/health?token=${secret[token]}"
seen ctl root user passwd ann --interactive=false <<<"${secret[changed]}"
same "the new password" OK "$(e --user "ann:${secret[changed]}" put a 2)"
like "the old token has ended" 'invalid auth token' \
    "$(post kv/range "$key" -H "Authorization: ${secret[token]}")"
seen ctl e --user "ann:${secret[user]}" get a

seen ours "$mainstayctl" --endpoints "$client" --debug --user "ann:${secret[changed]}" get a
seen ours "$mainstayctl" --endpoints "$client" --debug --user ann --password "${secret[wrong]}" \
    get a
ETCDCTL_USER=ann ETCDCTL_PASSWORD=${secret[changed]} seen ours "$mainstayctl" \
    --endpoints "$client" --debug get a
ETCDCTL_PASSWRD=${secret[changed]} seen ours "$mainstayctl" --endpoints "$client" \
    --user "ann:${secret[changed]}" --password "${secret[wrong]}" get a
seen ours "$mainstayctl" --endpoints "$client" --auth-jwt-token "${secret[token]}" --debug get a

echo "-- pages"
for path in metrics debug/vars debug/requests debug/pprof/ debug/pprof/cmdline \
    'debug/pprof/threads?seconds=1' version health; do
    seen pages curl -s -i "$client/$path"
done
like "the pages were read" 'discovery-password' "$(tr '\0' ' ' <"$dir/seen/pages")"
stop

echo "-- rejected configurations"
ETCD_DISCOVERY_PASSWORD=${secret[variable]} rejects "a bad flag beside a secret" 1 'election' \
    --election-timeout 1 --discovery-user "root:${secret[flag]}"
config() {
    printf 'name: x\ndiscovery-config:\n  client:\n    auth:\n      username: root\n      password: %s\n%s\n' "$1" "$2" >"$dir/config.yaml"
}
config "[${secret[file]}]" ""
rejects "a password of the wrong type in the file" 1 'cannot unmarshal' \
    --config-file "$dir/config.yaml"
config "${secret[file]}" "heartbeat-interval: soon"
rejects "a bad file with a password" 1 'cannot unmarshal' --config-file "$dir/config.yaml"
config "\"${secret[file]}" ""
rejects "a file that is no YAML" 1 'yaml' --config-file "$dir/config.yaml"
printf -- '-----BEGIN PRIVATE KEY-----\n%s\n-----END PRIVATE KEY-----\n' "${secret[key]}" \
    >"$dir/bad.key"
rejects "a private key that is none" 1 'auth' \
    --auth-token "jwt,sign-method=RS256,priv-key=$dir/bad.key"
certs
rejects "a TLS key that is none" 1 'key' --cert-file "$dir/server.crt" --key-file "$dir/bad.key"

echo "-- signed tokens"
printf %s "${secret[jwt]}" >"$dir/jwt.key"
start signed --data-dir "$dir/secrets.etcd" --log-level debug --enable-pprof --bcrypt-cost 4 \
    --auth-token "jwt,sign-method=HS256,priv-key=$dir/jwt.key,ttl=1h"
secret[signed]=$(token root "${secret[root]}")
like "a signed token" '^[^.]+\.[^.]+\.[^.]+$' "${secret[signed]}"
like "it is accepted" '"kvs"' "$(post kv/range "$key" -H "Authorization: ${secret[signed]}")"
seen gateway post kv/range "$key" -H "Authorization: ${secret[signed]}x"
seen pages curl -s -i "$client/debug/vars"
stop

echo "-- the search"
cp "$dir"/*.log "$dir/seen/"
like "the log has the level debug" '"level":"debug"|Running: ' "$(cat "$dir/seen/secrets.log")"
for name in "${!secret[@]}"; do
    text=${secret[$name]}
    same "nobody has seen the secret '$name'" "" \
        "$(grep -rlaF -e "$text" -e "$(printf %s "$text" | base64 -w0 | tr -d =)" "$dir/seen")"
done
verdict
