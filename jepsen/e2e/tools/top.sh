#!/usr/bin/env bash
# Tests `mainstayctl top` (in tmux) and the status page with one member, three members, a dead
# member, an alarm, diverged data and a flapping leader.
#
# SCREENSHOTS=DIR saves the terminal at 80 and 160 columns, and light and dark Chromium screenshots
# of the page.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
with_page=$(! is_mainstay || echo --enable-status-page)

t() { LC_ALL=C.UTF-8 tmux -f /dev/null -L "top-$net" "$@"; }
screen() { t capture-pane -p -t "w$1"; }
open() {
    # The whole output of stty would scroll away if tmux is late to report a new width.
    local w modes="stty -a | grep -owE -e '-?(icanon|echo)' | xargs"
    for w in 80 160; do t new-session -d -s "w$w" -x $w -y 24 "'$mainstayctl' --endpoints=${clients[1]} top --interval=1s; echo exit \$?; $modes; sleep 60"; done
}
page() { curl -s "${metrics[1]}/status" "$@"; }

# shows NAME REGEX-FOR-TOP REGEX-FOR-THE-PAGE
shows() {
    local width colors
    for width in 80 160; do soon "$1, $width columns" "$2" screen $width; done
    [ -z "$with_page" ] || soon "$1, the page" "$3" page
    [ -n "${SCREENSHOTS:-}" ] || return 0
    for width in 80 160; do t capture-pane -peN -t "w$width" >"$SCREENSHOTS/$1-$width.txt"; done
    [ -z "$with_page" ] || for colors in dark:0 light:1; do
        chromium --headless --disable-gpu --disable-quic --no-first-run \
            --disable-background-networking --disable-component-update \
            --disable-sync $([ "$(id -u)" != 0 ] || echo --no-sandbox) \
            --user-data-dir="$dir/browser" --window-size=1200,800 \
            --blink-settings=preferredColorScheme=${colors#*:} \
            --screenshot="$SCREENSHOTS/$1-${colors%:*}.png" \
            "${metrics[1]}/status" >/dev/null 2>&1
    done
}

# One namespace gets the most writes, and another one the most bytes.
writes() {
    local i large
    large=$(printf '%05000d' 0)
    for i in {1..1000}; do
        lines "" "put /registry/pods/wild/"{a,b,c,d}" $i" \
            "put /registry/configmaps/large/m $large" "put /<b>/k v" "" "" |
            timeout 10 "$mainstayctl" --endpoints="$(endpoint)" "${access[@]}" txn
        c get /registry/pods/wild/a
        sleep 0.2
    done >/dev/null 2>&1
}

one_member() {
    cluster 1 $with_page --quota-backend-bytes 20000000
    {
        c lease grant 600
        c lease grant 600
    } >/dev/null
    writes &
    open
    shows one 'leader m1.*keys +6 +leases +2 .*HEALTHY.*m1 +leader.*pods/wild/' \
        'Healthy.*Keys</td><td>6<.*Leases</td><td>2<.*pods/wild/.*/&lt;b&gt;/'
    soon "the budget and its heaviest client" \
        'budget [0-9.]+ ?[kKM]i?B of .* at m1 +heaviest client 127' screen 80
    t send-keys -t w80 s
    soon "sorted by bytes" 'by bytes.*configmaps/large/.*pods/wild/' screen 80
    soon "one view of one prefix" 'pods/wild/' c top --once --prefix=/registry/pods/
    same "other prefixes are left out" 0 "$(grep -c configmaps <<<"$got")"
    for _ in {1..100}; do
        # On a busy machine, a put can also time out.
        [[ $(head -c 1000000 /dev/urandom | c put /blobs/b 2>&1) != *"space exceeded"* ]] || break
    done
    shows alarm 'ALARM +NOSPACE at m1.*QUOTA' 'Alarm NOSPACE at m1'
    t pipe-pane -t w80 "cat >'$dir/drawn'"
    t resize-window -t w80 -x 5 -y 3
    soon "a tiny terminal is cleared and drawn anew" '\[2J' cat -v "$dir/drawn"
    t resize-window -t w80 -x 80 -y 24
    t send-keys -t w80 q
    soon "q ends it, and the terminal is as before" 'exit 0.*[^-]icanon echo' screen 80
    t kill-server
}

three_members() {
    cluster 3 $with_page
    writes &
    open
    shows three 'members +3/3.*HEALTHY.*m1 .*m2 .*m3 .*pods/wild/' \
        'Healthy.*m2.*connected for.*m3.*connected for.*pods/wild/'
    crash 3
    shows dead 'leader m[12].*members +2/3.*DOWN +m3: .*pods/wild/' 'm3 is not connected'
    crash 2
    shows leaderless 'leader none.*NO LEADER' 'has no leader'
    crash 1
    soon "nobody responds" 'DOWN +m1' screen 80
    launch 1
    launch 2
    launch 3
    soon "all are back" 'members +3/3.*HEALTHY.*pods/wild/' screen 80
    t send-keys -t w80 C-c
    soon "Ctrl-C ends it" 'exit 0' screen 80
    t kill-server
}

# unwell WHAT REGEX-FOR-TOP REGEX-FOR-THE-PAGE
unwell() {
    soon "$1" "$2" c top --interval=200ms
    same "$1: top does not call it healthy" 0 "$(grep -c HEALTHY <<<"$got")"
    [ -z "$with_page" ] || {
        soon "$1, the page" "$3" page
        same "$1: nor does the page" 0 "$(grep -c Healthy <<<"$got")"
    }
}

different_data() {
    local id backup=old
    cluster 1
    {
        c snapshot save old
        c put a b
        c snapshot save new
    } >/dev/null 2>&1
    stop 1
    rm -r "$dir/m1.etcd"
    initial_cluster 1 2 3
    for id in 1 2 3; do
        "$(is_mainstay && echo "$mainstayutl" || echo "$etcdutl")" snapshot restore $backup \
            --name m$id --data-dir "$dir/m$id.etcd" \
            --initial-cluster "$initial" --initial-advertise-peer-urls "${peers[$id]}"
        backup=new
    done >/dev/null 2>&1
    cluster 3 $with_page
    # With etcd, m1 only lacks the last write, so all hashes at its own revision are equal. With
    # Mainstay, it notices the other backup and rejoins, so we change a value instead.
    if is_mainstay; then
        soon "m1 has rejoined" 'HEALTHY.*m1 was repaired' c top --interval=200ms
        stop 1
        like "a value is changed" "changed the value" "$("$bin/jepsen" corrupt "$dir/m1.etcd")"
        start 1
    fi
    unwell "different data" 'DIFFERENT DATA +m1 has other keys' \
        'm1 has other keys than the majority'
    [ -z "$with_page" ] || soon "the page of another member" 'm1 has other keys' curl \
        -s "${metrics[2]}/status"
}

flapping_leader() {
    local id
    cluster 3 $with_page
    for id in $(for _ in 1 2 3; do c member list | cut -d, -f1; done); do
        until_true 30 c --endpoints="${clients[2]},${clients[3]}" move-leader "$id"
    done
    unwell "a leader that flaps" 'ELECTIONS +m1 has seen [0-9]+ changes of the leader' \
        'm1 has seen [0-9]+ changes of the leader'
}

guarded_page() {
    [ -n "$with_page" ] || return 0
    use_tls
    cluster 1 "${tls[@]}" --bcrypt-cost 4
    local name trusted=(--cacert "$dir/ca.crt" --cert "$dir/client.crt" --key "$dir/client.key")
    same "no page without the flag" "404 page not found" "$(page "${trusted[@]}")"
    crash 1
    start 1 --enable-status-page
    writes &
    soon "the page over TLS" 'pods/wild/' page "${trusted[@]}"
    like "the root leads to the page" '<h1>Mainstay' "$(curl -sL "${trusted[@]}" "${metrics[1]}/")"
    same "no page without a certificate" "" "$(page --cacert "$dir/ca.crt")"
    same "the page is read-only" 405 "$(page "${trusted[@]}" -X POST -w '%{http_code}')"
    soon "top over TLS" 'HEALTHY' c top --metrics-endpoints="${metrics[1]}"
    got=$(curl -s "${trusted[@]}" "${clients[1]}/metrics")
    for name in mainstay_version mainstay_leases mainstay_election_timeout_seconds \
        mainstay_disk_wait_seconds mainstay_time_seconds \
        mainstay_memory_budget_bytes mainstay_memory_used_bytes mainstay_memory_waits_total \
        mainstay_memory_rejections_total mainstay_memory_client_bytes \
        mainstay_memory_rejected_recently mainstay_revocations_lost \
        mainstay_leader_changes_recent mainstay_initial_members_absent mainstay_flag_info \
        mainstay_backup_last_timestamp_seconds mainstay_certificate_not_before_seconds \
        mainstay_certificate_not_after_seconds; do
        like "the metric $name" $'\n'"${name}[ {]" "$got"
    done
    {
        c user add root:x
        c role add root
        c user grant-role root root
        c auth enable
    } >/dev/null
    soon "with authentication, the page has no keys" 'prefixes are hidden' page "${trusted[@]}"
    same "none at all" 0 "$(grep -c registry <<<"$got")"
}

cases one_member three_members different_data flapping_leader guarded_page
