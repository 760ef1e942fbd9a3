# Runs the image in namespaces, for scripts/package-check. A container gets /proc and its volumes, and no file of this machine.
# The file $dir/NAME.json describes a container with the fields that pod.py prints.

declare -A networks containers

check_image() {
    step "the image"
    needs "the image" skopeo umoci || return
    local archive=("$packages"/new/*.oci.tar) before=$failures
    rootfs=$dir/bundle/rootfs
    works "skopeo reads the archive as OCI" skopeo --insecure-policy copy "oci-archive:${archive[0]}" "oci:$dir/oci:image" || return
    works "umoci unpacks the image" umoci unpack --image "$dir/oci:image" "$dir/bundle" || return
    skopeo inspect --config "docker-archive:${archive[0]}" | jq .config >"$dir/image.json"
    same "the settings of etcd's image" '[null,["/usr/local/bin/etcd"],"/var/lib/etcd/",["2379/tcp","2380/tcp"]]' \
        "$(jq -c '[.Entrypoint, .Cmd, .WorkingDir, (.ExposedPorts | keys)]' "$dir/image.json")"
    same "the files besides libraries and licenses" \
        "$(lines etc/hosts etc/nsswitch.conf etc/ssl/certs/ca-certificates.crt usr/local/bin/{etcd,mainstay}{,ctl,utl})" \
        "$(find "$rootfs" ! -type d ! -name '*.so.*' -printf '%P\n' | grep -vE '^usr/share/(doc|common-licenses)/' | sort)"
    same "anybody can write temporary files" 1777 "$(stat -c %a "$rootfs/tmp")"
    echo "With these programs, the image has $(du --si "${archive[0]}" | cut -f1) at gzip -1 and $(du -s --si "$rootfs" | cut -f1) unpacked."
    echo "Published listings of \`crictl images\` give 22.9M compressed for Kubernetes' etcd:3.6.5-0 (image a3e246e9556e9)."
    mkdir "$rootfs/proc" "$dir/volumes"
    check_alone
    if /usr/bin/python3 -c 'import yaml' 2>/dev/null; then check_stateful_set; else skip "the StatefulSet" "python3-yaml is missing"; fi
    [ "$failures" = "$before" ] || tail -n 15 "$dir"/*.log
}

check_alone() {
    jq '{user: .User, command: .Cmd, env: [], mounts: ["alone " + .WorkingDir]}' "$dir/image.json" >"$dir/alone.json"
    mkdir "$dir/volumes/alone"
    create_network alone
    create_container alone
    start_container alone
    works "the default command serves" until_true 60 page "${networks[alone]}" localhost:2379/readyz
    like "the server compacts" '"auto-compaction-retention":"12h' "$(cat "$dir/alone.log")"
    same "the image's etcdctl writes" OK "$(ctl alone put a b)"
    works "the image's etcdctl saves a backup" ctl alone snapshot save backup
    works "the image's etcdutl reads the backup" run_in alone etcdutl snapshot status backup
    works "SIGTERM ends the container with 0" stop_container alone
}

check_stateful_set() {
    step "the StatefulSet"
    local n client=$dir/volumes/mainstay-client peer=$dir/volumes/mainstay-peer
    works "the certificates" "$here/../kubernetes-certs" store "$dir/volumes" || return
    create_network switch
    ip_in switch "link add name switch up type bridge" "address add 10.99.0.1/24 dev switch"
    for n in 0 1 2; do
        describe $n mainstay $n
        create_network $n
        create_container $n
        ip_in switch "link add pod$n type veth peer name eth0 netns ${networks[$n]}" "link set pod$n master switch up"
        ip_in $n "address add 10.99.0.1$n/24 dev eth0" "link set eth0 up"
        echo "10.99.0.1$n $(field $n .host)" >>"$rootfs/etc/hosts"
    done
    same "the manifests name the image" "$(tar -xOf "$packages"/new/*.oci.tar manifest.json | jq -r '.[0].RepoTags[0]')" \
        "$(sed -n 's/^ *image: //p' "$packages"/new/*.yaml | sort -u)"

    for n in 0 1 2; do start_container $n; done
    for n in 0 1 2; do
        for kind in startup readiness liveness; do works "pod $n: $kind" until_true 60 probe $n $kind || return; done
    done
    same "three members are healthy" 3 "$(ctl 0 endpoint health --cluster | grep -c 'is healthy')"
    same "a write" OK "$(ctl 0 put a b)"
    like "a client reaches the service" etcdserver "$(version_at mainstay.store.svc:2379 "$client" "$client")"
    same "a client needs a certificate" "" "$(version_at mainstay.store.svc:2379 "$client")"
    like "a member reaches a peer" etcdserver "$(version_at "$(field 0 .host):2380" "$peer" "$peer")"
    same "a client cannot act as a member" "" "$(version_at "$(field 0 .host):2380" "$peer" "$client")"

    works "pod 2 stops" stop_container 2
    works "two members accept a write" until_true 30 ctl 1 put a c
    start_container 2
    works "pod 2 comes back" until_true 60 probe 2 readiness
    same "pod 2 catches up" c "$(ctl 2 get --print-value-only a)"
    check_lost_volume
    check_archive_manifests
    for n in 2 1; do works "pod $n stops" stop_container $n; done
    works "a member without a quorum counts as alive" probe 0 liveness
    stop_container 0 KILL 2>/dev/null
}

check_lost_volume() {
    works "pod 2 stops" stop_container 2
    rm -r "$dir"/volumes/claim-2/*
    field 2 '.env += ["ETCD_INITIAL_CLUSTER_STATE=existing"]' >"$dir/changed" && mv "$dir/changed" "$dir/2.json"
    start_container 2
    works "pod 2 rejoins with an empty volume" until_true 60 probe 2 readiness
    same "pod 2 has the data again" c "$(ctl 2 get --print-value-only a)"
}

# describe NAME CONTAINER ORDINAL: reads a container from the manifests. Like the kubelet, it gives the volumes to the pod's group.
describe() {
    local source
    /usr/bin/python3 "$here/pod.py" "$dir/volumes" store "$3" "$2" "$packages"/new/*.yaml >"$dir/$1.json"
    for source in $(field "$1" '.mounts[] | split(" ")[0]'); do
        [ -d "$dir/volumes/$source" ] || mkdir -m 2775 "$dir/volumes/$source"
        chgrp -R "$(field "$1" .volume_group)" "$dir/volumes/$source"
        [[ $source == claim-* ]] || chmod -R g+rX "$dir/volumes/$source"
    done
}
field() { jq -r "$2" "$dir/$1.json"; }
ip_in() { lines "${@:2}" | nsenter --target "${networks[$1]}" --net ip -batch -; }
probe() { page "${networks[switch]}" "10.99.0.1$1:$(field "$1" ".$2")"; }
ctl() { run_in "$1" etcdctl --dial-timeout 30s --command-timeout 30s "${@:2}" 2>&1; }
# version_at HOST:PORT TRUSTED_SECRET [OWN_SECRET]: asks pod 0 under this name.
version_at() {
    page "${networks[switch]}" "https://$1/version" --resolve "$1:10.99.0.10" --cacert "$2/ca.crt" ${3:+--cert "$3/tls.crt" --key "$3/tls.key"}
}

create_network() {
    unshare --net sleep infinity &
    networks[$1]=$!
    until_true 30 grep -qx sleep "/proc/$!/comm" || exit 1
    ip_in "$1" "link set lo up"
}

# create_container NAME: makes a read-only root with the volumes.
create_container() {
    local source path
    mount --mkdir --bind -o ro "$rootfs" "$dir/root-$1"
    while read -r source path; do
        mkdir -p "$rootfs$path"
        mount --bind "$dir/volumes/$source" "$dir/root-$1$path"
    done < <(field "$1" '.mounts[]')
}

# exec_in NAME COMMAND…: replaces this shell by the parent of the command, which is the first process in its namespaces.
exec_in() {
    local variables user
    mapfile -t variables < <(field image '.Env[]'; field "$1" '.env[]')
    user=$(field "$1" .user)
    exec nsenter --target "${networks[$1]}" --net env -i "${variables[@]}" unshare --mount --pid --uts --ipc --fork --mount-proc \
        --root "$dir/root-$1" --wd "$(field image .WorkingDir)" --setuid "${user%:*}" --setgid "${user#*:}" "${@:2}"
}
run_in() (exec_in "$@")

# start_container NAME [FLAG…]
start_container() {
    local command
    mapfile -t command < <(field "$1" '.command[]')
    exec_in "$1" "${command[@]}" "${@:2}" >>"$dir/$1.log" 2>&1 &
    containers[$1]=$!
}

# stop_container NAME [SIGNAL]: returns the container's exit code. Like the kubelet, it kills the container after 30 seconds.
stop_container() {
    local pid
    pid=$(child "${containers[$1]}")
    kill -"${2:-TERM}" "$pid"
    until_true 30 test ! -d "/proc/$pid" || kill -KILL "$pid"
    wait "${containers[$1]}"
}
