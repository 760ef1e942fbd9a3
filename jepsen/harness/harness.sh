# The harness of the shell tests: checks, free ports, and members that run as real processes.
#
# A test sources this file, calls `setup "$@"`, and ends with `verdict`. It is run as `TEST [DIR]`,
# where DIR contains Mainstay's binaries (default: target/release). Environment variables:
#   SERVER=PROGRAM    tests another server, such as etcd
#   ETCDCTL=PROGRAM   overrides the etcdctl from scripts/etcd
#   NO_SKIP=1         turns each skipped check into a failure
#   KEEP=1            keeps the test's directory with its logs

repository=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
checks=0 failures=0 skipped=0

# -- Checks

# same WHAT EXPECTED GOT: the strings must be equal.
same() {
    checks=$((checks + 1))
    [ "$3" = "$2" ] || fail "$1" "$2" "$3"
}
# like WHAT REGEX GOT: an extended regular expression must match.
like() {
    checks=$((checks + 1))
    [[ $3 =~ $2 ]] || fail "$1" "~ $2" "$3"
}
# soon WHAT REGEX COMMAND…: retries the command for up to 30 s until its output matches. Leaves the
# last output in $got. $soon_seconds sets another limit.
soon() {
    local what=$1 regex=$2 end=$((SECONDS + ${soon_seconds:-30}))
    shift 2
    until
        got=$("$@" 2>&1)
        [[ $got =~ $regex ]] || [ $SECONDS -ge $end ]
    do sleep 0.3; done
    like "$what" "$regex" "$got"
}
fail() {
    failures=$((failures + 1))
    printf 'FAILED: %s\n  expected: %q\n  got:      %q\n' "$1" "$2" "$3"
}
# die WHAT: aborts the test, printing the end of each log.
die() {
    echo "FAILED: $1"
    tail -n 3 "$dir"/*.log | cut -c1-400
    exit 1
}
# skip WHAT WHY
skip() {
    if [ -n "${NO_SKIP:-}" ]; then
        same "$1" "no skip" "a skip, because $2"
        return 0
    fi
    skipped=$((skipped + 1))
    printf '!!! SKIPPED: %s because %s\n' "$1" "$2"
}
# needs WHAT TOOL…: skips WHAT and returns an error if a tool is missing.
needs() {
    local tool
    for tool in "${@:2}"; do command -v "$tool" >/dev/null || {
        skip "$1" "$tool is not installed"
        return 1
    }; done
}
# verdict [NOTE]: prints the last line of a test, and returns its exit code.
verdict() {
    printf '%s of %s checks passed' $((checks - failures)) "$checks"
    [ "$skipped" = 0 ] || printf ', %s skipped' "$skipped"
    printf '%s\n' "${1:+ ($1)}"
    [ "$failures" = 0 ]
}
lines() { printf '%s\n' "$@"; }
# until_true SECONDS COMMAND…: repeats a command until it succeeds, for at most this many seconds.
until_true() {
    local end=$((SECONDS + $1))
    shift
    until "$@" >/dev/null 2>&1; do
        [ $SECONDS -lt $end ] || return 1
        sleep 0.1
    done
}

# -- The test's environment

# setup [DIR]: locates the binaries and changes to a new temporary directory, $dir. On exit, all
# background jobs are killed and $dir is removed.
setup() {
    script=$(realpath "$0")
    here=$(dirname "$script")
    bin=$(realpath -e "${1:-$repository/target/release}") &&
        reference=$("$repository/scripts/etcd") || exit 2
    server=$(realpath -e "${SERVER:-$bin/mainstay}") || exit 2
    mainstayctl=$bin/mainstayctl mainstayutl=$bin/mainstayutl
    etcd=$reference/etcd etcdctl=${ETCDCTL:-$reference/etcdctl} etcdutl=$reference/etcdutl
    dir=$(mktemp -d) && cd "$dir" || exit 2
    owner=$BASHPID
    trap cleanup EXIT
    export TAKEN_PORTS=${TAKEN_PORTS:-$dir/ports}
    mkdir -p "$TAKEN_PORTS"
}
cleanup() {
    # A subshell that is killed right after it forks may still have its parent's EXIT trap, and must
    # not clean up for the parent.
    [ "$BASHPID" = "$owner" ] || return
    exec 2>/dev/null
    kill -KILL $(jobs -p)
    wait
    awk -v below="$dir/" 'index($2, below) == 1 { print $2 }' /proc/mounts | xargs -r umount --lazy
    if [ -n "${KEEP:-}" ]; then echo "kept $dir"; else rm -rf "$dir"; fi
}
# isolate: reruns the test in new network and mount namespaces. Call it right after `setup`.
isolate() {
    if [ -n "${ISOLATED:-}" ]; then
        ip link set lo up
        return
    fi
    unshare --mount --net true 2>/dev/null || {
        skip "${script##*/}" "this user may not create namespaces"
        verdict
        exit
    }
    ISOLATED=1 unshare --mount --net "$script" "$bin"
    exit
}
is_mainstay() { [[ $("$server" --help 2>&1) == *serving-threads* ]]; }
# certs [NAME OPTION…]: makes certificates in $dir. See jepsen/harness/certs.
certs() {
    "$repository/jepsen/harness/certs" "$dir" "$@" >/dev/null || die "jepsen/harness/certs $*"
}

# take_port PORT: reserves a port, or fails if it is taken. Probing alone isn't enough, because
# another test's server doesn't listen before it starts or while it restarts, so concurrent tests
# also record their ports in the directory $TAKEN_PORTS.
take_port() { ! (: >"/dev/tcp/127.0.0.1/$1") && mkdir "$TAKEN_PORTS/$1"; } 2>/dev/null
# free_port: reserves and prints a port below the kernel's ephemeral range.
free_port() {
    local port
    for _ in {1..1000}; do
        port=$((20000 + RANDOM % 12000))
        # Beside an etcd, Mainstay also listens at its --switch-port-offset.
        take_port $port && take_port $((port + 113)) && echo $port && return
    done
    echo "there is no free port" >&2
    return 1
}

# -- Members
#
# A member's ID is either a number or a word. Numbered members form the test's cluster (member 2 is
# named m2), whereas a word names a standalone single-member cluster. Each member keeps its data in
# $dir/NAME.etcd and its ports across restarts. $dir/NAME.log is the log since its last start, and
# $dir/NAME.old.log collects the earlier ones.
#
# Where the ID is optional, it defaults to the current member: the one most recently launched or
# selected with `use`.

declare -A clients=() peers=() metrics=() pids=()
initial= cluster_flags=() access=()

name_of() { if [[ $1 == [0-9]* ]]; then echo "m$1"; else echo "$1"; fi; }
# use ID: makes a member the current one, and sets $client, $peer and $pid to its URLs and PID.
use() { member=$1 client=${clients[$1]:-} peer=${peers[$1]:-} pid=${pids[$1]:-}; }
# e ARGUMENT… runs etcdctl, and c ARGUMENT… runs mainstayctl. They use member $at, or else $client.
e() { "$etcdctl" --command-timeout 10s --dial-timeout 10s --endpoints "$(endpoint)" "${access[@]}" \
    "$@"; }
c() { "$mainstayctl" --endpoints="$(endpoint)" "${access[@]}" "$@"; }
endpoint() { if [ -n "${at:-}" ]; then echo "${clients[$at]}"; else echo "$client"; fi; }

# reserve ID…: allocates URLs for the members that have none yet. $scheme and $peer_scheme default
# to http. If $net is set, member N gets the address $net.N. If $with_metrics is set, each member
# also gets a metrics URL.
reserve() {
    local id host=127.0.0.1
    for id; do
        [ -z "${net:-}" ] || host=$net.$id
        : "${clients[$id]:=${scheme:-http}://$host:$(free_port)}" \
            "${peers[$id]:=${peer_scheme:-${scheme:-http}}://$host:$(free_port)}"
        [ -z "${with_metrics:-}" ] || : "${metrics[$id]:=${scheme:-http}://$host:$(free_port)}"
    done
}
# initial_cluster ID…: sets $initial, the --initial-cluster of all numbered members.
initial_cluster() {
    local id
    reserve "$@"
    initial=
    for id; do initial+=${initial:+,}m$id=${peers[$id]}; done
}
# spawn ID COMMAND…: runs any command in the background, and tracks it like a member.
spawn() {
    local log
    log=$dir/$(name_of "$1")
    [ ! -e "$log.log" ] || cat "$log.log" >>"$log.old.log"
    : >"$log.log"
    "${@:2}" >>"$log.log" 2>&1 &
    pids[$1]=$!
    use "$1"
}
# launch ID FLAG…: starts $server without waiting for it. The flags override the harness's own.
# $through is an optional command prefix, such as `setpriv …`.
launch() {
    local id=$1 name own
    shift
    name=$(name_of "$id")
    reserve "$id"
    if [ "$name" = "$id" ]; then
        own=(--initial-cluster "$name=${peers[$id]}" "$@")
    else own=(${initial:+--initial-cluster "$initial"} "${cluster_flags[@]}" "$@"); fi
    clients[$id]=http://${clients[$id]#*://}
    [[ " ${own[*]} " != *" --cert-file "* && " ${own[*]} " != *" --auto-tls "* ]] ||
        clients[$id]=https://${clients[$id]#*://}
    spawn "$id" ${through:-} "$server" --name "$name" --data-dir "$dir/$name.etcd" \
        --listen-client-urls "${clients[$id]}" --advertise-client-urls "${clients[$id]}" \
        --listen-peer-urls "${peers[$id]}" --initial-advertise-peer-urls "${peers[$id]}" \
        ${metrics[$id]:+--listen-metrics-urls "${metrics[$id]}"} "${own[@]}"
}
# ready [ID]: waits up to two minutes for a member to serve, and fails if it exits first. We watch
# the log, because that also works for etcd and needs no certificate or password.
ready() {
    local id=${1:-$member} announced
    announced=(grep -q 'ready to serve client requests' "$dir/$(name_of "$id").log")
    until_true 120 eval '"${announced[@]}" || ! alive "$id"'
    "${announced[@]}"
}
# await ID…: aborts the test unless all these members become ready.
await() {
    local id
    for id; do ready "$id" || die "member $id does not serve"; done
}
# start ID FLAG…: starts a member, and waits until it serves.
start() {
    launch "$@"
    await "$1"
}
# cluster SIZE FLAG…: starts members 1 to SIZE, and waits until they serve. They keep the flags
# across restarts.
cluster() {
    local id ids
    ids=$(seq "$1") cluster_flags=("${@:2}")
    initial_cluster $ids
    for id in $ids; do launch "$id"; done
    await $ids
    use 1
}

alive() { kill -0 "${pids[${1:-$member}]}"; } 2>/dev/null
# ended [ID]: waits for a member to exit, and sets $code to its exit code (128 + N for signal N).
# After a minute, records a failure and kills it.
ended() {
    local id=${1:-$member}
    until_true 60 eval '! alive "$id"' || {
        fail "member $id ends" "an end" "a running process"
        kill -KILL "${pids[$id]}"
    }
    wait "${pids[$id]}"
    code=$?
    # A killed process leaves libfaketime's shared memory files behind, which would break a later
    # process with the same PID.
    rm -f /dev/shm/*faketime_s?m_"${pids[$id]}"
    unset "pids[$id]"
} 2>/dev/null
# stop_with SIGNAL [ID…]: signals all these members, and then waits for them to exit.
stop_with() {
    local id signal=$1
    shift
    for id in "${@:-$member}"; do kill -"$signal" "${pids[$id]}"; done
    for id in "${@:-$member}"; do ended "$id"; done
} 2>/dev/null
stop() { stop_with TERM "$@"; }
crash() { stop_with KILL "$@"; }

# has_stored ID REGEX: succeeds if the member's `data.mdb` has matching bytes. The store lags behind
# the WAL, and no request shows how far.
has_stored() { LC_ALL=C grep -qaE "$2" "$dir/$(name_of "$1")".etcd/member/snap/store/*/data.mdb; }

# rejects WHAT CODE REGEX FLAG…: checks that a server refuses to start with these flags, exiting
# with CODE and a message that matches REGEX.
rejects() {
    local member client peer pid
    launch rejected "${@:4}"
    if ready || alive; then
        same "$1" "a rejection" "a running server"
        crash
        return
    fi
    ended
    same "$1: exit code" "$2" "$code"
    like "$1" "$3" "$(cat "$dir/rejected.log")"
}

# -- Tests with several cases

# cases FUNCTION…: runs the cases concurrently, since they spend most of their time waiting. $ONLY
# selects a subset. Each case gets its own directory, loopback addresses ($net.N) and $spare_port.
# Its members serve metrics, and `c` and `e` talk to member 1.
# At most eight run at a time. With twenty clusters on two cores, requests timed out.
cases() {
    local name number=0 failed=0 running=() block=$((1 + RANDOM % 250))
    for name in ${ONLY:-$@}; do
        if [ ${#running[@]} = 8 ]; then
            wait "${running[0]}" || failed=1
            running=("${running[@]:1}")
        fi
        number=$((number + 1))
        (
            dir=$dir/$name net=127.$block.$number spare_port=$(free_port) with_metrics=1 at=1
            mkdir "$dir" && cd "$dir" || exit 2
            owner=$BASHPID
            trap cleanup EXIT
            "$name"
            verdict "$name"
        ) &
        running+=($!)
    done
    for name in "${running[@]}"; do wait "$name" || failed=1; done
    return $failed
}
# member_cert NAME OPTION…: makes a certificate for the members of a case.
member_cert() {
    certs "$1" --subject /CN=member --names "IP:127.0.0.1,IP:$net.1,IP:$net.2,IP:$net.3" "${@:2}"
}
# use_tls: switches a case to mutual TLS, and sets $tls to the flags for its members.
use_tls() {
    certs
    member_cert server
    cp "$dir/server.crt" "$dir/peer.crt"
    scheme=https access=("--cacert=$dir/ca.crt" "--cert=$dir/client.crt" "--key=$dir/client.key")
    tls=(--cert-file "$dir/server.crt" --key-file "$dir/server.key"
        --trusted-ca-file "$dir/ca.crt" --client-cert-auth
        --peer-cert-file "$dir/peer.crt" --peer-key-file "$dir/server.key" --peer-trusted-ca-file
        "$dir/ca.crt")
}
# shifted OFFSET: prints a command prefix that shifts the wall clock with libfaketime. File
# timestamps aren't shifted.
shifted() {
    echo "env LD_PRELOAD=$(faketime \
        -m now printenv LD_PRELOAD) FAKETIME=$1 FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1"
}

# needs_cgroups WHAT: like `needs`, for cgroups with a memory limit.
needs_cgroups() {
    [ -w /sys/fs/cgroup/memory/cgroup.procs ] && return
    [ -w /sys/fs/cgroup/cgroup.procs ] && grep -qw memory /sys/fs/cgroup/cgroup.subtree_control &&
        return
    skip "$1" "this user may not create cgroups with a memory limit"
    return 1
}
