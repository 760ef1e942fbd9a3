# Runs the image in namespaces, for scripts/long/package-check. A container gets /proc and its
# volumes, and no file of this machine. The file $dir/NAME.json describes a container with its user,
# command, env and mounts.

declare -A networks containers

check_image() {
    step "the image"
    needs "the image" skopeo umoci docker-compose || return
    local archive=("$packages"/new/*.image.tar) before=$failures
    rootfs=$dir/bundle/rootfs
    works "skopeo reads the archive" skopeo --insecure-policy copy "docker-archive:${archive[0]}" \
        "oci:$dir/oci:image" || return
    works "umoci unpacks the image" umoci unpack --image "$dir/oci:image" "$dir/bundle" || return
    skopeo inspect --config "docker-archive:${archive[0]}" | jq .config >"$dir/image.json"
    same "the settings of etcd's image" \
        '[null,["/usr/local/bin/etcd"],"/var/lib/etcd",["2379/tcp","2380/tcp"]]' \
        "$(jq -c '[.Entrypoint, .Cmd, (.WorkingDir | rtrimstr("/")), (.ExposedPorts | keys)]' \
            "$dir/image.json")"
    same "the files besides libraries and licenses" \
        "$(lines etc/nsswitch.conf etc/ssl/certs/ca-certificates.crt \
            usr/local/bin/{etcd,mainstay}{,ctl,utl})" \
        "$(find "$rootfs" ! -type d ! -name '*.so.*' -printf '%P\n' |
            grep -vE '^(usr/share|var/lib/dpkg)/' | sort)"
    same "anybody can write temporary files" 1777 "$(stat -c %a "$rootfs/tmp")"
    echo "127.0.0.1 localhost" >"$rootfs/etc/hosts"
    mkdir -p "$rootfs/proc" "$dir/volumes"
    check_alone
    check_compose
    check_migration_image
    [ "$failures" = "$before" ] || tail -n 15 "$dir"/*.log
}

check_alone() {
    jq '{user: .User, command: .Cmd, env: [], mounts: ["alone " + .WorkingDir]}' "$dir/image.json" \
        >"$dir/alone.json"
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

# Runs what Compose has understood of its file, without root and on a read-only file system.
check_compose() {
    step "the services of compose.yaml"
    local n
    works "Compose accepts the file" docker-compose --file "$repository/compose.yaml" config \
        --format json --output "$dir/compose.json" || return
    # Compose 1 prints its usage instead, and exits with 0.
    works "Compose has version 2 or newer" test -s "$dir/compose.json" || return
    create_network switch
    ip_in switch "link add name switch up type bridge"
    for n in 1 2 3; do
        field compose ".services.m$n"' | .mounts = [.volumes[] | "\(.source) \(.target)"] |
            .env = [.environment | to_entries[] | "\(.key)=\(.value)"]' >"$dir/$n.json"
        # A new volume gets the owner and the mode of its directory in the image.
        cp -a "$rootfs$(field $n '.volumes[0].target')" "$dir/volumes/m$n"
        create_network $n
        create_container $n
        ip_in switch "link add m$n master switch up type veth peer name eth0 netns ${networks[$n]}"
        ip_in $n "address add 10.99.0.$n/24 dev eth0" "link set eth0 up"
        echo "10.99.0.$n m$n" >>"$rootfs/etc/hosts"
    done
    for n in 1 2 3; do start_container $n; done
    for n in 1 2 3; do
        works "m$n is healthy" until_true 60 run_in $n $(field $n '.healthcheck.test[1:][]')
    done
    same "a write" OK "$(ctl 1 put a b)"
    same "another member has it" b "$(ctl 3 get --print-value-only a)"
    same "the server runs without root" 65532 "$(stat -c %u "$dir/volumes/m1/m1.etcd")"
    for n in 1 2 3; do works "m$n stops" stop_container $n; done
}

# Adds the last layer of the image for migrations to the container of check_alone.
check_migration_image() {
    step "the image for migrations"
    local file archive=("$packages"/new/*.migration.tar)
    tar -xOf "${archive[0]}" manifest.json >"$dir/manifest.json"
    like "a name for kubeadm" '/mainstay/migration/etcd:3\.' "$(field manifest '.[0].RepoTags[0]')"
    tar -xOf "${archive[0]}" "$(field manifest '.[0].Layers[-1]')" | tar -xC "$rootfs"
    same "the older servers" "$(lines 3.5 3.6)" "$(cat "$rootfs"/usr/libexec/mainstay/etcd-3.[56])"
    # The official etcd is linked statically, but the one that stands in for it needs libraries.
    for file in $(ldd "$rootfs/usr/libexec/mainstay/etcd-3.7" | grep -oP '/\S+(?= \(0x)'); do
        [ -e "$rootfs$file" ] || install -D "$file" "$rootfs$file"
    done
    # Every container runtime provides this device, which becomes the standard input of etcd.
    install -D /dev/null "$rootfs/dev/null" && mount --bind /dev/null "$dir/root-alone/dev/null"
    start_container alone
    until_true 60 page "${networks[alone]}" localhost:2379/readyz
    works "the switch to the image's etcd" ctl alone switch --back
    same "etcd has the data" b "$(ctl alone get --print-value-only a)"
    works "SIGTERM ends both servers with 0" stop_container alone
}

field() { jq -r "$2" "$dir/$1.json"; }
ip_in() { lines "${@:2}" | nsenter --target "${networks[$1]}" --net ip -batch -; }
ctl() { run_in "$1" etcdctl --dial-timeout 30s --command-timeout 30s "${@:2}" 2>&1; }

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

# exec_in NAME COMMAND…: replaces this shell by the parent of the command, which is the first
# process in its namespaces.
exec_in() {
    local variables user
    mapfile -t variables < <(
        field image '.Env[]'
        field "$1" '.env[]'
    )
    user=$(field "$1" .user)
    exec nsenter --target "${networks[$1]}" --net env -i "${variables[@]}" unshare --mount --pid \
        --uts --ipc --fork --mount-proc \
        --root "$dir/root-$1" --wd "$(field image .WorkingDir)" --setuid "${user%:*}" \
        --setgid "${user#*:}" "${@:2}"
}
run_in() (exec_in "$@")

# start_container NAME [FLAG…]
start_container() {
    local command
    mapfile -t command < <(field "$1" '.command[]')
    exec_in "$1" "${command[@]}" "${@:2}" >>"$dir/$1.log" 2>&1 &
    containers[$1]=$!
}

# stop_container NAME [SIGNAL]: returns the container's exit code. Like the kubelet, it kills the
# container after 30 seconds.
stop_container() {
    local pid
    pid=$(child "${containers[$1]}")
    kill -"${2:-TERM}" "$pid"
    until_true 30 test ! -d "/proc/$pid" || kill -KILL "$pid"
    wait "${containers[$1]}"
}
