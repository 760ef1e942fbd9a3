#!/usr/bin/env bash
# Two members allow only the common name "good" for peers. The third one has a certificate of the same CA with the name "bad".
# It must get no data and must not count for the quorum, whoever opens the connection. Use: forbidden_peer.sh SERVER
. "$(dirname "$0")/begin.sh"
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout ca.key -out ca.crt -subj /CN=ca -days 9 2>/dev/null
printf 'subjectAltName=IP:127.0.0.1\nextendedKeyUsage=serverAuth,clientAuth\n' >names
for name in good bad; do
    new_key $name /CN=$name
    openssl x509 -req -in $name.csr -CA ca.crt -CAkey ca.key -CAcreateserial -days 9 -out $name.crt -extfile names 2>/dev/null
done
read -ra ports <<<"$(free_ports 6)"
all="e0=https://127.0.0.1:${ports[3]},e1=https://127.0.0.1:${ports[4]},e2=https://127.0.0.1:${ports[5]}"
for i in 0 1 2; do
    name=good allowed=good
    [ $i != 2 ] || name=bad allowed=good,bad
    client=http://127.0.0.1:${ports[i]} peer=https://127.0.0.1:${ports[i + 3]}
    "$server" --name e$i --data-dir e$i.etcd --listen-client-urls "$client" --advertise-client-urls "$client" \
        --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" --initial-cluster "$all" --peer-cert-file $name.crt \
        --peer-key-file $name.key --peer-trusted-ca-file ca.crt --peer-client-cert-auth --peer-cert-allowed-cn $allowed >e$i.log 2>&1 &
    pids[i]=$!
done
put() { curl -sf -m 3 "http://127.0.0.1:${ports[$1]}/v3/kv/put" -d '{"key":"c2VjcmV0","value":"NDI="}' >/dev/null; }
until_true 20 put 0 || { echo "the two allowed members have no leader"; exit 1; }
sleep 2
got=$(curl -s -m 3 "http://127.0.0.1:${ports[2]}/v3/kv/range" -d '{"key":"c2VjcmV0","serializable":true}')
same "the forbidden member has no data" "" "$(grep -o NDI= <<<"$got")"
kill -KILL "${pids[1]}"
sleep 3
same "the forbidden member does not count for the quorum" no "$(put 0 && echo yes || echo no)"
lines=$(grep -c '"level":"warn"' e0.log)
same "the rejections do not flood the log" yes "$([ "$lines" -lt 60 ] && echo yes || echo "$lines lines")"
verdict "a forbidden peer"
