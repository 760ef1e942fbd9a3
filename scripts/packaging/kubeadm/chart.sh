# The steps `chart`, `rendered`, `recovery` and `tenant` of scripts/long/kubeadm-check. The release
# is called mainstay, and is in $namespace.

. "$repository/jepsen/harness/s3.sh"
chart=$repository/scripts/chart namespace=store

kn() { k -n $namespace "$@"; }
hn() { on 1 helm -n $namespace "$@"; }
# submit FLAG…: adds to the values, and hands them to Helm or kubectl. It does not wait.
submit() {
    values+=("$@")
    if [ "$tool" = helm ]; then
        hn upgrade --install mainstay "$chart" "${values[@]}"
    else
        hn template mainstay "$chart" "${values[@]}" | k apply -f -
    fi
}
# roll_back: undoes the last `submit --set VALUE`.
roll_back() {
    values=("${values[@]:0:${#values[@]}-2}")
    if [ "$tool" = helm ]; then hn rollback mainstay; else submit; fi
}
settle() {
    kn rollout status deployment/mainstay-admin --timeout 300s || {
        kn get pods
        admin_log
        false
    }
}
admin_log() { kn logs -l app.kubernetes.io/component=admin --all-containers --ignore-errors 2>&1; }
# change FLAG…: makes a change, interrupts the tool and then the controller, and repeats it.
change() {
    values+=("$@")
    if [ "$tool" = helm ]; then
        # This leaves a failed release. After SIGKILL, Helm itself would refuse the next command.
        hn upgrade --install mainstay "$chart" "${values[@]}" --wait --timeout 2s
    else
        hn template mainstay "$chart" "${values[@]}" |
            awk -v objects=$((1 + RANDOM % 10)) '/^---/ { seen++ } seen <= objects' | k apply -f -
    fi
    sleep $((4 + RANDOM % 8))
    on 1 pkill -KILL -f '^mainstayctl reconcile'
    submit && settle
}
in_pod() { kn exec deployment/mainstay-admin -- mainstayctl "$@"; }
pod_ids() { kn get pods "$@" -o 'jsonpath={.items[*].metadata.uid}'; }
certificates() { kn get secrets mainstay-{ca,peer-ca,server,peer} -o 'jsonpath={..data}' | md5sum; }
lose() {
    local n
    kn delete $(for n; do echo {pvc/data-,pod/}mainstay-$n; done) --wait=false
}
# replace_pods: deletes all pods, and waits until they are gone. kubectl's own wait can hang if a
# pod returns under the same name (kubernetes/kubernetes#135562).
replace_pods() {
    pod_ids | tr ' ' '\n' | grep . >"$dir/old-pods" || return
    kn delete pods --all --wait=false && until_true 120 old_pods_are_gone
}
old_pods_are_gone() {
    local pods
    pods=$(pod_ids) && ! grep -qFf "$dir/old-pods" <<<"$pods"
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
    [ "$(in_pod member list | grep -v mainstay-replica | cut -d, -f2,6 | uniq -c | xargs)" = "$1 started, false" ] &&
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
    namespace=$1 values=(--set "image=$image")
    must "a namespace" k create namespace "$1"
    must "the strictest policy" k label namespace "$1" pod-security.kubernetes.io/enforce=restricted
    must "the archive's secret" kn create secret generic archive --from-file=archive.key \
        $(printf -- '--from-literal=%s ' $(s3_credentials writer) "AWS_ENDPOINT=$s3_url" \
            AWS_ALLOW_HTTP=true)
}
offer_volumes() {
    local name
    for name in volume{1..100}; do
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
    # There is no kube-proxy, so a balancer serves the API at the address of its Service.
    on 1 ip address add 10.96.0.1/32 dev lo
    on 1 systemd-run --unit=api mainstay gateway start --listen-addr=10.96.0.1:443 \
        --endpoints=10.78.0.1:6443
    must "the volumes" offer_volumes
}

signal() { on 1 pkill "-$1" -f "^mainstay --name=mainstay-$2"; }
# Without a quorum, no further pod may start.
grow_without_first_pod() {
    signal STOP 0 && submit --set members=3 || return
    sleep 25
    ! kn get pod mainstay-2 && signal KILL 0 && settle
}
roll_back_with_member_down() {
    local pods
    submit --set flags.log-level=info && settle || return
    pods=$(pod_ids mainstay-{1,2})
    # The quota keeps the pod from coming back.
    kn create quota stuck --hard persistentvolumeclaims=2 && lose 0 && roll_back || return
    until_true 90 eval 'admin_log | grep "not healthy voters"' && sleep 15 || return
    [ "$pods" = "$(pod_ids mainstay-{1,2})" ] && kn delete quota stuck && settle &&
        [ "$pods" != "$(pod_ids mainstay-{1,2})" ]
}
misspell_a_flag() {
    submit --set flags.qouta=1 && until_true 90 eval 'kn get pods | grep -E "Init:(Err|Crash)"' &&
        roll_back && settle
}
# follow_helm_page TITLE: runs the commands of a section of docs/helm.md.
follow_helm_page() {
    on 1 env -C "$dir" bash -exc "$(awk -v title="## $1" '/^#/ { inside = $0 == title }
        /```$/ { code = 0 } inside && code; /```sh$/ { code = 1 }' "$repository/docs/helm.md" |
        sed "s/recover /&--yes /" | grep . || echo false)"
}

revoke_a_client() {
    local file serial pods
    local call=(on 1 "$etcdctl" --endpoints mainstay.store.svc:2379 --cacert "$dir/ca.crt"
        --cert "$dir/shop.crt" --key "$dir/shop.key" get a)
    must "a client" change --set 'tls.clients={shop},auth.users.shop.roles={shop}' \
        --set auth.roles.shop./shop/=read
    for file in crt key; do
        kn get secret mainstay-client-shop -o "jsonpath={.data.tls\\.$file}" |
            base64 -d >"$dir/shop.$file"
    done
    like "its certificate is accepted" 'permission denied' "$("${call[@]}" 2>&1)"
    must "it has its prefix" "${call[@]:0:${#call[@]}-1}" /shop/a
    serial=$(openssl x509 -in "$dir/shop.crt" -noout -serial) pods=$(pod_ids mainstay-{0,1,2})
    must "a revocation" change --set-string "tls.revoked={${serial#*=}}"
    must "the certificate is rejected" until_true 180 eval '[[ $("${call[@]}" 2>&1) != *denied* ]]'
    like "a member says why" 'serial .* revoked' "$(for n in 0 1 2; do kn logs mainstay-$n; done)"
    same "a revocation restarts no member" "$pods" "$(pod_ids mainstay-{0,1,2})"
}

# everyday FLAG…: installs the chart, and makes the changes that must work with each tool.
everyday() {
    local file before pods
    new_namespace store
    must "the installation" change "$@"
    same "the settings cause no warning" "" "$(kn logs mainstay-0 | grep '"warn".*"config/')"
    on 1 rm -f /var/log/writer.log
    for file in ca.crt tls.crt tls.key; do
        kn get secret mainstay-client-root -o "jsonpath={.data.${file/./\\.}}" |
            base64 -d >"$dir/$file"
    done
    on 1 systemd-run --unit=writer bash -c "$(declare -f write_for_ever)"'; write_for_ever "$@"' - \
        "$etcdctl" --endpoints mainstay.store.svc:2379 --cacert "$dir/ca.crt" \
        --cert "$dir/tls.crt" --key "$dir/tls.key"
    before=$(certificates) pods=$(pod_ids mainstay-{0,1,2})
    survives "no change" 3 change
    survives "a misspelt flag" 3 misspell_a_flag
    survives "3 → 5" 5 change --set members=5
    survives "5 → 3" 3 change --set members=3
    same "none of that restarts a member" "$pods" "$(pod_ids mainstay-{0,1,2})"
    survives "3 → 1" 1 change --set members=1
    survives "1 → 3 on the old volumes" 3 change --set members=3
    survives "the first pod loses its volume" 3 eval 'lose 0 && sleep 10'
    like "doctor advises kubectl" 'was repaired.*kubectl logs' "$(in_pod doctor -w json 2>&1)"
    like "doctor sees the one node" '3 of 3 voters run on node1' "$(in_pod doctor 2>&1)"
    survives "all pods restart at once" 3 eval 'replace_pods && settle'
    survives "a rollback with a member down" 3 roll_back_with_member_down
    same "the certificates have stayed" "$before" "$(certificates)"
}
# restore_a_file: loses all volumes, and follows the manual.
restore_a_file() {
    on 1 systemctl stop writer
    must "a backup" follow_helm_page "Save a file"
    must "all pods lose their volumes" lose 0 1 2
    must "three blank pods wait" until_true 120 eval 'admin_log | grep "Blank pods wait" &&
        [ "$(kn get pods mainstay-{0,1,2} | grep -c "0/1 *Running")" = 3 ]'
    must "the controller loses its record" eval 'sleep 5 && kn delete configmap mainstay-members &&
        replace_pods'
    sleep 30
    same "they form no cluster" 3 "$(kn get pods mainstay-{0,1,2} | grep -c 0/1)"
    must "a new beginning" follow_helm_page "Begin again"
    must "the restore's values" submit --set restore.file=/tmp/backup.db,archive.url= "$@"
    must "the file" follow_helm_page "Restore a file"
    must "the restore" change
    must "three restored voters" until_true 60 has_voters 3
    same "the restore has all writes" "" "$(missing_writes)"
    like "the revision has moved on" '"revision":[1-9]0000' "$(in_pod get any -w json)"
    say "a file is restored"
}
prepare_chart() {
    NO_SKIP=1 needs "the chart" helm minio mc || return
    prepare_workloads
    [ -z "${s3_pid:-}" ] || return 0
    s3_through="nsenter --net --target $(first_process 1)"
    start_s3 http://10.78.0.1:9000
    s3_user writer PutObject
    must "a key" on 1 mainstayctl archive keygen archive.key
}

step_rendered() {
    local tool=kubectl
    prepare_chart && everyday || return
    must "a new tag" on 1 ctr -n k8s.io images tag "$image" "$image.chart"
    survives "a new image" 3 change --set "image=$image.chart"
    must "clients without TLS" change --set tls.plainClients=true,auth.enabled=false
    survives "with TLS again" 3 change --set tls.plainClients=false
    survives "3 → 1 again" 1 change --set members=1
    must "the old volumes go" kn delete pvc data-mainstay-{1,2}
    survives "1 → 3 while the first pod hangs" 3 grow_without_first_pod
    # A recovered cluster may lose the last writes, so the client pauses.
    on 1 pkill -STOP -f '^bash -c write_for_ever'
    must "two pods lose their volumes" eval 'sleep 2 && lose 1 2 && sleep 20'
    must "the runbook" follow_helm_page "If the quorum is lost"
    survives "a recovered cluster" 3 on 1 pkill -CONT -f '^bash -c write_for_ever'
    must "a password" kn create secret generic root --from-literal password=secret
    restore_a_file --set tls.plainClients=true,auth.enabled=true,auth.users.root.passwordSecret=root
    must "a client without TLS" on 1 "$etcdctl" --endpoints mainstay.store.svc:2379 \
        --user root:secret user get root
    must "the deletion" k delete namespace store
}
# logged_command POD: prints the `recover` that a waiting member has logged last.
logged_command() { kn logs "$1" | grep -oP '`\Kkubectl [^`]* recover [^`]*' | tail -n 1 | grep .; }
# follow_log POD FLAG…: waits until a member names `recover`, and runs that with further flags.
follow_log() {
    until_true 120 logged_command "$1" && on 1 bash -c "$(logged_command "$1") --yes ${*:2}"
}
# at_first_pod COMMAND: runs a command that the doctor has printed.
at_first_pod() {
    on 1 env NAMESPACE=$namespace POD=mainstay-0 \
        PEER_URLS="$(echo https://mainstay-{0,1,2}.mainstay-peers.$namespace.svc:2380 | tr ' ' ,)" \
        bash -c "$1"
}
# advice WORDS COMMAND…: runs a doctor, and prints its first command with these words. A pipe would
# fail, because the doctor exits with an error when it finds one.
advice() { grep -m1 -oP '\$ \K.* '"$1"' .*' <<<"$("${@:2}" 2>&1)"; }
# follow_doctor: waits until the Service has no pod left. Then it follows the doctor to a pod, and
# runs the `recover` that is named there, without --dry-run.
follow_doctor() {
    local examine recover
    kn wait --for condition=ready=false pod/mainstay-0 --timeout 120s &&
        until_true 60 advice doctor in_pod doctor &&
        examine=$(advice doctor in_pod doctor) &&
        echo "+ $examine" &&
        recover=$(advice "recover --dry-run" at_first_pod "$examine") &&
        echo "+ $recover" &&
        at_first_pod "${recover/--dry-run/--yes}"
}
has_key() { [ "$(in_pod get key --print-value-only)" = "$1" ]; }
# recovers WHAT VALUE COMMAND…: after the command, three voters serve this value.
recovers() {
    must "$1" "${@:3}"
    must "$1: three voters" until_true 300 has_voters 3
    must "$1: the data" has_key "$2"
    say "$1"
}
step_recovery() {
    local tool=helm
    prepare_chart && new_namespace store || return
    must "the installation" eval 'submit && settle'
    must "a write" in_pod put key kept
    must "two pods lose their volumes" eval 'sleep 2 && lose 1 2 && sleep 20'
    recovers "the command in a blank member's log" kept follow_log mainstay-2
    must "they lose them again" eval 'lose 1 2 && sleep 20'
    recovers "the doctor's command" kept follow_doctor
    must "they lose them, and the survivor restarts" eval 'lose 1 2 && sleep 5 &&
        kn delete pod mainstay-0 --wait=false && sleep 20'
    recovers "the doctor's command for a silent pod" kept follow_doctor
    must "all pods lose their volumes" eval 'lose 0 1 2 && sleep 20'
    like "the command asks before it begins empty" 'add --empty' "$(follow_log mainstay-1 2>&1)"
    recovers "the command with --empty" "" follow_log mainstay-1 --empty
    must "the deletion" k delete namespace store
}
# intrude_for_ever COMMAND…: runs on the node, and logs how each attempt has ended.
intrude_for_ever() {
    local n
    while sleep 0.1; do
        for n in 0 1 2; do
            "$@" --endpoints "mainstay-$n.mainstay-peers.store.svc:2379" --dial-timeout 300ms \
                --command-timeout 300ms user add intruder:p 2>&1 | tail -n 1
        done
    done
}
intrusions() { cat "$dir/node1/var/log/intruder.log"; }
# save_client NAME: copies a client's secret to $dir/NAME.*.
save_client() {
    local file
    for file in ca.crt tls.crt tls.key; do
        kn get secret "mainstay-client-$1" -o "jsonpath={.data.${file/./\\.}}" |
            base64 -d >"$dir/$1.$file"
        [ -s "$dir/$1.$file" ] || return
    done
}
# as_client NAME SERVICE ARGUMENT…
as_client() {
    on 1 "$etcdctl" --endpoints "$2.store.svc:2379" --cacert "$dir/$1.ca.crt" \
        --cert "$dir/$1.tls.crt" --key "$dir/$1.tls.key" "${@:3}" 2>&1
}
step_tenant() {
    local tool=helm
    prepare_chart && new_namespace store || return
    must "a backup without users" on 1 sh -ec "cd $dir; mainstay --data-dir /tmp/open \
        --listen-client-urls http://localhost:7379 --advertise-client-urls http://localhost:7379 \
        --listen-peer-urls http://localhost:7380 & export ETCDCTL_ENDPOINTS=localhost:7379
        mainstayctl put key kept; mainstayctl snapshot save backup.db; kill \$!"
    must "the installation" submit --set 'auth.enabled=true,tls.clients={shop}' \
        --set 'auth.roles.shop./shop/=readwrite,auth.users.shop.roles={shop}' \
        --set restore.file=/tmp/backup.db
    must "the tenant's certificate" until_true 120 save_client shop
    on 1 systemd-run --unit=intruder bash \
        -c "$(declare -f intrude_for_ever)"'; intrude_for_ever "$@"' - "$etcdctl" \
        --cacert "$dir/shop.ca.crt" --cert "$dir/shop.tls.crt" --key "$dir/shop.tls.key"
    must "the file" follow_helm_page "Restore a file"
    recovers "the restore" kept settle
    like "the tenant has its prefix" OK "$(as_client shop mainstay put /shop/a b)"

    recovers "an upgrade" kept change --set restore.file=,readReplicas=1,commonLabels.team=shop \
        --set-json 'sidecars=[{"name": "idle", "image": "'"$image"'", "securityContext":
            {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}}, "command":
            ["mainstay", "gateway", "start", "--endpoints=localhost:2379"]}]'
    must "the replica" kn rollout status statefulset mainstay-replica --timeout 200s
    soon "it serves the tenant" '^OK$' as_client shop mainstay-replica put /shop/a c
    must "two pods lose their volumes" eval 'sleep 2 && lose 1 2 && sleep 20'
    recovers "a recovery" kept follow_log mainstay-2
    soon "the replica has followed" '^OK$' as_client shop mainstay-replica put /shop/a d
    on 1 systemctl stop intruder
    intrusions | sort | uniq -c
    like "the tenant has reached the members" 'permission denied' "$(intrusions)"
    same "and has gained nothing" "" "$(intrusions | grep 'created\|exists')"

    save_client root
    must "the name is removed" change --set tls.clients=null,readReplicas=0
    like "its certificate ends" 'deadline exceeded' "$(as_client shop mainstay put /shop/a e)"
    same "the replica has left" 3 "$(in_pod member list | wc -l)"
    like "root's certificate works" kept "$(as_client root mainstay get key)"
    must "root's secret is deleted" kn delete secret mainstay-client-root
    must "the old certificate ends" until_true 120 eval 'in_pod certificate list | grep root'
    like "for good" 'deadline exceeded' "$(as_client root mainstay get key)"
    must "the deletion" k delete namespace store
}
step_chart() {
    local tool=helm
    prepare_chart && everyday --set auth.enabled=true,networkPolicy.enabled=true \
        --set archive.url=s3://backups/old,archive.secret=archive,archive.expireSecret=archive ||
        return
    revoke_a_client
    must "a change that locks the controller out" \
        submit --set tls.plainClients=true,auth.enabled=false,auth.users=null,auth.roles=null
    must "it reaches all pods" until_true 240 eval 'kn get pod mainstay-0 -o yaml | grep client-urls=http:'
    survives "its rollback" 3 eval 'roll_back && settle'
    must "the expiry starts" kn create job expire --from=cronjob/mainstay-archive-expire
    must "the expiry succeeds" kn wait --for condition=complete job/expire --timeout 120s
    must "helm uninstall" hn uninstall mainstay --wait
    survives "a smaller installation on the old volumes" 1 change --set members=1
    survives "1 → 3, and Helm waits" 3 submit --set members=3 --wait
    unset 'values[-1]'
    on 1 systemctl stop writer
    soon "the archive is level" ' 0 revisions' in_pod archive status --from s3://backups/old
    restore_a_file

    new_namespace restored
    must "the old values elsewhere" submit --set archive.url=s3://backups/old,archive.secret=archive
    soon "the archive prevents an empty start" 'has the data of a cluster' admin_log
    must "a clean start" k delete namespace restored
    new_namespace restored
    must "the restore" change --set restore.url=s3://backups/old,restore.secret=archive \
        --set "restore.at=$(writes | awk '/^ack/ { last = $3 } END { print last }')" \
        --set archive.url=s3://backups/new,archive.secret=archive
    must "three restored voters" has_voters 3
    same "the archive has all writes" "" "$(missing_writes)"
    must "the deletion" k delete namespace store restored
}
