#!/usr/bin/env bash
# Functions for scripts with several cases, each on a cluster of its own. The scripts source this file after lib.sh. They set
# $server (Mainstay or etcd), $ctl (mainstayctl) and $top_dir.

read -r client_port peer_port metrics_port spare_port <<<"$(free_ports 4)"
is_mainstay() { [[ $("$server" --help 2>&1) == *serving-threads* ]]; }

# Each case has its own loopback addresses, so all members use the same ports.
url() { echo "$scheme://$net.$1:${2:-$client_port}"; }
c() { "$ctl" --endpoints="$(url "${at:-1}")" "${access[@]}" "$@"; }

# member NUMBER FLAG…: starts one member of the case's cluster. $through is a command that runs it.
member() {
    local i=$1; shift
    ${through:-} "$server" --name "m$i" --data-dir "$dir/m$i" --initial-cluster "$initial" \
        --listen-client-urls "$(url "$i")" --advertise-client-urls "$(url "$i")" --listen-metrics-urls "$(url "$i" "$metrics_port")" \
        --listen-peer-urls "$(url "$i" "$peer_port")" --initial-advertise-peer-urls "$(url "$i" "$peer_port")" \
        "${flags[@]}" "$@" >>"$dir/m$i.log" 2>&1 &
    pids[i]=$!
}
serves() { at=$1 until_true 60 c get health || fail "m$1 serves" "a response" "$(tail -3 "$dir/m$1.log")"; }
# A killed process leaves the files of libfaketime behind, and they would stop a later one with the same pid.
crash() { local i; for i; do kill -KILL "${pids[i]}"; wait "${pids[i]}"; rm -f /dev/shm/*faketime_s?m_"${pids[i]}"; done; } 2>/dev/null

# cluster SIZE FLAG…: starts all members, and waits until they serve.
cluster() {
    local i size=$1; shift
    flags=("$@") initial=
    for i in $(seq "$size"); do initial+=${initial:+,}m$i=$(url "$i" "$peer_port"); done
    for i in $(seq "$size"); do member "$i"; done
    for i in $(seq "$size"); do serves "$i"; done
}

# sign FILE [COMMAND…]: makes a certificate for the case's members. COMMAND runs openssl.
sign() {
    openssl req -new -key "$dir/server.key" -subj /CN=member | "${@:2}" openssl x509 -req -CA "$dir/ca.crt" -CAkey "$dir/ca.key" -days 365 \
        -extfile <(echo "subjectAltName=IP:127.0.0.1,IP:$net.1,IP:$net.2,IP:$net.3") -out "$1" 2>/dev/null
}

# Makes certificates, and lets the case use TLS. $tls has the flags for its members.
use_tls() {
    "$(dirname "${BASH_SOURCE[0]}")/../../../scripts/certs" "$dir" >/dev/null
    sign "$dir/server.crt"
    cp "$dir/server.crt" "$dir/peer.crt"
    scheme=https access=("--cacert=$dir/ca.crt" "--cert=$dir/client.crt" "--key=$dir/client.key")
    tls=(--cert-file "$dir/server.crt" --key-file "$dir/server.key" --trusted-ca-file "$dir/ca.crt" --client-cert-auth
        --peer-cert-file "$dir/peer.crt" --peer-key-file "$dir/server.key" --peer-trusted-ca-file "$dir/ca.crt")
}

# shifted OFFSET: prints a command that runs another one with a wrong clock. Files keep their true times.
shifted() { echo "env LD_PRELOAD=$(faketime -m now printenv LD_PRELOAD) FAKETIME=$1 FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1"; }

# soon WHAT REGEX COMMAND…: the command's output must match within half a minute. $got is its last output.
soon() {
    local what=$1 regex=$2 end=$((SECONDS + 30)); shift 2
    until got=$("$@" 2>&1); [[ $got =~ $regex ]] || [ $SECONDS -ge $end ]; do sleep 0.3; done
    like "$what" "$regex" "$got"
}

# cases FUNCTION…: runs the cases at the same time, because they mostly wait. $ONLY selects some of them.
cases() {
    local name number=0 failed=0 running=() block=$((1 + RANDOM % 250))
    for name in ${ONLY:-$@}; do
        number=$((number + 1))
        (
            dir=$top_dir/$name net=127.$block.$number scheme=http access=() pids=()
            mkdir -p "$dir"
            trap 'exec 2>/dev/null; kill -KILL $(jobs -p); wait; rm -rf "$dir"/m?' EXIT
            "$name"
            verdict "$name"
        ) &
        running+=($!)
    done
    for name in "${running[@]}"; do wait "$name" || failed=1; done
    return $failed
}
