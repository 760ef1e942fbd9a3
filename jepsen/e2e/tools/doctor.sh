#!/usr/bin/env bash
# Tests `mainstayctl doctor` by injecting faults into real clusters while a client writes. For each
# case in $cured, we run the commands that the doctor prints, verbatim and in order. Afterwards it
# must report nothing, and every member must have every acknowledged write. The cases in $named only
# check the report, because their remedy needs a person or new hardware.
#
# With Mainstay, the members' logs must name the fault too. SERVER may be etcd, and SHOW=1 prints
# the reports.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
PATH=$bin:$PATH

# -- Fake system commands, which act on member $machine and redirect its /etc to $dir/mN/etc

machine=
tee() {
    mkdir -p /etc/default
    command tee "${@/#\/etc\//$dir/m$machine/etc/}"
}
mkdir() { command mkdir "${@/#\/etc\//$dir/m$machine/etc/}"; }
journalctl() { tail -n 50 "$dir/m$machine.log"; }
# If the machine's disk is really slow, any case can get the advice for that too.
pidstat() { :; }
timedatectl() { [ "$*" = "set-ntp true" ] && echo +0 >"$dir/m$machine.clock"; }
runs() { [ -n "${pids[$machine]:-}" ] && alive "$machine"; }
systemctl() {
    case $1 in
    status) runs && echo active || echo inactive ;;
    start) runs || {
        boot "$machine"
        ready "$machine"
    } ;;
    # Like systemd, send SIGCONT too, so that a stopped process can handle SIGTERM.
    stop) ! runs || {
        kill -CONT "${pids[$machine]}"
        stop "$machine"
    } ;;
    restart) systemctl stop && systemctl start ;;
    show) echo "${pids[$machine]}" ;;
    daemon-reload) ;;
    *) return 1 ;;
    esac
}
# boot ID FLAG…: starts a member with the environment and LimitNOFILE from its fake /etc.
boot() {
    local variables files
    variables=$(cat "$dir/m$1"/etc/default/* 2>/dev/null)
    files=$(cat "$dir/m$1"/etc/systemd/system/*.service.d/*.conf 2>/dev/null |
        sed -n 's/^LimitNOFILE=//p')
    # Unlike systemd, the test may be unable to raise its hard limit.
    [ -z "$files" ] || [ "$files" -le "$(ulimit -Hn)" ] || files=$(ulimit -Hn)
    through="env $variables ${files:+prlimit --nofile=$files}" launch "$@"
}
# join ID: starts a new member with the ETCD_* settings that the last command printed. We convert
# them to flags so that they override the harness's.
join() {
    rm -rf "$dir/m$1.etcd"
    boot "$1" $(tr -d '"' <"$dir/obeyed" |
        awk -F= \
            '/^ETCD_/ { name = tolower(substr($1, 6)); gsub("_", "-", name); print "--" name substr($0, length($1) + 1) }')
    await "$1"
}

# -- Running the doctor

doctor() {
    c doctor "$@"
    echo "exit $?"
}
# finds WHAT REGEX FLAG…: waits until the doctor's report matches, and leaves it in $got.
finds() {
    soon "$1" "$2" doctor "${@:3}"
    [ -z "${SHOW:-}" ] || printf '### %s\n%s\n' "$1" "$got"
    same "$1: no command that loses writes" "" \
        "$(grep -E '^    \$ .*(force-new-cluster|restore|recover --[^d]| del | rm )' <<<"$got")"
    [[ $got != *"exit "[12] ]] ||
        like "$1: a runbook" 'Runbook: /usr/share/doc/mainstay/runbooks/' "$got"
}
silent() { soon "$1" '^exit 0$' doctor "${@:2}"; }
# obey [REGEX]: runs the commands in the last report. A conditional step ("If …") runs only if it
# matches REGEX. Every command must succeed, unless it matches $in_vain.
obey() {
    local line instruction= machine count=0 outcome
    while IFS= read -r -u 3 line; do
        [[ $line == '    $ '* ]] || {
            instruction=$line
            continue
        }
        [[ $instruction != '  If '* || $instruction =~ ${1:-^$} ]] || continue
        # If the doctor couldn't list the members, it identifies them by URL instead of by name.
        machine=$(sed -nE 's/.*\[at (m|http.*\.)([0-9])(:[0-9]+)?\]:$/\2/p' <<<"$instruction")
        [[ $line != *'>'*/etc/* ]] || die "the stand-ins cannot redirect this: $line"
        # Retry, because membership changes are refused for a few seconds after members connect.
        for _ in {1..100}; do
            eval "${line:6}" >"$dir/obeyed" 2>&1
            outcome=$?
            [ $outcome != 0 ] && grep -qE 'unhealthy cluster|can only promote' "$dir/obeyed" &&
                sleep 0.3 || break
        done
        count=$((count + 1))
        [[ $line =~ ${in_vain:-^$} ]] ||
            same "${line:6}" 0 "$outcome$([ $outcome = 0 ] || tail -n 5 "$dir/obeyed")"
    done 3<<<"$got"
    like "the doctor prints a command" '^[1-9]' $count
}
# write: starts a background writer that logs its acknowledged puts to $dir/acknowledged.
write() {
    (for ((n = 1; ; n++)); do
        c --command-timeout=2s put "acknowledged/$n" $n &&
            echo "acknowledged/$n $n" >>"$dir/acknowledged"
        sleep 0.5
    done) >/dev/null 2>&1 &
    writer=$!
    until_true 60 test -s "$dir/acknowledged" || die "the first write"
}
patient() {
    cluster "$@"
    write
    # A new cluster reaches its format level only while all members run. Otherwise, doctor would
    # also advise to finalize it.
    ! is_mainstay || until_true 20 eval '[[ $(c upgrade status -w json | jq .cluster_level) -gt 1 ]]'
}
# recovered FLAG…: checks that the doctor reports nothing, that writes succeed, and that every
# member has every acknowledged write.
recovered() {
    local id before
    silent "the doctor is content" "$@"
    before=$(wc -l <"$dir/acknowledged")
    until_true 30 eval '[ "$(wc -l <"$dir/acknowledged")" -gt $before ]'
    same "writes work" 0 $?
    kill $writer
    wait $writer 2>/dev/null
    for id in "${!pids[@]}"; do
        soon "m$id has all acknowledged writes" '^$' eval \
            'at=$id c get --prefix acknowledged/ | paste -d" " - - | grep -vxFf - "$dir/acknowledged"'
    done
}
# logs WHAT MEMBER REGEX: with Mainstay, waits for a matching warning that has a "since" field.
logs() {
    local got
    ! is_mainstay || soon "$1" '"since":"20' grep -E "\"level\":\"warn\".*$3" "$dir/m$2.log"
}
only_mainstay() { is_mainstay || {
    skip "${FUNCNAME[1]}" "etcd does not report that"
    return 1
}; }
id_of() { c member list | awk -F', ' -v name="m$1" '$3 == name { print $1 }'; }
save() { c snapshot save "$1" >/dev/null 2>&1 || die "snapshot save"; }
restore() {
    "$(is_mainstay && echo "$mainstayutl" || echo "$etcdutl")" snapshot restore "$@" >/dev/null \
        2>&1 || die "snapshot restore"
}
promoted() {
    finds "a learner" "m$1 is still a learner.*exit 1"
    obey
}

# -- Members that are down

crashed_member() {
    patient 3
    silent "a healthy cluster"
    crash 3
    finds "a dead static pod" \
        'm3 does not respond.*tail -n 50 /var/log/pods.*mv /etc/kubernetes/manifests/etcd.yaml' \
        --supervisor=static-pod
    logs "the log names the peer" 1 'prober detected unhealthy status'
    finds "a dead member" \
        'ERROR \[health\] m3 does not respond.*member replace.*UNKNOWN \[.*disk.*\] m3 does not respond.*exit 2'
    obey
    recovered
}

frozen_member() {
    patient 3
    kill -STOP "${pids[3]}"
    finds "a member that hangs" '^ERROR \[health\] m3 does not respond.*systemctl restart.*exit 2'
    obey 'it hangs'
    recovered
}

lost_quorum() {
    patient 3
    crash 2 3
    finds "no quorum" 'have no leader. 1 of 3 voters respond.*lost-quorum.md.*exit 2'
    logs "the log names the missing voters" 1 \
        'no quorum: 1 of 3 voters are connected, without m[23].*m[23]'
    ! is_mainstay || {
        finds "the way out" 'lost for good.*recover --dry-run'
        obey 'lost for good'
        like "the preview" 'm1 goes on from revision' "$(cat "$dir/obeyed")"
    }
    obey 'it is down'
    recovered
    ! is_mainstay || soon "the log has the end" 'no leader' grep 'a problem has ended' "$dir/m1.log"
}

nobody_responds() {
    patient 1
    crash 1
    finds "nobody responds" 'does not respond.* 0 of 16 checks passed.*exit 2' --supervisor=systemd
    obey 'it is down'
    recovered
}

lost_disk() {
    only_mainstay || return
    patient 3
    crash 3
    rm -r "$dir/m3.etcd"
    finds "a member without its data" 'm3 does not respond.*repairs itself.*exit 2'
    obey
    recovered
}

replaced_member() {
    patient 3 $(! is_mainstay || echo --auto-repair=false)
    crash 3
    rm -r "$dir/m3.etcd"
    finds "a member without its data" 'm3 does not respond.*member replace.*exit 2'
    in_vain='systemctl restart' obey 'is lost'
    join 3
    promoted 3
    recovered
}

damaged_store() {
    only_mainstay || return
    patient 3
    # The old store needs no warning only if m3 has committed an entry of a named history.
    for _ in 1 2 3; do until_true 20 eval 'at=3 c put named true >/dev/null'; done
    stop 3
    truncate -s 8192 "$dir"/m3.etcd/member/snap/store/*/data.mdb
    finds "a member with a damaged store" 'm3 does not respond.*repairs itself.*exit 2'
    obey
    finds "the repair is noted" 'NOTE \[health\] m3 was repaired.*exit 0' --verbose
    recovered
}

# -- Members that disagree

different_backups() {
    local id
    cluster 1
    save monday
    c put acknowledged/0 0 >/dev/null
    echo "acknowledged/0 0" >"$dir/acknowledged"
    save tuesday
    stop 1
    rm -r "$dir/m1.etcd"
    initial_cluster 1 2 3
    for id in 1:tuesday 2:tuesday 3:monday; do
        restore ${id#*:} --name m${id%:*} --data-dir "$dir/m${id%:*}.etcd" \
            --initial-cluster "$initial" --initial-advertise-peer-urls "${peers[${id%:*}]}"
    done
    cluster 3
    # With Mainstay, m3 notices the other backup and rejoins, so we change a value instead.
    if is_mainstay; then
        silent "m3 has rejoined"
        stop 3
        like "a value is changed" "changed the value" "$("$bin/jepsen" corrupt "$dir/m3.etcd")"
        start 3
    fi
    finds "different data while idle" \
        'ERROR \[consistency\] m3 has other keys than the majority.*corrupt.md.*exit 2'
    write
    finds "different data under load" \
        'ERROR \[consistency\] m3 has other keys than the majority.*exit 2'
    obey 'does not repair itself'
    is_mainstay || {
        join 3
        promoted 3
    }
    recovered
}

corrupt_alarm() {
    only_mainstay || return
    patient 3 --corrupt-check-time=1s --auto-repair=false
    soon "m3 has a write" acknowledged eval 'at=3 c get acknowledged/1'
    stop 3
    like "a value is changed" "changed the value" "$("$bin/jepsen" corrupt "$dir/m3.etcd")"
    start 3
    finds "the alarm CORRUPT" \
        'rebuild of m3 waits: --auto-repair is off.*alarm CORRUPT is on for m3.*exit 2'
    obey
    recovered
}

flapping_leader() {
    local leader
    through="env ETCD_HEARTBEAT_INTERVAL=30 ETCD_ELECTION_TIMEOUT=300" patient 3
    changes() {
        curl -s "${metrics[1]}/metrics" |
            awk '/^etcd_server_leader_changes_seen_total/ { print $2 }'
    }
    leads() { [[ $(curl -sm 1 "${metrics[$1]}/metrics") == *$'\netcd_server_is_leader 1'* ]]; }
    # Each leader stalls until another one has taken over.
    stall() {
        for leader in 1 2 3; do
            leads $leader || continue
            kill -STOP "${pids[$leader]}"
            until_true 30 eval 'leads $((leader % 3 + 1)) || leads $(((leader + 1) % 3 + 1))'
            kill -CONT "${pids[$leader]}"
        done
        [ "$(changes)" -ge 8 ]
    }
    until_true 90 stall
    finds "a leader that flaps" \
        '^WARNING \[elections\] m. has seen [0-9]+ changes of the leader.*ELECTION_TIMEOUT=[12]000.*exit 1' --skip=disk
    obey 'lengthen the timeouts'
    recovered
}

# -- The membership

moved_member() {
    patient 3
    crash 3
    peers[3]=http://$net.3:$spare_port
    launch 3
    finds "a member that nobody can dial" \
        'm1 cannot reach m3.*m2 cannot reach m3.*member update.*exit 2'
    ! is_mainstay || same "the other direction works" 0 "$(grep -c 'm3 cannot reach' <<<"$got")"
    if is_mainstay; then obey; else PEER_URL=${peers[3]} in_vain=curl obey 'URL is wrong'; fi
    recovered
}

unstarted_member() {
    patient 1
    reserve 2
    until_true 30 c member add m2 --learner --peer-urls="${peers[2]}"
    finds "a member that never started" 'has never started.*exit 1'
    obey 'nobody is going to start it'
    recovered
}

two_voters() {
    patient 2
    finds "two voters" 'an even number.*exit 1'
    reserve 3
    NAME=m3 PEER_URL=${peers[3]} obey
    join 3
    promoted 3
    recovered
}

# -- Space

fill() { head -c 200000 /dev/urandom | c put "$1" >/dev/null 2>&1; }
in_use() { c endpoint status -w json | jq '.[0].Status.dbSizeInUse'; }

nearly_full_quota() {
    patient 1 --quota-backend-bytes 8000000
    # The size grows only when the store commits, so faster puts would overshoot the quota.
    while [ "$(in_use)" -lt 6450000 ] && fill key; do sleep 0.15; done
    finds "a quota that is nearly full" '^WARNING \[quota\].*exit 1'
    obey
    recovered
}

quota_full_of_history() {
    patient 1 --quota-backend-bytes 4000000
    until_true 60 eval '! fill key'
    finds "a full quota" 'alarm NOSPACE is on for m1.*compaction.*exit 2'
    logs "the log names the alarm" 1 'alarm NOSPACE.*at m1'
    logs "the log names the rejected request" 1 'a request failed.*KV/Put.*database space exceeded'
    obey
    recovered
}

quota_full_of_keys() {
    local keys=0
    only_mainstay || return
    through="env ETCD_QUOTA_BACKEND_BYTES=4000000" patient 1
    while fill key$keys; do keys=$((keys + 1)); done
    until_true 30 eval 'c alarm list | grep NOSPACE'
    finds "a full quota" 'alarm NOSPACE is on for m1.*compaction.*exit 2'
    obey
    finds "a full quota without history" 'No old revisions are left.*QUOTA_BACKEND_BYTES=8000000'
    obey 'raise the quota'
    recovered
    like "all keys are there" "^($keys|$((keys + 1)))$" "$(c get --prefix key --keys-only |
        grep -c key)"
}

forgotten_alarm() {
    patient 1
    curl -s "${clients[1]}/v3/maintenance/alarm" \
        -d "{\"action\": \"ACTIVATE\", \"alarm\": \"NOSPACE\", \"memberID\": \"$(printf %u \
            "0x$(id_of 1)")\"}" >/dev/null
    finds "an alarm without a cause" 'alarm NOSPACE.*No store is near its quota.*exit 2'
    obey
    recovered
    like "the history is still there" acknowledged/1 "$(c get acknowledged/1 --rev 2)"
}

# -- Certificates

# age FILE DAYS: replaces FILE with a one-year member certificate that was issued DAYS days ago.
age() {
    cp "$dir/server.key" "$dir/old.key"
    member_cert old --from "$2 days ago" --until "$((365 - $2)) days"
    mv "$dir/old.crt" "$dir/$1"
}

expiring_peer_certificate() {
    use_tls
    patient 1 "${tls[@]}"
    age peer.crt 360
    finds "a certificate of kubeadm" 'kubeadm certs renew etcd-peer' --supervisor=static-pod
    finds "a certificate that expires" 'peer-cert-file of m1 expires in 5d.*exit 1'
    logs "the log names the certificate" 1 'peer-cert-file.*it expires at'
    if is_mainstay; then
        obey
    else ETCD_PEER_CERT_FILE=$dir/peer.crt ETCD_PEER_KEY_FILE=$dir/server.key obey; fi
    recovered
}

expired_server_certificate() {
    use_tls
    patient 1 "${tls[@]}"
    age server.crt 366
    finds "an expired certificate" \
        'ERROR \[certificates\] The certificate in --cert-file of .* expired on.*exit 2' \
        --supervisor=systemd
    ETCD_CERT_FILE=$dir/server.crt ETCD_KEY_FILE=$dir/server.key obey
    recovered
}

expiring_client_certificate() {
    use_tls
    certs client --from "360 days ago" --until "5 days"
    patient 1 "${tls[@]}"
    finds "this client's certificate" '--cert of this client expires in 5d.*exit 1'
    obey
    recovered
}

expiring_ca() {
    use_tls
    certs ca --ca ca --subject "$(openssl x509 -in ca.crt -noout -subject -nameopt compat |
        cut -d= -f2-)" --from "360 days ago" --until "5 days"
    patient 1 "${tls[@]}"
    finds "a CA that expires" \
        '--cacert of this client expires in 5d.*#the-certificate-of-a-ca.*exit 1'
    obey
    recovered
}

# -- Machines

wrong_clock() {
    needs "a wrong clock" faketime && only_mainstay || return
    patient 3
    soon "the doctor's own clock" 'clock of this machine is (89|90|91)s ahead' $(shifted +90) \
        "$mainstayctl" --endpoints="${clients[1]}" doctor
    echo +90 >"$dir/m2.clock"
    crash 2
    through="$(shifted +0 |
        sed 's/FAKETIME=+0//') FAKETIME_TIMESTAMP_FILE=$dir/m2.clock FAKETIME_CACHE_DURATION=1" launch 2
    finds "a member's clock" '^WARNING \[clocks\] The clock of m2 is 90s ahead.*exit 1'
    obey
    recovered
    crash 2
}

few_files() {
    through="prlimit --nofile=512" cluster 1
    write
    soon "JSON with a finding" \
        '"status":"warning".*"check":"files".*"member":"m1".*"runbook":"/usr.*"files":"warning"' \
        doctor -w json
    finds "a low file limit" 'm1 may open only 51[12] files.*LimitNOFILE=65536.*exit 1'
    obey
    recovered
}

# -- Backups

old_backup() {
    patient 1
    finds "no backup" 'No member has sent a backup for at least.*snapshot save.*exit 1' \
        --max-backup-age=1s
    mkdir "my backups"
    save "my backups/a.db"
    touch -d '3 days ago' "my backups/a.db"
    echo new | tee "my backups/"{b.db.part,job.log} >/dev/null
    finds "an old backup" 'newest backup, my backups/a.db, is 3d old.*exit 1' --backups="my backups"
    obey
    recovered --backups="my backups"
}

broken_backup() {
    patient 1
    mkdir backups
    save backups/good.db
    touch -d '1 hour ago' backups/good.db
    head -c -32 backups/good.db >backups/new.db
    finds "a backup without its end" 'new.db, has no checksum.*exit 2' --backups=backups
    sed 's/acknowledged/Acknowledged/' backups/good.db >backups/new.db
    finds "a damaged backup" 'new.db, does not match its checksum.*exit 2' --backups=backups
    echo "Error: context deadline exceeded" >backups/new.db
    finds "an error message as a backup" \
        '^ERROR \[backup\] The newest backup, backups/new.db, is not a complete backup.*exit 2' \
        --backups=backups
    obey
    recovered --backups=backups
}

foreign_backup() {
    # This cluster has the same URLs, and so the same ids.
    cluster 1
    c put staging 1 >/dev/null
    save twin.db
    stop 1
    rm -r "$dir/m1.etcd"
    initial_cluster 2
    start 2
    at=2 save other.db
    stop 2
    patient 1
    finds "another cluster's backup" \
        'is not one of this cluster: it has none of its members.*exit 2' --backups=other.db
    finds "the backup of a cluster with the same ids" \
        'is not one of this cluster: its last write.*exit 2' --backups=twin.db
    obey
    recovered --backups=twin.db
    like "the other backup is kept" '^[0-9a-f]+, 2, 1,' \
        "$("$mainstayutl" snapshot status twin.db.[0-9]*)"
}

# -- Faults that the doctor reports but can't cure

split_cluster() {
    local id
    cluster 1
    save backup.db
    stop 1
    rm -r "$dir/m1.etcd"
    for id in 1 2 3; do restore backup.db --data-dir "$dir/m$id.etcd"; done
    cluster 3
    ! is_mainstay || finds "a restore without the flags" \
        'cluster of m1 lacks 2 of the members.*recover --dry-run.*split-cluster.md.*exit 2'
    finds "three clusters with one id" \
        "${clients[2]} belongs to another cluster.*${clients[3]} belongs to another.*exit 2" \
        --endpoints="${clients[2]},${clients[3]}"
}

forced_cluster() {
    cluster 3
    # m3 would refuse the flag beside a running cluster. Move it to another port, because the others
    # would exit on learning that it has removed them.
    stop 1 2 3
    start 3 --force-new-cluster --listen-peer-urls "http://$net.3:$spare_port"
    launch 2
    start 1
    finds "a forced cluster beside the old one" "${clients[3]} belongs to another cluster.*exit 2"
    same "nothing restarts or replaces it" "" \
        "$(grep -E 'systemctl restart|member replace' <<<"$got")"
}

unchecked() {
    cluster 1
    finds "what was skipped" \
        'SKIPPED \[backup\].*SKIPPED \[clocks\]|SKIPPED \[clocks\].*SKIPPED \[backup\]' --verbose \
        --skip=clocks
    like "the summary" 'No problem found. [0-9]+ of 16 checks passed, [0-9] skipped.*exit 0' "$got"
    save backup.db
    gzip backup.db
    finds "a check that could not run" \
        '^UNKNOWN \[backup\].*compressed.*examination is incomplete.*1 could not run.*exit 3' \
        --backups=backup.db.gz
    soon "the same as JSON" '^\{"status":"unknown","findings":\[\].*"backup":"unknown"' doctor \
        -w json --backups=backup.db.gz
}

lost_certificate() {
    only_mainstay || return
    use_tls
    cluster 1 "${tls[@]}"
    rm "$dir/peer.crt"
    finds "a lost certificate" \
        'peer-cert-file of m1 cannot be read.*kubeadm init phase certs etcd-peer.*exit 2' \
        --supervisor=static-pod
    logs "the log names the file" 1 'new connections fail: open .*peer.crt'
    c --cert="$dir/foreign.crt" --key="$dir/foreign.key" --command-timeout=1s get a >/dev/null 2>&1
    logs "the log names a rejected certificate" 1 'rejected connection on client endpoint'
}

slow_disk() {
    strace -o /dev/null true 2>/dev/null || {
        skip "a slow disk" "strace does not work here"
        return
    }
    cluster 3
    delay() {
        through="strace -D -f --seccomp-bpf -o /dev/null -e trace=fdatasync -e inject=fdatasync:delay_enter=$1" launch 3
    }
    crash 3
    delay 200ms
    finds "a slow disk" \
        'WARNING \[disk\] The disk of m3 takes [2-4][0-9][0-9]ms for a sync.*ionice' \
        --election-timeout=1s
    is_mainstay || return
    # The fsync must outlast the case. Between two shorter ones, the doctor would report a slow disk
    # rather than a hung one.
    crash 3
    delay 600s:when=30+
    finds "a disk that hangs" 'ERROR \[disk\] The disk of m3 has not finished a write'
    logs "the log names the disk" 3 'slow disk of the log'
    # Kill strace too, or the member would linger until the injected delay is over.
    kill -KILL "${pids[3]}" $(awk '$1 == "TracerPid:" && $2 > 0 { print $2 }' \
        "/proc/${pids[3]}/status")
}

only_grpc() {
    [[ $("$server" --help 2>&1) == *listen-client-http-urls* ]] || {
        skip "a port without HTTP" "the server is too old"
        return
    }
    cluster 1 --listen-client-http-urls "http://$net.1:$spare_port" --bcrypt-cost 4
    {
        c user add root:sesame
        c role add root
        c user grant-role root root
        c auth enable
    } >/dev/null
    finds "a wrong password" 'does not accept this user.*exit 2' --user=root:wrong
    finds "no metrics" 'm1 serves no metrics.*--user=root doctor --metrics-endpoints.*exit 1' \
        --user=root:sesame
    same "the password stays secret" 0 "$(grep -c sesame <<<"$got")"
    silent "metrics from another port" --user=root:sesame --metrics-endpoints="${metrics[1]}"
}

no_quorum_to_authenticate() {
    cluster 2 --bcrypt-cost 4
    {
        c user add root:sesame
        c role add root
        c user grant-role root root
        c auth enable
    } >/dev/null
    crash 2
    finds "no quorum to authenticate" 'runs, but has no leader.*lost-quorum.md.*exit 2' \
        --user=root:sesame
}

etcd_with_different_backups() {
    server=$etcd
    different_backups
}
etcd_with_a_full_quota() {
    server=$etcd
    quota_full_of_history
}

cured=(flapping_leader frozen_member crashed_member lost_disk different_backups two_voters
    wrong_clock lost_quorum damaged_store corrupt_alarm
    moved_member nobody_responds unstarted_member nearly_full_quota quota_full_of_history
    quota_full_of_keys forgotten_alarm few_files
    expiring_peer_certificate expired_server_certificate expiring_client_certificate expiring_ca
    old_backup broken_backup foreign_backup
    replaced_member etcd_with_different_backups etcd_with_a_full_quota)
named=(slow_disk split_cluster forced_cluster unchecked lost_certificate only_grpc
    no_quorum_to_authenticate)

# Run 12 cases at a time. With more, the members would starve each other of CPU, and the doctor
# would rightly report that.
left=(${ONLY:-${cured[@]} ${named[@]}}) result=0
for ((first = 0; first < ${#left[@]}; first += 12)); do ONLY= cases "${left[@]:first:12}" ||
    result=1; done
exit $result
