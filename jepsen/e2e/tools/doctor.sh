#!/usr/bin/env bash
# Causes faults in real clusters. `mainstayctl doctor` must find each one and name its remedy, and must be silent afterwards.
# Where the remedy is a command of mainstayctl or openssl, the script runs it as printed. With Mainstay, the members' logs must
# name the fault too. SERVER may be an etcd, and SHOW=1 prints the reports.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
PATH=$bin:$PATH

doctor() { c doctor "$@"; echo "exit $?"; }
finds() { soon "$1" "$2" doctor "${@:3}"; [ -z "${SHOW:-}" ] || printf '### %s\n%s\n' "$1" "$got"; }
silent() { soon "$1" '^exit 0$' doctor "${@:2}"; }
# obey REGEX: runs the matching commands of the last report.
obey() {
    local commands
    commands=$(sed -n 's/^    \$ //p' <<<"$got" | grep -E "$1" | awk '!seen[$0]++')
    like "the commands '$commands' work" 'obeyed$' "$(cd "$dir" && bash -ec "${commands:-false}" 2>&1 && echo obeyed)"
}
# logs WHAT MEMBER REGEX: a warning of Mainstay must match, and say since when the problem exists.
logs() { local got; ! is_mainstay || soon "$1" '"since":"20' grep -E "\"level\":\"warn\".*$3" "$dir/m$2.log"; }

dead_members() {
    cluster 3
    silent "a healthy cluster"
    soon "JSON without findings" '^\{"status":"ok","findings":\[\]' doctor -w json
    crash 3
    finds "a dead member" 'ERROR \[health\] m3 does not respond.*systemctl restart.*member replace [0-9a-f]+.*exit 2'
    finds "a dead static pod" 'm3 does not respond.*tail -n 50 /var/log/pods.*mv /etc/kubernetes/manifests/etcd.yaml' --supervisor=static-pod
    logs "the log names the peer" 1 'prober detected unhealthy status'
    crash 2
    finds "no quorum" 'no leader. 1 of 3 voters respond.*systemctl start.*--force-new-cluster.*member add.*exit 2'
    logs "the log names the missing voters" 1 'no quorum: 1 of 3 voters are connected, without m[23].*m[23]'
    launch 2; launch 3
    silent "the members are back"
    ! is_mainstay || soon "the log has the end" 'no leader' grep 'a problem has ended' "$dir/m1.log"
}

one_direction() {
    cluster 3
    crash 3; launch 3 --listen-peer-urls "http://$net.3:$spare_port"
    finds "a member that nobody can dial" 'm1 cannot reach m3.*m2 cannot reach m3.*member update.*exit 2'
    ! is_mainstay || same "the other direction works" 0 "$(grep -c 'm3 cannot reach' <<<"$got")"
    got=${got//=URL/=http://$net.3:$spare_port} obey 'member update'
    silent "the URL is right"
    reserve 4
    until_true 30 c member add m4 --learner --peer-urls="${peers[4]}"
    finds "a member that never started" 'has never started.*member remove.*exit 1'
    obey 'member remove'
    silent "it is removed"
}

full_quota() {
    cluster 1 --quota-backend-bytes 16000000
    write() { head -c 500000 /dev/zero | tr '\0' v | c put key >/dev/null 2>&1; }
    size() { c endpoint status -w json | jq '.[0].Status.dbSizeInUse'; }
    while [ "$(size)" -lt 13000000 ] && write; do sleep 0.15; done
    finds "a quota that is nearly full" 'WARNING \[quota\].*compaction --physical [0-9]+'
    for _ in {1..100}; do write || break; done
    finds "a full quota" 'alarm NOSPACE is on for m1.*compaction.*exit 2'
    logs "the log names the alarm" 1 'alarm NOSPACE.*at m1'
    logs "the log names the rejected request" 1 'a request failed.*KV/Put.*database space exceeded'
    if is_mainstay; then obey compaction; else obey 'compaction|defrag|disarm'; fi
    silent "there is room again"
}

old_certificates() {
    use_tls
    cluster 1 "${tls[@]}"
    silent "fresh certificates"
    # age FILE DAYS: the certificate was made that many days ago, for a year.
    age() { member_cert old --from "$2 days ago" --until "$((365 - $2)) days"; cp "$dir/old.crt" "$dir/$1"; }
    cp "$dir/server.key" "$dir/old.key"
    age peer.crt 360
    finds "a certificate that expires" 'peer-cert-file of m1 expires in 5d.*kubeadm certs renew etcd-peer.*exit 1'
    logs "the log names the certificate" 1 'peer-cert-file.*it expires at'
    obey openssl; mv "$dir/new.crt" "$dir/peer.crt"
    age server.crt 366
    finds "an expired certificate" 'ERROR \[certificates\] The certificate in --cert-file of .* expired on.*renew etcd-server.*exit 2'
    obey openssl; mv "$dir/new.crt" "$dir/server.crt"
    silent "the certificates are renewed"
}

lost_certificate() {
    is_mainstay || { skip "a lost certificate" "etcd does not report it"; return; }
    use_tls
    cluster 1 "${tls[@]}"
    rm "$dir/peer.crt"
    finds "a lost certificate" 'peer-cert-file of m1 cannot be read.*kubeadm init phase certs etcd-peer.*exit 2'
    logs "the log names the file" 1 'new connections fail: open .*peer.crt'
    c --cert="$dir/foreign.crt" --key="$dir/foreign.key" --command-timeout=1s get a >/dev/null 2>&1
    logs "the log names a rejected certificate" 1 'rejected connection on client endpoint'
}

wrong_clock() {
    needs "a wrong clock" faketime || return
    cluster 3
    soon "the doctor's own clock" 'clock of this machine is (89|90|91)s ahead' $(shifted +90) "$mainstayctl" --endpoints="${clients[1]}" doctor
    is_mainstay || { skip "a member's clock" "faketime has no effect on Go"; return; }
    crash 2; through=$(shifted +90) launch 2
    finds "a member's clock" '^WARNING \[clocks\] The clock of m2 is 90s ahead.*timedatectl set-ntp true.*exit 1'
    silent "a check that is left out" --skip=clocks
    crash 2
}

slow_disk() {
    strace -o /dev/null true 2>/dev/null || { skip "a slow disk" "strace does not work here"; return; }
    cluster 3
    delay() { through="strace -D -f --seccomp-bpf -o /dev/null -e trace=fdatasync -e inject=fdatasync:delay_enter=$1" launch 3; }
    crash 3; delay 200ms
    finds "a slow disk" 'WARNING \[disk\] The disk of m3 takes [2-4][0-9][0-9]ms for a sync.*ionice' --election-timeout=1s
    is_mainstay || return
    # The sync must outlast the case. Between two shorter ones, the doctor would report a slow disk instead.
    crash 3; delay 600s:when=30+
    finds "a disk that hangs" 'ERROR \[disk\] The disk of m3 has not finished a write'
    logs "the log names the disk" 3 'slow disk of the log'
    # The killed member would linger until strace has ended the delay.
    kill -KILL "${pids[3]}" $(awk '$1 == "TracerPid:" && $2 > 0 { print $2 }' "/proc/${pids[3]}/status")
}

few_files() {
    through="prlimit --nofile=512" cluster 1
    finds "a low file limit" 'm1 may open only 51[12] files.*LimitNOFILE=65536.*exit 1'
    soon "JSON with a finding" '"status":"warning".*"check":"files".*"command":"systemctl edit' doctor -w json
    initial_cluster 2; launch 2
    finds "two clusters" 'belongs to another cluster.*member list.*exit 2' --endpoints="${clients[2]}"
}

old_backup() {
    cluster 1
    soon "what was not checked" 'Not checked \[backup\].*No problem found' doctor --verbose
    finds "no backup" 'No member has sent a backup for at least.*snapshot save.*exit 1' --max-backup-age=1s
    mkdir "$dir/my backups"
    echo old >"$dir/my backups/a.db"; touch -d '3 days ago' "$dir/my backups/a.db"; echo new >"$dir/my backups/b.db.part"
    finds "an old backup" 'newest backup at .* is 3d old.*exit 1' --backups="$dir/my backups"
    obey 'snapshot save'
    silent "a new backup" --backups="$dir/my backups"
    ! is_mainstay || soon "the member remembers it" '^No problem found' doctor --verbose
}

only_grpc() {
    [[ $("$server" --help 2>&1) == *listen-client-http-urls* ]] || { skip "a port without HTTP" "the server is too old"; return; }
    cluster 1 --listen-client-http-urls "http://$net.1:$spare_port" --bcrypt-cost 4
    { c user add root:sesame; c role add root; c user grant-role root root; c auth enable; } >/dev/null
    finds "a wrong password" 'does not accept this user.*exit 2' --user=root:wrong
    finds "no metrics" 'm1 serves no metrics.*--user=root doctor --metrics-endpoints.*exit 1' --user=root:sesame
    same "the password stays secret" 0 "$(grep -c sesame <<<"$got")"
    silent "metrics from another port" --user=root:sesame --metrics-endpoints="${metrics[1]}"
}

no_quorum_to_authenticate() {
    cluster 2 --bcrypt-cost 4
    finds "two voters" 'an even number.*member add'
    { c user add root:sesame; c role add root; c user grant-role root root; c auth enable; } >/dev/null
    crash 2
    finds "no quorum to authenticate" 'runs, but has no leader.*systemctl start.*exit 2' --user=root:sesame
}

cases no_quorum_to_authenticate dead_members one_direction full_quota old_certificates lost_certificate wrong_clock slow_disk few_files old_backup only_grpc
