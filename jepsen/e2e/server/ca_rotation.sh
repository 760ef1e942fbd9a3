#!/usr/bin/env bash
# Rotates the CA of three members and an archiver without restarts, in three steps: trust both CAs,
# switch to new certificates, and trust only the new CA.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
for ca in old new; do
    certs $ca --ca $ca
    certs $ca-member --ca $ca --names IP:127.0.0.1
    certs $ca-client --ca $ca
done
cat old.crt new.crt >both.crt
trust() { cp "$1" ca.tmp && mv ca.tmp ca.crt; }
present() {
    local file
    for file in {member,client}.{crt,key}; do cp "$1-$file" "$file"; done
}
trust old.crt
present old
scheme=https with_metrics=1 access=(--cacert=ca.crt --cert=client.crt --key=client.key)
cluster 3 --cert-file member.crt --key-file member.key --{,peer-}trusted-ca-file=ca.crt \
    --peer-cert-file member.crt --peer-key-file member.key
spawn archiver "$mainstayctl" --endpoints "${clients[3]}" "${access[@]}" archive run \
    --to "file://$dir/archive"
spawn watcher "$mainstayctl" --endpoints "${clients[1]}" --cacert=old.crt --cert=old-client.crt \
    --key=old-client.key watch a --rev 1
use 1

# admitted CA: counts the client, peer and metrics ports that respond to a client of this CA.
admitted() {
    local url
    for url in "${clients[@]}" "${peers[@]}" "${metrics[@]}"; do
        curl -s -m 10 --http2 --cacert both.crt --cert "$1-client.crt" --key "$1-client.key" \
            -o /dev/null "$url/version" && echo
    done | wc -l
}
archived() { "$mainstayctl" get a --archive "file://$dir/archive"; }
warnings() { cat m[123].log | grep -c 'CA file is unusable'; }
ca_end() {
    curl -s --cacert both.crt --cert client.crt --key client.key "${metrics[1]}/metrics" |
        grep 'not_after.*"trusted-ca-file"'
}

c put a first >/dev/null
soon "the archiver works" first archived
soon "the watcher works" first cat watcher.log
same "at first, only the old CA is trusted" "9 0" "$(admitted old) $(admitted new)"

trust both.crt
same "both CAs are trusted" "9 9" "$(admitted old) $(admitted new)"

head -c -100 both.crt >half.crt
trust half.crt
soon "each member warns about a broken file, even without a handshake" '^3$' warnings
same "a broken file keeps both CAs" "9 9" "$(admitted old) $(admitted new)"
same "each member warns only once" 3 "$(warnings)"
trust both.crt

present new
same "a write with the new certificates" OK "$(c put a second 2>&1)"

end=$(ca_end)
certs new --ca new --until '10 years'
trust new.crt
same "at last, only the new CA is trusted" "0 9" "$(admitted old) $(admitted new)"
changed() { [ "$(ca_end)" != "$end" ] && ca_end; }
soon "the metrics show the end of the new CA" not_after changed
c put a third >/dev/null
soon "an open connection of the old CA continues" third cat watcher.log

# Existing connections don't use the new CA. Restart m3 to force its peers and the archiver to
# reconnect.
stop 3
launch 3
ready 3 || die "the other members connect with the new CA"
same "a write through the member that has returned" OK "$(at=3 c put a fourth 2>&1)"
soon "the archiver connects with the new CA" fourth archived
like "the archiver logs the new file" "CA file was reloaded" "$(cat archiver.log)"
verdict "the rotation of a CA"
