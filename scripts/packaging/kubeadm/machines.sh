# The machines of scripts/long/kubeadm-check, and their images. Machine N is called nodeN and has
# the address 10.78.0.N. It consists of namespaces and a cgroup, and its files are in $dir/nodeN.
# `boot` describes what it can do.

runtime=$repository/target/kubeadm/runtime
cgroups=$(findmnt -n -o TARGET -t cgroup2 | head -n 1)/kubeadm-check-$$
machines=() # the process that holds each machine
switch=     # the process that holds the network between them

# fetch_runtime: unpacks Debian's containerd once. It installs nothing.
fetch_runtime() {
    local file
    [ ! -e "$runtime" ] || return 0
    mkdir -p "$dir/debs" "$runtime.new" &&
        env -C "$dir/debs" apt-get download containerd runc containernetworking-plugins || return
    for file in "$dir"/debs/*.deb; do dpkg -x "$file" "$runtime.new" || return; done
    mv "$runtime.new" "$runtime"
}

# image FILE ENTRYPOINT NAME…: turns $dir/root into $dir/images/FILE.tar, in the format of `docker
# save`.
image() {
    local work=$dir/image
    mkdir -p "$work" "$dir/images"
    tar -C "$dir/root" -cf "$work/layer.tar" .
    jq -n --arg architecture "$(dpkg --print-architecture)" --argjson entrypoint "[$2]" \
        --arg layer "sha256:$(sha256sum <"$work/layer.tar" | cut -d' ' -f1)" \
        '{os: "linux", $architecture, config: {Env: ["PATH=/usr/local/bin"], Entrypoint: $entrypoint},
          rootfs: {type: "layers", diff_ids: [$layer]}}' >"$work/config.json"
    jq -n '[{Config: "config.json", Layers: ["layer.tar"], RepoTags: $ARGS.positional}]' \
        --args "${@:3}" >"$work/manifest.json"
    tar -C "$work" -cf "$dir/images/$1.tar" manifest.json config.json layer.tar
    rm -r "$work" "$dir/root"
}
# add_programs FILE…: copies programs and their libraries to $dir/root.
add_programs() {
    local library
    install -D -t "$dir/root/usr/local/bin" "$@"
    # conda-forge's programs need the loader, although ldd calls them static.
    for library in $(ldd /bin/true "$@" 2>/dev/null | grep -oP '/\S+(?= \(0x)' | sort -u); do install -D "$library" "$dir/root$library"; done
}
# make_images: makes the images of Kubernetes $version, and $etcd_image.
make_images() {
    mkdir "$dir/root"
    gcc -static -x c -o "$dir/root/pause" -include signal.h -include unistd.h - \
        <<<'int main(void) { signal(SIGTERM, _exit); signal(SIGCHLD, SIG_IGN); for (;;) pause(); }'
    image pause '"/pause"' localhost/k8s/pause:3.10.1
    add_programs $(command -v kube-{apiserver,controller-manager,scheduler})
    image kubernetes "" localhost/k8s/kube-{apiserver,controller-manager,scheduler,proxy}:"$version"
    add_programs "$etcd"
    image etcd "" "$etcd_image"
}

machine_path() { echo "$here/bin:$bin:$runtime/usr/bin:$runtime/usr/sbin:$PATH:/usr/sbin"; }
first_process() { tr -d ' ' <"/proc/${machines[$1]}/task/${machines[$1]}/children"; }
# on N COMMAND…: runs a command on a machine.
on() {
    nsenter --net --mount --pid --uts --ipc --cgroup --target "$(first_process "$1")" \
        env -i -C "$dir/node$1/root" HOME="$dir/node$1/root" PATH="$(machine_path)" \
        KUBECONFIG=/etc/kubernetes/admin.conf \
        PYTHONPATH="$PYTHONPATH" PYTHONDONTWRITEBYTECODE=1 \
        sh -c '[ -e /run/shielded ] && echo $$ >/sys/fs/cgroup/cgroup.procs && exec "$@"' - "${@:2}"
}
at_switch() { nsenter --net --target "$switch" "$@"; }

# power_on N: starts a machine, and loads all images.
power_on() {
    local n=$1 file
    if [ -z "$switch" ]; then
        unshare --net sleep infinity &
        switch=$!
        until_true 10 grep -qx sleep "/proc/$switch/comm" &&
            at_switch ip link add name switch up type bridge || die "no network"
    fi
    mkdir -p "$cgroups/node$n"
    (
        echo $BASHPID >"$cgroups/node$n/cgroup.procs"
        exec env -i PATH="$(machine_path)" unshare --net --mount --pid --uts --ipc --cgroup --fork \
            --kill-child --mount-proc \
            "$here/boot" "$n" "$dir/node$n" "$runtime"
    ) >"$dir/node$n.log" 2>&1 &
    machines[n]=$!
    until_true 60 on "$n" test -S /run/containerd/containerd.sock &&
        at_switch ip link add "node$n" master switch up type veth peer name eth0 netns \
            "$(first_process "$n")" &&
        on "$n" sh \
            -ec "ip address add 10.78.0.$n/24 dev eth0; ip link set eth0 up; ip route add default dev eth0" ||
        die "node$n does not start"
    for file in "$dir"/images/*.tar; do on "$n" ctr -n k8s.io images import "$file" >/dev/null ||
        die "node$n cannot load $file"; done
}
# power_off: ends all machines. Their files stay.
power_off() {
    kill -KILL "${machines[@]}" $switch
    [ -z "$switch" ] || wait "${machines[@]}" $switch
    machines=() switch=
    [ ! -d "$cgroups" ] || until_true 60 find "$cgroups" -depth -type d -delete
} 2>/dev/null
