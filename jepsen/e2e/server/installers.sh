#!/usr/bin/env bash
# Starts one member with the settings, certificates and probes of each installer of Kubernetes, and writes and reads a key.
# The settings are the files in src/start/installers: flags, variables or a configuration file.
# Use: installers.sh SERVER DIR [ETCDCTL]
set -uo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/../../harness/harness.sh"
server=$(realpath "${1:?use: installers.sh SERVER DIR [ETCDCTL]}") dir=$(realpath -m "${2:?}") ctl=${3:-etcdctl} pid=
settings=$here/../../../src/start/installers
mkdir -p "$dir"
trap '[ -z "$pid" ] || kill -KILL "$pid"; wait' EXIT

# Installers give the member a certificate for localhost and for the address of the machine, here 127.0.0.2.
ip=127.0.0.2
rsa() { openssl genrsa -traditional -out "$1" 2048 2>/dev/null; }
ec() { openssl ecparam -name prime256v1 -genkey -noout -out "$1"; }
signed() { # KIND NAME SUBJECT EXTENSIONS
    "$1" "$2.key"
    openssl req -new -key "$2.key" -subj "$3" -out "$2.csr"
    openssl x509 -req -in "$2.csr" -CA ca.pem -CAkey ca.key -CAcreateserial -days 1 -out "$2.pem" -extfile <(printf '%s\n' "$4") 2>/dev/null
}
for kind in rsa ec; do
    mkdir -p "$dir/$kind" && cd "$dir/$kind" || exit 1
    $kind ca.key
    openssl req -x509 -new -key ca.key -days 1 -subj /CN=etcd-ca -out ca.pem
    signed $kind server /CN=node1 "$(lines "subjectAltName=DNS:localhost,DNS:node1,IP:127.0.0.1,IP:$ip" extendedKeyUsage=serverAuth,clientAuth)"
    signed $kind client /O=system:masters/CN=kube-apiserver-etcd-client extendedKeyUsage=clientAuth
done
cd "$dir" || exit 1

fill() { # replaces the names and ports in the standard input
    sed -e "s|{pki}|$dir/$kind|g; s|{data}|$dir/$installer.etcd|g; s|{ip}|$ip|g; s|0\.0\.0\.0|$ip|g" \
        -e "s|:2379|:${ports[0]}|g; s|:2380|:${ports[1]}|g; s|:2381|:${ports[2]}|g; s|:2382|:${ports[3]}|g"
}
e() {
    "$ctl" --command-timeout 30s --cacert "$dir/$kind/ca.pem" --cert "$dir/$kind/client.pem" --key "$dir/$kind/client.key" \
        --endpoints "https://$ip:${ports[0]}" "$@" 2>&1
}

probes=$(grep -v '^#' "$settings/probes.tsv")
same "every installer has probes" "$(cd "$settings" && printf '%s\n' *.{env,flags,yaml} | sed 's/\..*//' | sort -u)" "$(cut -f1 <<<"$probes" | sort -u)"
for installer in $(cut -f1 <<<"$probes" | uniq); do
    kind=$(awk -v name="$installer" '$1 == name { print $2; exit }' <<<"$probes")
    read -ra ports < <(free_ports 4)
    flags=() variables=()
    [ ! -e "$settings/$installer.flags" ] || mapfile -t flags < <(fill <"$settings/$installer.flags")
    [ ! -e "$settings/$installer.env" ] || mapfile -t variables < <(fill <"$settings/$installer.env")
    if [ -e "$settings/$installer.yaml" ]; then
        fill <"$settings/$installer.yaml" >"$installer.yaml"
        flags=("--config-file=$dir/$installer.yaml")
    fi
    env "${variables[@]}" "$server" "${flags[@]}" >"$installer.log" 2>&1 &
    pid=$!
    until_true 60 served "$installer"
    kill -0 "$pid" 2>/dev/null || { fail "$installer" "a member" "$(tail -n 3 "$installer.log")"; pid=; continue; }
    while IFS=$'\t' read -r _ _ probe expected; do
        case $probe in
        http*) response=$(curl -s --max-time 30 "$(fill <<<"$probe")") ;;
        *) response=$(e $probe) ;;
        esac
        like "$installer: $probe" "$(fill <<<"$expected")" "$response"
    done < <(awk -F'\t' -v name="$installer" '$1 == name' <<<"$probes")
    same "$installer: a write" OK "$(e put /registry/a b)"
    same "$installer: a read" b "$(e get --print-value-only /registry/a)"
    page=(curl -s --max-time 30 --cacert "$kind/ca.pem" "https://$ip:${ports[0]}/version")
    [ "$installer" = k3s ] || [ "$installer" = rke2 ] || # These have their pages for clients on another port.
        like "$installer: a client with a certificate" etcdserver "$("${page[@]}" --cert "$kind/client.pem" --key "$kind/client.key")"
    same "$installer: a client without one" "" "$("${page[@]}")"
    stop TERM
done
verdict
