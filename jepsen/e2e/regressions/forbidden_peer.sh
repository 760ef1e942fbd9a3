#!/usr/bin/env bash
# Two members allow only peers with the common name "good", and the third has a certificate from the
# same CA with the name "bad". It must neither receive data nor count towards the quorum, regardless
# of which side opens the connection.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
certs ca
peer_scheme=https initial_cluster 1 2 3
for name in good bad; do certs $name --names IP:127.0.0.1 --usage serverAuth,clientAuth; done
cluster_flags=(--peer-trusted-ca-file ca.crt --peer-client-cert-auth)
for i in 1 2; do launch $i --peer-cert-file good.crt --peer-key-file good.key \
    --peer-cert-allowed-cn good; done
launch 3 --peer-cert-file bad.crt --peer-key-file bad.key --peer-cert-allowed-cn good,bad
put() { curl -sf -m 3 "${clients[1]}/v3/kv/put" -d '{"key":"c2VjcmV0","value":"NDI="}' >/dev/null; }
until_true 60 put || die "the two allowed members have no leader"
# If m3 were admitted, it would have the put after this time.
sleep 2
got=$(curl -s -m 3 "${clients[3]}/v3/kv/range" -d '{"key":"c2VjcmV0","serializable":true}')
same "the forbidden member has no data" "" "$(grep -o NDI= <<<"$got")"
crash 2
# If m3's vote counted, m1 or m3 would be elected in this time.
sleep 3
same "the forbidden member does not count for the quorum" no "$(put && echo yes || echo no)"
lines=$(grep -c '"level":"warn"' m1.log)
same "the rejections do not flood the log" yes "$([ "$lines" -lt 60 ] && echo yes ||
    echo "$lines lines")"
verdict "a forbidden peer"
