#!/usr/bin/env bash
# A member cannot reach another one, because nobody listens at its URL or because its certificate is of another CA. The
# member's own log must name the URL and the reason. Use: silent_peers.sh SERVER
. "$(dirname "$0")/begin.sh"
read -ra ports <<<"$(free_ports 4)"
# run LOG SCHEME PORT OTHER-PORT FLAG…: starts the first of two members.
run() {
    local log=$1 client=http://127.0.0.1:$((ports[0])) peer=$2://127.0.0.1:$3 other=$2://127.0.0.1:$4; shift 4
    "$server" --name a --data-dir "$log.etcd" --listen-client-urls "$client" --advertise-client-urls "$client" --listen-peer-urls "$peer" \
        --initial-advertise-peer-urls "$peer" --initial-cluster "a=$peer,b=$other" "$@" >"$log" 2>&1 &
    pids+=($!)
}
warned() { grep -E '"level":"(warn|error)"' "$1" | grep -qE "$2"; }
# A log that never names the reason prints its warnings.
names() { until_true 15 warned "$2" "$3"; same "$1" yes "$(warned "$2" "$3" && echo yes || grep -E '"level":"(warn|error)"' "$2" | cut -c1-250)"; }
run rejected http "${ports[1]}" "${ports[2]}"
names "nobody listens" rejected "127.0.0.1:${ports[2]}.*refused"
kill -KILL "${pids[0]}"
# The next member uses the same ports.
wait "${pids[0]}" 2>/dev/null
for name in one two; do self_signed $name; done
openssl s_server -accept "127.0.0.1:${ports[2]}" -cert two.crt -key two.key -quiet >/dev/null 2>&1 &
pids+=($!)
run foreign https "${ports[1]}" "${ports[2]}" --peer-cert-file one.crt --peer-key-file one.key --peer-trusted-ca-file one.crt
names "a certificate of another CA" foreign "127.0.0.1:${ports[2]}.*([Cc]ertificate|x509|UnknownIssuer)"
verdict "members that cannot be reached"
