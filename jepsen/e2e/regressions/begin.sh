#!/usr/bin/env bash
# The shell scripts here source this file. Each plays one situation that a user met, with the server's binary as its first
# argument; mainstayctl and mainstayutl lie beside it. It prints wrong responses, and exits with 1 if there are some.
. "$(dirname "${BASH_SOURCE[0]}")/../../harness/harness.sh"
server=$(realpath "${1:?use: $0 SERVER}") bin=$(dirname "$(realpath "$1")")
dir=$(mktemp -d) pids=() pid=
trap '{ kill -CONT "${pids[@]}"; kill -KILL $pid "${pids[@]}"; wait; rm -rf "$dir"; } 2>/dev/null' EXIT
cd "$dir" || exit 2

# new_key NAME SUBJECT: NAME.key, and NAME.csr for it.
new_key() { openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout "$1.key" -out "$1.csr" -subj "$2" 2>/dev/null; }
# self_signed NAME: NAME.key and NAME.crt for 127.0.0.1, which is also the CA in its own file.
self_signed() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout "$1.key" -out "$1.crt" -subj "/CN=$1" -days 9 \
        -addext subjectAltName=IP:127.0.0.1 2>/dev/null
}

# cluster SIZE: starts members a1, a2, … over plain http; ${clients[1]}, ${pids[1]}, … are theirs. Each gets "${flags[@]}".
flags=()
cluster() {
    local size=$1 ports i peers=() all=
    read -ra ports <<<"$(free_ports $((2 * size)))"
    for ((i = 1; i <= size; i++)); do
        clients[i]=http://127.0.0.1:${ports[2 * i - 2]} peers[i]=http://127.0.0.1:${ports[2 * i - 1]}
        all+=${all:+,}a$i=${peers[i]}
    done
    for ((i = 1; i <= size; i++)); do
        "$server" --name "a$i" --data-dir "a$i.etcd" --listen-client-urls "${clients[i]}" --advertise-client-urls "${clients[i]}" \
            --listen-peer-urls "${peers[i]}" --initial-advertise-peer-urls "${peers[i]}" --initial-cluster "$all" "${flags[@]}" >"a$i.log" 2>&1 &
        pids[i]=$!
    done
    for ((i = 1; i <= size; i++)); do until_true 30 curl -sf "${clients[i]}/health" || { echo "member $i does not serve"; exit 1; }; done
}
