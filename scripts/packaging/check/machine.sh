# Boots systemd in a copy of the fresh Debian, for scripts/long/package-check. The machine has only
# a loopback network.

machine= cgroup=

# boot WHAT: $root is then the machine's root, and $machine its first process. The artifacts are in
# /packages.
boot() {
    needs "$1" debootstrap || return
    local cgroups
    cgroups=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET)
    [ -w "$cgroups" ] || {
        skip "$1" "systemd needs writable cgroups of version 2"
        return 1
    }
    works debootstrap "$here/bootstrap" "$debian" || return
    root=$dir/machine cgroup=$cgroups$(sed -n 's/^0:://p' /proc/self/cgroup)/mainstay-${dir##*.}
    works "a copy of Debian" cp -a "$debian/root" "$root" || return
    works "a cgroup" mkdir "$cgroup" || return
    echo node1 >"$root/etc/hostname"
    echo '127.0.0.1 localhost node1' >"$root/etc/hosts"
    # apt's timers could take dpkg's lock during a check.
    ln -s /dev/null "$root/etc/systemd/system/timers.target"
    (
        echo 0 >"$cgroup/cgroup.procs" &&
            exec unshare --mount --pid --net --uts --ipc --cgroup --kill-child \
                bash -ec "$(declare -f start_systemd)"'; start_systemd "$@"' - "$root" "$packages"
    ) </dev/null 2>"$dir/boot" &
    machine_parent=$!
    until_true 60 child_runs $machine_parent systemd
    machine=$(child $machine_parent)
    works "systemd boots" until_true 60 inside systemctl is-active multi-user.target || {
        cat "$dir/boot"
        return 1
    }
}

# start_systemd ROOT PACKAGES: runs in the new namespaces with `set -e`. The kernel's settings are
# read-only there.
start_systemd() {
    mount --bind "$1" "$1"
    cd "$1" || exit
    mount --mkdir --bind -o ro "$2" packages
    mount -t proc proc proc
    mount --bind -o ro proc/sys proc/sys
    mount -t sysfs -o ro sysfs sys
    mount -t cgroup2 cgroup2 sys/fs/cgroup
    rm -f dev/console
    mount --bind dev dev
    pivot_root . mnt
    umount --lazy /mnt
    mount --make-rshared /
    exec setpriv --bounding-set \
        -sys_module,-sys_time,-sys_rawio,-syslog,-audit_control,-audit_read \
        env -i container=package-check /lib/systemd/systemd
}

power_off() {
    if [ -n "$machine" ]; then
        kill -KILL "$machine"
        wait "$machine_parent"
    fi 2>/dev/null
    [ ! -d "$cgroup" ] || until_true 10 find "$cgroup" -type d -delete
    rm -rf "$dir/machine"
    machine= cgroup=
}

# inside COMMAND…: runs a command on the machine as root. It prints errors to the standard output.
inside() {
    timeout 120 nsenter --target "${machine:?}" --all env -i DEBIAN_FRONTEND=noninteractive \
        ETCDCTL_COMMAND_TIMEOUT=30s \
        PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "$@" 2>&1 </dev/null
}
# page PID URL [FLAG…]: fetches a URL in the network of a process.
page() { nsenter --target "$1" --net curl --silent --fail --noproxy '*' --max-time 30 "${@:2}"; }
child() { grep -slx "PPid:.$1" /proc/[0-9]*/status | cut -d/ -f3; }
child_runs() { grep -qxE "$2" "/proc/$(child "$1")/comm"; }
