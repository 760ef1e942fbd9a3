#!/usr/bin/env bash
# Tests everything that depends on DNS: peer certificates with only a wildcard name, and SRV
# discovery by members and by clients. It needs root, because it runs its own DNS server in a
# network namespace. The expected responses are etcd 3.7's, so the script also passes with SERVER
# set to etcd.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
isolate

# 10.9.0.1 to 10.9.0.3 are the members, and 10.9.0.8 and 10.9.0.9 play other machines.
for n in 1 2 3 8 9; do ip address add "10.9.0.$n/32" dev lo; done
echo "nameserver 127.0.0.1" >"$dir/resolv.conf"
echo "127.0.0.1 localhost" >"$dir/hosts"
mount --bind "$dir/resolv.conf" /etc/resolv.conf
mount --bind "$dir/hosts" /etc/hosts
domain=etcd.ns.svc.cluster.local
for n in 1 2 3; do
    lines "A m$n.$domain 10.9.0.$n" "PTR 10.9.0.$n other-$n.example" "PTR 10.9.0.$n m$n.$domain" \
        "SRV _etcd-server-ssl._tcp.$domain 2380 m$n.$domain" \
        "SRV _etcd-client._tcp.$domain 2379 m$n.$domain" \
        "SRV _etcd-server-plain._tcp.$domain 2480 m$n.$domain" \
        "SRV _etcd-client-plain._tcp.$domain 2479 m$n.$domain"
done >"$dir/records"
echo "PTR 10.9.0.9 m9.other.svc.cluster.local" >>"$dir/records"
spawn dns python3 "$here/dns_server.py" 127.0.0.1 "$dir/records"
until_true 10 grep -q listening "$dir/dns.log"

# A wildcard certificate like those that Kubernetes operators issue, with no member's own name or
# IP.
certs ca
certs peer --names "DNS:*.$domain" --usage serverAuth,clientAuth
tls=(--peer-cert-file "$dir/peer.crt" --peer-key-file "$dir/peer.key" --peer-trusted-ca-file
    "$dir/ca.crt" --peer-client-cert-auth)

# discover ID HOST SCHEME PEER-PORT CLIENT-PORT FLAG…: launches a member that finds the others by
# SRV records.
discover() {
    clients[$1]=http://m$2.$domain:$5 peers[$1]=$3://m$2.$domain:$4
    launch "$1" --discovery-srv "$domain" --initial-cluster-token "$4" \
        --listen-peer-urls "$3://10.9.0.$2:$4" \
        --listen-client-urls "http://10.9.0.$2:$5" "${@:6}"
}

echo "-- members with a wildcard certificate"
for n in 1 2 3; do discover $n $n https 2380 2379 "${tls[@]}"; done
await 1 2 3
same "three members find one another" "m1 m2 m3" "$(e member list 2>&1 | cut -d, -f3 | sort |
    xargs)"
same "a write" OK "$(e put a b 2>&1)"
# visit FROM: prints the HTTP status that m1's peer port returns to a client with a valid
# certificate and the source address FROM.
visit() {
    curl -s --http1.1 -o /dev/null -w '%{http_code}' --interface "$1" --cacert "$dir/ca.crt" \
        --cert "$dir/peer.crt" --key "$dir/peer.key" \
        "https://m1.$domain:2380/version"
}
same "a machine with a fitting name in DNS" 200 "$(visit 10.9.0.2)"
same "a machine with another name in DNS" 000 "$(visit 10.9.0.9)"
same "a machine without a name in DNS" 000 "$(visit 10.9.0.8)"
like "the log names the reason" "10.9.0.9.* does not match any of DNSNames .*\*\.$domain" \
    "$(grep 'rejected connection' "$dir/m1.log")"
echo "PTR 10.9.0.8 m8.$domain" >>"$dir/records"
same "the same machine with a new name in DNS" 200 "$(visit 10.9.0.8)"
sed -i /10.9.0.8/d "$dir/records"
# The member caches a DNS answer for six times as long as the lookup took.
is_rejected() { [ "$(visit 10.9.0.8)" = 000 ]; }
until_true 10 is_rejected
same "the same machine without the name again" 000 "$(visit 10.9.0.8)"
: >"$dir/resolv.conf"
printf '10.9.0.8 m8.%s # caf\xe9\n' "$domain" >>"$dir/hosts"
same "a name in a hosts file in Latin-1, without a name server" 200 "$(visit 10.9.0.8)"
echo "nameserver 127.0.0.1" >"$dir/resolv.conf"

echo "-- another service name, without TLS"
for n in 1 2 3; do discover 1$n $n http 2480 2479 --discovery-srv-name plain; done
await 11 12 13
for ctl in "$etcdctl" "$mainstayctl"; do
    run() { "$ctl" "$@" 2>&1; }
    same "$ctl: --discovery-srv" "b" "$(run -d "$domain" get a --print-value-only)"
    same "$ctl: --discovery-srv-name" "OK" \
        "$(run --discovery-srv "$domain" --discovery-srv-name plain put c d)"
    same "$ctl: all members" "$(for n in 1 2 3; do echo "http://m$n.$domain:2479"; done)" \
        "$(run -d "$domain" --discovery-srv-name plain endpoint status --cluster | cut -d, -f1 |
            sort)"
    like "$ctl: only those of --endpoints" '127.0.0.1:2379' \
        "$(run -d "$domain" --command-timeout 1s endpoint status)"
    like "$ctl: --insecure-discovery=false" \
        "ignoring discovered insecure endpoint \"http://m1.$domain.:2379\"" \
        "$(run -d "$domain" --insecure-discovery=false --dial-timeout 1s --command-timeout 1s get \
            a)"
    like "$ctl: an unknown domain" '^Error: dns lookup errors: .* and ' \
        "$(run -d nowhere.example get a)"
done

echo "-- the gateway"
# gateway FLAG…: starts a gateway and waits for it.
gateway() {
    spawn gateway "$server" gateway start --listen-addr 127.0.0.1:23790 --retry-delay 1s "$@"
    until_true 10 grep -q 'ready to proxy client requests' "$dir/gateway.log"
}
g() { "$etcdctl" --endpoints 127.0.0.1:23790 --command-timeout 3s "$@" 2>&1; }
gateway --discovery-srv "$domain" --insecure-discovery
same "gateway: a read" b "$(g get a --print-value-only)"
stop 1
same "gateway: reads without one of the members" "b b b b" \
    "$(for _ in 1 2 3 4; do g get a --print-value-only; done | xargs)"
like "gateway: it leaves the member out" 'deactivated endpoint.*10.9.0.1|deactivated endpoint.*m1' \
    "$(cat "$dir/gateway.log")"
stop gateway
gateway --discovery-srv "$domain" --endpoints http://10.9.0.2:2379
like "gateway: members without TLS do not count" 'ready to proxy.*"10.9.0.2:2379"' \
    "$(cat "$dir/gateway.log")"
same "gateway: --endpoints" b "$(g get a --print-value-only)"
stop gateway
like "gateway: no circle" 'should not resolve to the gateway listen addr' \
    "$("$server" gateway start --listen-addr 127.0.0.1:2379 --endpoints localhost:2379 2>&1)"

echo "-- wrong records"
unlisted() {
    timeout 60 "$server" --name m9 --data-dir "$dir/m9.etcd" --initial-advertise-peer-urls \
        http://10.9.0.9:2380 "$@" 2>&1
}
like "a member that is not in DNS" 'cannot find local etcd member \\?"m9\\?" in SRV records' \
    "$(unlisted --discovery-srv "$domain")"
like "an unknown domain" 'error querying DNS SRV records for _etcd-server' \
    "$(unlisted --discovery-srv nowhere.example)"
verdict "$(basename "$server")"
