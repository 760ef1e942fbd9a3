#!/usr/bin/env bash
# A CA has expired, but a certificate that it signed has not. The server must reject a client with this certificate, also if
# the CA file has a new CA beside the old one, as after a rotation. Use: expired_ca.sh SERVER
. "$(dirname "$0")/begin.sh"
cat >settings <<'SETTINGS'
[ca]
default_ca = signer
[signer]
database = index
serial = serial
new_certs_dir = .
default_md = sha256
policy = names
unique_subject = no
[names]
commonName = supplied
[authority]
basicConstraints = critical,CA:true
[leaf]
subjectAltName = IP:127.0.0.1
SETTINGS
: >index
echo 1000 >serial
# sign NAME SECTION FROM TO FLAG…: signs NAME.csr, valid between two dates.
sign() {
    local name=$1 section=$2 from to; from=$(date -u -d "$3" +%Y%m%d%H%M%SZ) to=$(date -u -d "$4" +%Y%m%d%H%M%SZ)
    openssl ca -batch -config settings -notext -in "$name.csr" -out "$name.crt" -extensions "$section" -startdate "$from" -enddate "$to" "${@:5}" 2>/dev/null
    [ -s "$name.crt" ] || { echo "openssl signed nothing"; exit 2; }
}
for name in old new client server today; do new_key $name /CN=$name; done
sign old authority '400 days ago' '1 day ago' -selfsign -keyfile old.key
sign new authority '1 day ago' '100 days' -selfsign -keyfile new.key
sign client leaf '10 days ago' '100 days' -cert old.crt -keyfile old.key
for name in server today; do sign $name leaf '1 hour ago' '100 days' -cert new.crt -keyfile new.key; done
cat new.crt old.crt >both.crt
health() { curl -sk -m 3 --cert "$1.crt" --key "$1.key" "$client/health" | grep -o true || echo rejected; }
for ca in old both; do
    start $ca --cert-file server.crt --key-file server.key --client-cert-auth --trusted-ca-file $ca.crt
    [ $ca = old ] || same "a client of the new CA" true "$(health today)"
    same "a client of the expired CA, with the file $ca.crt" rejected "$(health client)"
    stop KILL
done
verdict "an expired CA"
