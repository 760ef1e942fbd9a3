#!/usr/bin/env bash
# Tests that revoking a peer certificate cuts that member off in both directions, and that changing
# a password terminates the watches opened with the old one.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
certs
# revoke NAME: replaces list.crl with a CRL that revokes only this certificate.
revoke() {
    local ca=(openssl ca -config ca.conf -name own -md sha256 -cert ca.crt -keyfile ca.key)
    lines '[own]' database=index >ca.conf
    : >index
    "${ca[@]}" -revoke "$1.crt" && "${ca[@]}" -gencrl -crldays 1 |
        openssl crl -outform der -out new.crl && mv new.crl list.crl
} >/dev/null 2>&1
revoke client || die "no list"
openssl crl -inform der -in list.crl -out first.pem
peer_scheme=https
initial_cluster 1 2 3
for n in 1 2 3; do
    certs m$n --names IP:127.0.0.1
    launch $n --peer-cert-file m$n.crt --peer-key-file m$n.key --peer-trusted-ca-file ca.crt \
        --peer-crl-file list.crl --bcrypt-cost 4
done
await 1 2 3
use 1
revoke m3

soon "the revoked member loses its leader" 'has_leader 0' curl -s "${clients[3]}/metrics"
soon "the others go on" '^OK$' e put secret new
# If m3 still had a connection, the put would reach it in this time.
sleep 1
same "the revoked member gets no writes" "" "$(at=3 e get secret --consistency s)"

openssl crl -inform der -in list.crl -out second.pem
cp first.pem new.crl && mv new.crl list.crl
soon "a list in PEM format admits the member" $'has_leader 1\n' curl -s "${clients[3]}/metrics"
cat first.pem second.pem >new.crl && mv new.crl list.crl
soon "a second list in the file counts too" 'has_leader 0' curl -s "${clients[3]}/metrics"
head -c 100 list.crl >cut.crl
soon "check-config rejects a truncated list" 'cut.crl: line 1: a PEM block has no END line' \
    "$server" check-config --peer-crl-file cut.crl

for name in root thief owner; do
    e user add $name:old
    e user grant-role $name root
done >/dev/null
e auth enable >/dev/null 2>&1
at=1 access=(--user root:old)
e put a before >/dev/null
for name in thief owner; do
    spawn $name "$etcdctl" --endpoints "${clients[2]}" --user $name:old watch a --rev 1
    soon "$name watches" before cat $name.log
done
own=("$mainstayctl" --endpoints "${clients[2]}" --user owner:old)
spawn own_watch "${own[@]}" watch a --rev 1
spawn own_lock "${own[@]}" lock --ttl 3 job sleep 60
soon "mainstayctl watches" before cat own_watch.log
soon "mainstayctl has a lock" job/ e get --prefix job/
e user passwd thief --interactive=false <<<new >/dev/null
e user passwd owner --interactive=false <<<old >/dev/null
e put a after >/dev/null
soon "a client with the right password resumes" $'\nafter' cat owner.log
same "it gets each event once" 2 "$(grep -c ^PUT owner.log)"
same "a client with the old password gets nothing more" 1 "$(grep -c ^PUT thief.log)"
soon "mainstayctl resumes too" $'\nafter' cat own_watch.log
# Longer than the lock's TTL, so the lock expires unless mainstayctl has logged in again.
sleep 5
soon "mainstayctl keeps its lock" job/ e get --prefix job/
e lease revoke "$(e lease list | tail -n 1)" >/dev/null
soon "mainstayctl warns of a lost lock" 'still runs' cat own_lock.log
verdict
