# Checks the Debian package under real systemd, for scripts/long/package-check.

check_debian() {
    step "the package in a fresh Debian"
    boot "the Debian package" && make_older_package && install_and_upgrade || return
    check_unit
    check_ends
    check_setup
    check_archive_units
    check_removal
    step "the package beside Debian's etcd"
    check_beside_etcd
}

install_debs() { inside sh -c "dpkg --install $*"; }
property() { inside systemctl show --value --property "$1" "${2:-mainstay}"; }
is() { [ "$(property "$1")" = "$2" ]; }
value() { inside etcdctl get --print-value-only "$1"; }
names() { inside readlink --canonicalize-existing /usr/bin/etcd{,ctl,utl}; }

# Makes the package of the previous commit with that commit's own scripts, if it has them.
make_older_package() {
    local clone=$dir/previous programs=$dir/older packaging="its own packaging"
    works "a clone" git clone --quiet --shared --no-checkout "$repository" "$clone" || return
    works "the previous commit" git -C "$clone" checkout \
        --quiet "$(git -C "$repository" rev-parse HEAD~)" || return
    if [ ! -e "$clone/scripts/package" ]; then
        cp -r "$repository"/scripts/{package,packaging} "$clone/scripts"
        packaging="the current packaging (it has none)"
    fi
    mkdir "$programs"
    ln -s "${old:-$from}"/mainstay{,ctl,utl} "$from/mainstay-manuals" "$programs"
    echo "The upgrade starts from commit $(git -C "$clone" rev-parse \
        --short HEAD), with $packaging and the programs in ${old:-$from}."
    [ -n "$old" ] ||
        echo "Both packages hold the same programs, so the upgrade tests no older data format. Use --old for that."
    works "the older package" "$clone/scripts/package" --fast --only deb --from "$programs" \
        --out "$packages/old"
}

install_and_upgrade() {
    works "the installation" install_debs '/packages/old/*.deb' || return
    works "the first start" inside systemctl enable --now mainstay || return
    same "etcdctl writes" OK "$(inside etcdctl put greeting hello)"
    echo ETCD_QUOTA_BACKEND_BYTES=123456789 >>"$root/etc/default/mainstay"
    local pid
    pid=$(property MainPID)
    works "the newer commit has the higher version" dpkg --compare-versions \
        "$(dpkg-deb --field "$packages"/new/*.deb Version)" gt \
        "$(dpkg-deb --field "$packages"/old/*.deb Version)"
    works "the upgrade" install_debs --force-confold '/packages/new/*.deb' || return
    works "the upgrade restarts the server" test "$(property MainPID)" != "$pid"
    same "the new program runs" /usr/bin/mainstay \
        "$(inside readlink "/proc/$(property MainPID)/exe")"
    same "the upgrade keeps the data" hello "$(value greeting)"
    like "the upgrade keeps the settings" 123456789 "$(inside etcdctl endpoint status -w json)"
    same "etcd's names lead to Mainstay" "$(lines /usr/bin/mainstay{,ctl,utl})" "$(names)"
    for name in {mainstay,etcd}{,ctl,utl}; do
        works "the manual of $name" inside zgrep -q '^\.TH' "/usr/share/man/man1/$name.1.gz"
        works "bash completes $name" inside bash \
            -c ". /usr/share/bash-completion/completions/$name && complete -p $name"
        works "zsh has a file for $name" inside grep -qw "^#compdef $name" \
            "/usr/share/zsh/vendor-completions/_$name"
        works "fish has a file for $name" inside grep -qw "complete -c $name" \
            "/usr/share/fish/vendor_completions.d/$name.fish"
    done
}

# check_hardening SERVICE: afterwards, a forbidden system call kills the service, so the service
# cannot ignore the error.
check_hardening() {
    same "systemd-analyze verify: $1" "" "$(inside systemd-analyze verify --man=no "$1.service" ||
        echo failed)"
    works "systemd-analyze security: $1" inside systemd-analyze security --offline=yes \
        --threshold=17 "$1.service"
    grep -o 'Overall exposure.*' "$dir/output"
    lines '[Service]' SystemCallErrorNumber= >"$root/srv/kill.conf"
    works "the strict filter" inside install -D -m 644 -t "/run/systemd/system/$1.service.d" \
        /srv/kill.conf
    inside systemctl daemon-reload
}

check_unit() {
    check_hardening mainstay
    works "a start with the strict filter" inside systemctl restart mainstay
    local pid
    pid=$(property MainPID)
    same "the server has notified systemd" "notify running" "$(property Type) $(property SubState)"
    like "the server compacts" '"auto-compaction-retention":"12h' "$(journal mainstay)"
    same "the server has its own user" mainstay "$(inside stat -c %U "/proc/$pid")"
    like "the hardening applies" 'CapBnd:.0{16}.*NoNewPrivs:.1.*Seccomp:.2' \
        "$(inside cat "/proc/$pid/status")"
    like "the system is read-only" 'Read-only' \
        "$(inside nsenter --target "$pid" --mount touch /var/lib/file)"
    like "the limit on files" 'Max open files +[0-9]{5}' "$(inside cat "/proc/$pid/limits")"
    like "the server reads /proc" 'process_start_time_seconds [1-9]' \
        "$(page "$machine" localhost:2379/metrics | grep ^process_)"
    works "maintenance and backups" inside sh -ec \
        'etcdctl put a b; etcdctl compact --physical 3; etcdctl defrag; etcdctl snapshot save /tmp/b; etcdutl snapshot status /tmp/b'
    same "the server made no forbidden call" "$pid 0" "$(property MainPID) $(property NRestarts)"
}

check_ends() {
    inside systemctl kill --kill-who=main --signal KILL mainstay
    until_true 30 is NRestarts 1
    works "a killed server comes back" until_true 30 is SubState running
    same "the crash keeps the data" hello "$(value greeting)"
    inside systemctl stop mainstay
    same "a stop is no failure" "inactive success" "$(property ActiveState) $(property Result)"

    # The unit now runs one of two members. Its settings come from etcd's file.
    local cluster=node1=http://localhost:2380,other=http://localhost:3380 id
    lines ETCD_DATA_DIR=/var/lib/mainstay/pair \
        ETCD_INITIAL_ADVERTISE_PEER_URLS=http://localhost:2380 \
        ETCD_INITIAL_CLUSTER=$cluster ETCD_QUOTA_BACKEND_BYTES=987654321 \
        DAEMON_ARGS=--strict-reconfig-check=false >"$root/etc/default/etcd"
    inside timeout 2 systemctl start mainstay
    same "the unit waits for a quorum" "start infinity" \
        "$(property SubState) $(property TimeoutStartUSec)"
    inside systemd-run --quiet --unit other mainstay --name other --data-dir /tmp/other \
        --initial-cluster $cluster \
        --{listen,advertise}-client-urls=http://localhost:3379 \
        --{listen,initial-advertise}-peer-urls=http://localhost:3380 \
        --strict-reconfig-check=false
    works "the unit is ready with a quorum" until_true 60 is SubState running
    like "Mainstay's file overrides etcd's file" 123456789 \
        "$(inside etcdctl endpoint status -w json)"
    until_true 30 inside etcdctl --endpoints localhost:3379 endpoint health
    # A leader that removes itself might stop before the other member can respond to the client.
    inside etcdctl move-leader "$(member_id other inside etcdctl)" >/dev/null
    id=$(member_id node1 inside etcdctl)
    works "the removal of the member" inside etcdctl --endpoints localhost:3379 member remove "$id"
    works "a removed member stays down" until_true 60 is ActiveState inactive
    inside systemctl stop other
    rm "$root/etc/default/etcd"
}

# The files of `mainstayctl setup` start the service, and root restores its lost directory.
check_setup() {
    works "a cluster with TLS, and its restore" inside sh -exc 'cd /tmp
        mainstayctl setup m1=node1; . ./root.env
        cp -rT m1 /etc/mainstay; chown -R mainstay: /etc/mainstay
        mv /var/lib/mainstay/default saved; systemctl start mainstay
        mainstayctl put over tls; mainstayctl snapshot save tls.db
        systemctl stop mainstay; rm -r /var/lib/mainstay/default*
        mainstayutl snapshot restore tls.db --config-file /etc/mainstay/mainstay.yaml --replace
        systemctl start mainstay; mainstayctl get over | grep -x tls; systemctl stop mainstay
        rm -r /etc/mainstay /var/lib/mainstay/default; mv saved /var/lib/mainstay/default'
}

check_removal() {
    works "a start before the removal" inside systemctl start mainstay
    works "the removal" inside dpkg --remove mainstay
    same "the removal stops all units" "$(lines inactive{,,})" \
        "$(inside systemctl is-active mainstay{,-archive,-archive-expire.timer})"
    works "the purge" inside dpkg --purge mainstay
    same "the purge leaves no file or link" "" \
        "$(inside find /etc /usr -name '*mainstay*' ! -path /etc/mainstay -o -name '*etcd*')"
    works "a new installation" install_debs '/packages/new/*.deb'
    same "an installation starts nothing" "inactive disabled" \
        "$(property ActiveState) $(property UnitFileState)"
    works "a start after the purge" inside systemctl start mainstay
    same "the purge has left the data" hello "$(value greeting)"
    inside systemctl stop mainstay
    rm -r "$root/var/lib/mainstay"
}

# etcd_is_intact WHEN PID
etcd_is_intact() {
    same "$1: etcd's files" "" "$(inside dpkg --verify etcd-server etcd-client)"
    same "$1: etcd's process" "$2 /usr/bin/etcd" \
        "$(property MainPID etcd) $(inside readlink "/proc/$2/exe")"
    same "$1: etcd's data" etcd "$(value owner)"
}

check_beside_etcd() {
    local pid
    works "etcd installs after Mainstay" install_debs '/srv/etcd-*.deb' || return
    works "etcd serves" inside etcdctl put owner etcd
    pid=$(property MainPID etcd)
    etcd_is_intact "etcd came second" "$pid"
    works "the purge beside etcd" inside dpkg --purge mainstay
    etcd_is_intact "Mainstay was purged" "$pid"
    works "Mainstay installs after etcd" install_debs '/packages/new/*.deb'
    etcd_is_intact "Mainstay came second" "$pid"
    same "etcd keeps its names" "$(lines /usr/bin/etcd{,ctl})" "$(names | head -n 2)"

    works "a backup of etcd" inside mainstayctl snapshot save /tmp/etcd.db
    inside systemctl stop etcd
    inside systemctl start mainstay >/dev/null
    same "no empty store responds for etcd" "failed 78" \
        "$(property ActiveState) $(property ExecMainStatus)"
    check_migration
    works "Mainstay restores the backup" inside sh \
        -ec 'mainstayutl snapshot restore /tmp/etcd.db --data-dir /var/lib/mainstay/default
        chown -R mainstay: /var/lib/mainstay; systemctl start mainstay'
    same "Debian's etcdctl reads from Mainstay" etcd "$(value owner)"
    works "the purge of etcd" inside dpkg --purge etcd-server etcd-client
    same "Mainstay gets the names" "$(lines /usr/bin/mainstay{,ctl,utl})" "$(names)"
    works "a restart without etcd" inside systemctl restart mainstay
    same "the purge of etcd leaves Mainstay's data" etcd "$(value owner)"

    inside ln -sf /opt/etcd /usr/bin/etcd
    works "the last removal" inside dpkg --remove mainstay
    same "an operator's own link stays" /opt/etcd "$(inside readlink /usr/bin/etcd)"
}

# follow LABEL: runs a block of docs/install.md.
follow() {
    local commands
    commands=$(sed -n "/<!-- package-check: $1 -->/,/^\`\`\`$/p" "$repository/docs/install.md" |
        sed '1,2d; $d')
    works "the manual: $1" inside sh -c "${commands:-false}"
}

# child_of UNIT: prints the id of the etcd that the unit's main process runs.
child_of() {
    inside sh -c "grep -slx 'PPid:.$(property MainPID "$1")' /proc/[0-9]*/status | cut -d/ -f3"
}

# check_switches UNIT: there and back, with a first attempt to go back in which etcd fails.
check_switches() {
    local pid
    pid=$(property MainPID "$1")
    works "$1: the switch" inside mainstayctl switch
    same "$1: Mainstay has the data" yes "$(value moved)"
    inside sh -c "$kill_trial" &
    like "$1: a fallback" "$fallback" "$(inside mainstayctl switch --back)"
    wait $!
    works "$1: Mainstay serves again" inside etcdctl put fallback "$1"
    works "$1: the switch back" inside mainstayctl switch --back
    same "$1: etcd has the last write" "$1" "$(value fallback)"
    same "$1: systemd has noticed nothing" "$pid running" \
        "$(property MainPID "$1") $(property SubState "$1")"
}

# Debian's unit restarts the server only after a signal or a timeout.
check_unit_of_etcd() {
    local child
    follow "keep the unit"
    child=$(child_of etcd)
    works "etcd is killed" inside sh -c "kill -KILL $child"
    works "etcd's unit restarts the parent" until_true 60 eval \
        '[ "$(property NRestarts etcd) $(property SubState etcd)" = "1 running" ]'
    check_switches etcd
    works "etcd's own program" inside sh -c 'systemctl revert etcd && systemctl restart etcd'
    same "etcd alone has the data" etcd "$(value fallback)"
}

# The unit still has the strict filter of check_hardening, which its child etcd inherits.
check_migration() {
    step "a migration"
    local cluster=node1=http://localhost:2380,other=http://localhost:3380
    local other=(--name=other --data-dir=/tmp/second "--initial-cluster=$cluster"
        --{listen,advertise}-client-urls=http://localhost:3379
        --{listen,initial-advertise}-peer-urls=http://localhost:3380)
    # Debian 12 has etcd 3.4, which is too old.
    install "$reference/etcd" "$root/usr/bin"
    rm -r "$root/var/lib/etcd/default"
    lines ETCD_INITIAL_{CLUSTER=$cluster,ADVERTISE_PEER_URLS=http://localhost:2380} \
        ETCD_{HEARTBEAT_INTERVAL=50,ELECTION_TIMEOUT=500} >"$root/etc/default/etcd"
    inside systemd-run --quiet --unit second etcd "${other[@]}"
    works "a cluster of etcd" inside sh -c 'systemctl start etcd && etcdctl put moved yes'
    inside systemctl stop second
    inside systemd-run --quiet --unit parent --service-type notify mainstay "${other[@]}"
    follow "roll out"
    same "the installed etcd is the unit's child" /usr/bin/etcd \
        "$(inside readlink "/proc/$(child_of mainstay)/exe")"
    check_switches mainstay
    same "no server made a forbidden call" 0 "$(property NRestarts)"
    follow "roll back"
    same "a stop with a child is no failure" success "$(property Result)"
    same "etcd has the data" yes "$(value moved)"
    check_unit_of_etcd
    inside systemctl kill --signal KILL parent
    inside systemctl kill --signal KILL etcd
    inside systemctl stop etcd
    : >"$root/etc/default/etcd"
    step "the package after Debian's etcd"
}
