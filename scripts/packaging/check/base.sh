# make_base DEBIAN: turns the Debian of `bootstrap` into the image localhost/base, so that the
# Dockerfile needs no registry. From then on, buildah keeps its files in $dir.
make_base() {
    export CONTAINERS_STORAGE_CONF=$dir/storage.conf BUILDAH_ISOLATION=chroot
    lines '[storage]' 'driver = "vfs"' {graph,run}root=\""$dir/buildah"\" >"$dir/storage.conf"
    "$repository/scripts/packaging/check/bootstrap" "$1" &&
        buildah build --quiet --tag localhost/base --file - "$1/root" <<<$'FROM scratch\nCOPY . /'
}

# make_stand_in VERSION DIR: makes localhost/etcd:VERSION, with DIR/etcd where the official image
# has its server.
make_stand_in() {
    buildah build --quiet --tag "localhost/etcd:$1" --file - "$2" \
        <<<$'FROM scratch\nCOPY etcd /usr/local/bin/'
}

# A script for sh that waits for an etcd on trial and kills it, as the kernel would for memory.
kill_trial='until found=$(grep -sl "listen-client-urls=uni[x]:" /proc/[0-9]*/cmdline | grep .)
    do sleep 0.01; done; kill -KILL $(echo "$found" | cut -d/ -f3)'
# What the command then says.
fallback='the members have given up.*killed, perhaps for lack of memory'
