#!/usr/bin/env bash
# Starts three members with mTLS, and connects with a valid client certificate, with none, and with
# one from another CA.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
"$repository/jepsen/harness/certs" "$dir/certs" >/dev/null
scheme=https
cluster 3 --cert-file "$dir/certs/server.crt" --peer-cert-file "$dir/certs/server.crt" \
    --{,peer-}{key-file="$dir/certs/server.key",trusted-ca-file="$dir/certs/ca.crt",client-cert-auth}
ports=("${clients[@]##*:}")
all=https://127.0.0.1:${ports[0]},https://127.0.0.1:${ports[1]},https://127.0.0.1:${ports[2]}
right=(--cacert "$dir/certs/ca.crt" --cert "$dir/certs/client.crt" --key "$dir/certs/client.key")

until_true 60 "$etcdctl" --endpoints $all "${right[@]}" endpoint health ||
    die "not all three are healthy"
"$etcdctl" --endpoints $all "${right[@]}" endpoint status -w table
for port in "${ports[@]}"; do
    "$etcdctl" --endpoints https://127.0.0.1:$port "${right[@]}" put mtls/$port yes |
        grep -qx OK || die "put on $port"
done
for port in "${ports[@]}"; do
    seen=$("$etcdctl" --endpoints https://127.0.0.1:$port "${right[@]}" get mtls/ --prefix \
        --keys-only | grep -c mtls/)
    [ "$seen" = 3 ] || die "$port shows $seen keys of 3"
done
leaders=$("$etcdctl" --endpoints $all "${right[@]}" endpoint status | grep -c ', true, false, ')
[ "$leaders" = 1 ] || die "$leaders leaders"
hashes=$("$etcdctl" --endpoints $all "${right[@]}" endpoint hashkv | cut -d, -f2 | sort -u | wc -l)
[ "$hashes" = 1 ] || die "the members' hashes differ"

for port in "${ports[@]}"; do
    "$etcdctl" --command-timeout 3s --dial-timeout 3s --endpoints https://127.0.0.1:$port \
        --cacert "$dir/certs/ca.crt" get a >/dev/null 2>&1 &&
        die "$port serves without a certificate"
    "$etcdctl" --command-timeout 3s --dial-timeout 3s --endpoints https://127.0.0.1:$port \
        --cacert "$dir/certs/ca.crt" \
        --cert "$dir/certs/foreign.crt" --key "$dir/certs/foreign.key" get a >/dev/null 2>&1 &&
        die "$port serves a foreign CA's certificate"
done
# A client that trusts another CA must reject this server.
"$etcdctl" --command-timeout 3s --dial-timeout 3s --endpoints https://127.0.0.1:${ports[0]} \
    --cacert "$dir/certs/foreign-ca.crt" \
    --cert "$dir/certs/client.crt" --key "$dir/certs/client.key" get a >/dev/null 2>&1 &&
    die "a foreign CA is trusted"
curl -sf --cacert "$dir/certs/ca.crt" --cert "$dir/certs/client.crt" --key "$dir/certs/client.key" \
    https://127.0.0.1:${ports[0]}/health | grep -q '"health":"true"' || die "curl /health"
curl -sf --cacert "$dir/certs/ca.crt" https://127.0.0.1:${ports[0]}/health >/dev/null 2>&1 &&
    die "curl without a certificate was served"

# With authentication enabled, the certificate's common name (alice) is the user. The JSON gateway
# rejects such certificates instead.
client=https://127.0.0.1:${ports[0]} access=("${right[@]}")
{
    e user add root:x
    e user add alice:x
    e user grant-role root root
    e user grant-role alice root
    e auth enable
} >/dev/null 2>&1 || die "auth enable"
e put mtls/user yes | grep -qx OK || die "the certificate does not authenticate"
post() {
    curl -s --cacert "$dir/certs/ca.crt" --cert "$dir/certs/client.crt" \
        --key "$dir/certs/client.key" -w '%{http_code}' \
        -d '{"key":"YQ=="}' https://127.0.0.1:${ports[0]}/v3/kv/range
}
[[ $(post) =~ "CommonName of client".*400$ ]] ||
    die "the gateway takes a certificate with a name: $(post)"
e auth disable >/dev/null || die "auth disable"
[[ $(post) =~ 200$ ]] || die "the gateway rejects everybody: $(post)"
echo "three members respond over mTLS; no certificate and a foreign one are rejected"
