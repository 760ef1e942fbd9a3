# The step `chart` of scripts/long/kubeadm-check. The release is called mainstay, and is in
# $namespace.

. "$repository/jepsen/harness/s3.sh"
chart=$repository/scripts/chart namespace=store

kn() { k -n $namespace "$@"; }
hn() { on 1 helm -n $namespace "$@"; }
change() { hn upgrade mainstay "$chart" --reuse-values "$@"; }
in_pod() { kn exec deployment/mainstay-admin -- mainstayctl "$@"; }
pod_ids() { kn get pods "$@" -o 'jsonpath={.items[*].metadata.uid}'; }
certificates() {
    kn get secrets -l app.kubernetes.io/name=mainstay -o 'jsonpath={..data}' | md5sum
}
lose() {
    local n
    kn delete $(for n; do echo {pvc/data-,pod/}mainstay-$n; done) --wait=false
}

# write_for_ever: runs on the node. It logs the key, the revision and the time of each
# acknowledged write.
write_for_ever() {
    local n=0 reply
    while
        sleep 0.3
        ((++n))
    do
        reply=$("$@" put w/$n $n -w json) && [[ $reply =~ revision.:([0-9]+) ]] &&
            echo "ack w/$n ${BASH_REMATCH[1]} $EPOCHSECONDS" || echo failed
    done 2>/dev/null
}
writes() { cat "$dir/node1/var/log/writer.log"; }
has_written() { [ "$(writes | grep -c ^ack)" -gt "$1" ]; }
# missing_writes [TIME]: prints the writes before that time that the cluster lacks.
missing_writes() {
    writes | awk -v until="${1:-9e99}" '/^ack/ && $4 < until + 0 { print $2, $3 }' |
        sort >"$dir/acks"
    in_pod get --prefix w/ -w json | jq -r '.kvs[] | "\(.key | @base64d) \(.mod_revision)"' | sort |
        comm -13 - "$dir/acks"
}
has_voters() {
    [ "$(in_pod member list | cut -d, -f2,6 | uniq -c | xargs)" = "$1 started, false" ] &&
        [ "$(kn get statefulset mainstay -o 'jsonpath={.status.readyReplicas}')" = "$1" ] &&
        in_pod endpoint health --cluster || ! sleep 2
}
# survives WHAT VOTERS COMMAND…: after the command, the cluster has these voters and all writes.
survives() {
    must "$1" "${@:3}"
    must "$1: $2 voters" until_true 300 has_voters "$2"
    must "$1: the client writes" until_true 60 has_written "$(writes | grep -c ^ack)"
    same "$1: no write is lost" "" "$(missing_writes)"
    say "$1: $(writes | grep -c ^ack) writes and $(writes | grep -c ^failed) failures so far"
}
new_namespace() {
    namespace=$1
    must "a namespace" k create namespace "$1"
    must "the strictest policy" k label namespace "$1" pod-security.kubernetes.io/enforce=restricted
    must "the archive's secret" kn create secret generic archive --from-file=archive.key \
        $(printf -- '--from-literal=%s ' $(s3_credentials writer) "AWS_ENDPOINT=$s3_url" \
            AWS_ALLOW_HTTP=true)
}
offer_volumes() {
    local name
    for name in volume{1..30}; do
        mkdir "$dir/node1/var/lib/$name"
        jq -n --arg name $name \
            '{kind: "PersistentVolume", apiVersion: "v1", metadata: {$name}, spec: {
            capacity: {storage: "10Gi"}, accessModes: ["ReadWriteOnce"], local: {path: "/var/lib/\($name)"},
            nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [
                {key: "kubernetes.io/hostname", operator: "Exists"}]}]}}}}'
    done | k create -f -
}
prepare_workloads() {
    step_init
    ! on 1 systemctl is-active dns >/dev/null || return 0
    on 1 systemd-run --unit=dns env KUBECONFIG=/etc/kubernetes/admin.conf PYTHONPATH="$PYTHONPATH" \
        python3 -B "$here/dns.py"
    must "the volumes" offer_volumes
}

# The first pod's process is frozen, so only the two new pods could form a cluster. Without its
# hooks, Helm creates them at once.
grow_without_first_pod() {
    on 1 pkill -STOP -f '^mainstay --name=mainstay-0' && change --set members=3 --no-hooks || return
    sleep 25
    like "a blank pod waits" 'no quorum' "$(kn logs mainstay-2)"
    same "no blank pod serves" "" "$(for n in 1 2; do kn logs mainstay-$n; done |
        grep 'ready to serve')"
    on 1 pkill -KILL -f '^mainstay --name=mainstay-0'
    change
}
grow_while_first_pod_is_down() {
    on 1 pkill -STOP -f '^mainstay --name=mainstay-0' || return
    (
        sleep 20
        on 1 pkill -KILL -f '^mainstay --name=mainstay-0'
    ) &
    change --set members=3 --wait
}
# follow_helm_page TITLE: runs the commands of a section of docs/helm.md.
follow_helm_page() {
    on 1 env -C "$repository" bash -exc "$(awk -v title="## $1" '/^#/ { inside = $0 == title }
        /```$/ { code = 0 } inside && code; /```sh$/ { code = 1 }' "$repository/docs/helm.md" | grep . || echo false)"
}

revoke_a_client() {
    local file serial pods
    local call=(on 1 "$etcdctl" --endpoints mainstay.store.svc:2379 --cacert "$dir/ca.crt"
        --cert "$dir/shop.crt" --key "$dir/shop.key" get a)
    must "a client" change --set 'tls.clients={shop}' --wait
    for file in crt key; do
        kn get secret mainstay-client-shop -o "jsonpath={.data.tls\\.$file}" |
            base64 -d >"$dir/shop.$file"
    done
    like "its certificate is accepted" 'permission denied' "$("${call[@]}" 2>&1)"
    serial=$(openssl x509 -in "$dir/shop.crt" -noout -serial) pods=$(pod_ids mainstay-{0,1,2})
    must "a revocation" change --set-string "tls.revoked={${serial#*=}}" --wait
    must "the certificate is rejected" until_true 180 eval '[[ $("${call[@]}" 2>&1) != *denied* ]]'
    like "a member says why" 'serial .* revoked' "$(for n in 0 1 2; do kn logs mainstay-$n; done)"
    same "a revocation restarts no member" "$pods" "$(pod_ids mainstay-{0,1,2})"
}

step_chart() {
    local file before pods lost_at install=(install mainstay "$chart" --set "image=$image" --wait)
    NO_SKIP=1 needs "the chart" helm minio mc || return
    prepare_workloads
    s3_through="nsenter --net --target $(first_process 1)"
    start_s3 http://10.78.0.1:9000
    s3_user writer PutObject
    must "a key" on 1 mainstayctl archive keygen archive.key
    new_namespace store
    must "the installation" hn "${install[@]}" --set auth.enabled=true,networkPolicy.enabled=true
    like "authentication is on" 'Status: true' "$(in_pod auth status)"
    like "nobody may bootstrap any more" NotFound "$(kn get configmap mainstay-bootstrap 2>&1)"
    for file in ca.crt tls.crt tls.key; do
        kn get secret mainstay-client-root -o "jsonpath={.data.${file/./\\.}}" |
            base64 -d >"$dir/$file"
    done
    on 1 systemd-run --unit=writer bash -c "$(declare -f write_for_ever)"'; write_for_ever "$@"' - \
        "$etcdctl" --endpoints mainstay.store.svc:2379 --cacert "$dir/ca.crt" \
        --cert "$dir/tls.crt" --key "$dir/tls.key"
    revoke_a_client
    before=$(certificates)

    survives "the archive" 3 change --wait \
        --set archive.url=s3://backups/old,archive.secret=archive,archive.expireSecret=archive
    survives "the first pod loses its volume" 3 eval 'lose 0 && sleep 10'
    like "doctor advises kubectl" 'was repaired.*kubectl logs' "$(in_pod doctor -w json 2>&1)"
    survives "all pods restart at once" 3 kn delete pod mainstay-{0,1,2}
    pods=$(pod_ids mainstay-{0,1,2})
    survives "3 → 5" 5 change --set members=5 --wait
    survives "5 → 3" 3 change --set members=3
    survives "3 → 5 on the old volumes" 5 change --set members=5
    survives "a rollback to 3" 3 hn rollback mainstay
    same "scaling restarts no member" "$pods" "$(pod_ids mainstay-{0,1,2})"
    survives "3 → 1" 1 change --set members=1
    survives "1 → 3 while the first pod is down" 3 grow_while_first_pod_is_down
    survives "3 → 1 again" 1 change --set members=1
    must "the old volumes go" kn delete pvc data-mainstay-{1,2}
    survives "1 → 3 with two blank pods first" 3 grow_without_first_pod
    must "a new tag" on 1 ctr -n k8s.io images tag "$image" "$image.new"
    survives "a new image" 3 change --set "image=$image.new" --wait
    like "all members have it" "^($image.new ?){3}$" \
        "$(kn get pods mainstay-{0,1,2} -o 'jsonpath={.items[*].spec.containers[0].image}')"
    same "the certificates have stayed" "$before" "$(certificates)"
    must "the expiry starts" kn create job expire --from=cronjob/mainstay-archive-expire
    must "the expiry succeeds" kn wait --for condition=complete job/expire --timeout 120s

    # A forced cluster may lose the last writes, so the client pauses.
    on 1 pkill -STOP -f '^bash -c write_for_ever'
    sleep 2
    must "two pods lose their volumes" lose 1 2
    must "the runbook" follow_helm_page "If the quorum is lost"
    survives "a forced cluster" 3 on 1 pkill -CONT -f '^bash -c write_for_ever'
    must "helm uninstall" hn uninstall mainstay --wait
    survives "an installation on the old volumes" 3 hn "${install[@]}" \
        --set archive.url=s3://backups/later,archive.secret=archive

    sleep 15
    lost_at=$EPOCHSECONDS
    on 1 pkill -STOP -f '^mainstayctl archive run'
    must "all pods lose their volumes" lose 0 1 2
    new_namespace restored
    must "the restore" hn "${install[@]}" \
        --set restore.url=s3://backups/later,restore.secret=archive \
        --set archive.url=s3://backups/new,archive.secret=archive
    must "three restored voters" has_voters 3
    same "the restore lacks at most two seconds" "" "$(missing_writes $((lost_at - 1)))"
    like "the revision has moved on" '"revision":1000' "$(in_pod get any -w json)"
    soon "the new archive is level" ' 0 revisions' kn exec deployment/mainstay-archiver -- \
        mainstayctl archive status --from s3://backups/new
    same "three blank pods form no cluster" "3 running, 0 ready" \
        "$(k -n store get pods mainstay-{0,1,2} |
            awk '/Running/ { running++ } /1\/1/ { ready++ } END { print running " running, " ready + 0 " ready" }')"
    must "an earlier restore point" hn install early "$chart" --set "image=$image,members=1" \
        --set restore.url=s3://backups/old,restore.secret=archive,restore.at=200
    like "it has that revision" '"revision":1000000200' \
        "$(kn exec deployment/early-admin -- mainstayctl get a -w json)"
    on 1 systemctl stop writer
    kill "$s3_pid"
    must "the deletion" k delete namespace store restored --wait=false
}
