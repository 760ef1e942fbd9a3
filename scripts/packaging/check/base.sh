# make_base DEBIAN: turns the Debian of `bootstrap` into the image localhost/base, so that the
# Dockerfile needs no registry. From then on, buildah keeps its files in $dir.
make_base() {
    export CONTAINERS_STORAGE_CONF=$dir/storage.conf BUILDAH_ISOLATION=chroot
    lines '[storage]' 'driver = "vfs"' {graph,run}root=\""$dir/buildah"\" >"$dir/storage.conf"
    "$repository/scripts/packaging/check/bootstrap" "$1" &&
        buildah build --quiet --tag localhost/base --file - "$1/root" <<<$'FROM scratch\nCOPY . /'
}

# make_stand_in VERSION DIR: makes localhost/etcd:VERSION, with DIR/etcd where the official image
# has its server. Our builds of etcd are not static, but Mainstay's image has the C library.
make_stand_in() {
    buildah build --quiet --tag "localhost/etcd:$1" --file - "$2" \
        <<<$'FROM scratch\nCOPY etcd /usr/local/bin/'
}
