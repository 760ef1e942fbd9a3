#!/usr/bin/env bash
# Runs scripts/kubernetes as a newcomer would. The commands that it prints must work, and no process
# may be left behind after Ctrl-C or after a component dies.
set -uo pipefail
. "$(dirname "$0")/../../harness/kubernetes.sh"
setup "$@"
needs_kubernetes
export MAINSTAY_BIN=$server TMPDIR=$dir/tmp
mkdir tmp

# begin TEXT [ARGUMENT…]: starts the script in its own process group, as a terminal would, and waits
# until it prints TEXT.
begin() {
    local text=$1
    spawn trial env --default-signal=INT setsid "$repository/scripts/kubernetes" "${@:2}"
    until_true 300 eval 'grep -q "$text" trial.log || ! alive trial' && alive trial ||
        die "the script prints «$text»"
}
ctrl_c() {
    kill -INT -- -"$pid"
    ended trial
}
# running [REGEX]: prints the PIDs of the processes that the script has started.
running() {
    grep -lszE -- "${1:-}$TMPDIR/mainstay-kubernetes[.]" /proc/[0-9]*/cmdline | cut -d/ -f3
}

mkdir few && ln -s "$(command -v bash)" "$(command -v dirname)" "$(command -v realpath)" \
    "$(command -v cat)" few
output=$(PATH=$dir/few K8S_BIN=$dir/few "$repository/scripts/kubernetes" 2>&1)
same "without Kubernetes: exit code" 1 $?
like "without Kubernetes: advice" "missing: kube-apiserver.*micromamba create.*kubernetes-server=" \
    "$output"

begin "Ctrl-C stops"
# Extract the printed commands, except for `top`, which never exits.
sed -n '/^  [.] /,/--keys-only/p' trial.log >advice
like "the printed commands work" "deployment.apps/web created" "$(bash -e advice 2>&1)"
soon "mainstayctl sees the pods" "(/registry/pods/default/web-.*){3}" bash \
    -c "$(grep -v kubectl advice)"
same "the printed KUBECONFIG works" ok "$(
    eval "$(grep 'export KUBECONFIG' trial.log)"
    KUBECACHEDIR=cache kubectl get --raw /readyz
)"
same "four processes run" 4 "$(running | wc -l)"
ctrl_c
same "Ctrl-C: exit code" 0 "$code"
same "Ctrl-C leaves no process and no file" "" "$(
    running
    ls tmp
)"

begin "Starting kube-apiserver" 3
ctrl_c
same "Ctrl-C during the start: exit code" 0 "$code"
like "Ctrl-C during the start: message" "have stopped" "$(cat trial.log)"
same "Ctrl-C during the start leaves no process and no file" "" "$(
    running
    ls tmp
)"

begin "Starting kube-apiserver"
until_true 30 eval '[ -n "$(running --etcd-cafile=)" ]'
kill -KILL $(running --etcd-cafile=)
ended trial
same "a dead part: exit code" 1 "$code"
like "a dead part is named with its log" \
    "has ended: apiserver. Its log is $(echo "$TMPDIR"/*/apiserver.log)," "$(cat trial.log)"
same "a dead part leaves no process" "" "$(running)"
verdict scripts/kubernetes
