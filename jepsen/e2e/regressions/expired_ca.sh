#!/usr/bin/env bash
# The server must reject a client certificate that is still valid but whose CA has expired, even if
# the CA file also contains a new CA, as it does after a rotation.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
certs old --ca old --from '400 days ago' --until '1 day ago'
certs new --ca new --from '1 day ago'
certs client --ca old --names IP:127.0.0.1 --from '10 days ago'
for name in server today; do certs $name --ca new --names IP:127.0.0.1; done
cat new.crt old.crt >both.crt
health() {
    curl -sk -m 30 --cert "$1.crt" --key "$1.key" "$client/health" | grep -o true || echo rejected
}
for ca in old both; do
    start $ca --cert-file server.crt --key-file server.key --client-cert-auth \
        --trusted-ca-file $ca.crt
    [ $ca = old ] || same "a client of the new CA" true "$(health today)"
    same "a client of the expired CA, with the file $ca.crt" rejected "$(health client)"
    crash
done
verdict "an expired CA"
