#!/usr/bin/env bash
# For each Kubernetes installer, starts one member with that installer's settings and certificates,
# runs its probes, and writes and reads a key. The settings (flags, environment variables or a
# configuration file) come from the `installers` directory under src/.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"
settings=$(dirname "$(find "$repository/src" -path '*/installers/probes.tsv')")

# Installers issue a certificate for localhost and for the machine's own address, which here is
# 127.0.0.2.
ip=127.0.0.2
for kind in rsa ec; do
    key=$([ $kind = ec ] || echo --rsa)
    dir=$dir/$kind certs ca $key --subject /CN=etcd-ca
    dir=$dir/$kind certs server $key --subject /CN=node1 \
        --names DNS:localhost,DNS:node1,IP:127.0.0.1,IP:$ip --usage serverAuth,clientAuth
    dir=$dir/$kind certs client $key --subject /O=system:masters/CN=kube-apiserver-etcd-client \
        --usage clientAuth
    for name in ca server client; do mv $kind/$name.{crt,pem}; done
done

fill() { # substitutes the placeholders and ports in stdin
    sed -e "s|{pki}|$dir/$kind|g; s|{data}|$dir/$installer.etcd|g; s|{ip}|$ip|g; s|0\.0\.0\.0|$ip|g" \
        -e "s|:2379\b|:${ports[0]}|g; s|:2380\b|:${ports[1]}|g; s|:2381\b|:${ports[2]}|g; s|:2382\b|:${ports[3]}|g"
}
e() {
    "$etcdctl" --command-timeout 30s --cacert "$dir/$kind/ca.pem" --cert "$dir/$kind/client.pem" \
        --key "$dir/$kind/client.key" \
        --endpoints "https://$ip:${ports[0]}" "$@" 2>&1
}

probes=$(grep -v '^#' "$settings/probes.tsv")
same "every installer has probes" "$(cd "$settings" && printf '%s\n' *.{env,flags,yaml} |
    sed 's/\..*//' | sort -u)" "$(cut -f1 <<<"$probes" | sort -u)"
for installer in $(cut -f1 <<<"$probes" | uniq); do
    kind=$(awk -v name="$installer" '$1 == name { print $2; exit }' <<<"$probes")
    ports=($(for _ in 1 2 3 4; do free_port; done))
    flags=() variables=()
    [ ! -e "$settings/$installer.flags" ] ||
        mapfile -t flags < <(fill <"$settings/$installer.flags")
    [ ! -e "$settings/$installer.env" ] ||
        mapfile -t variables < <(fill <"$settings/$installer.env")
    if [ -e "$settings/$installer.yaml" ]; then
        fill <"$settings/$installer.yaml" >"$installer.yaml"
        flags=("--config-file=$dir/$installer.yaml")
    fi
    spawn "$installer" env "${variables[@]}" "$server" "${flags[@]}"
    ready || {
        fail "$installer" "a member" "$(tail -n 3 "$installer.log")"
        continue
    }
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
    # k3s and RKE2 serve HTTP on a separate port from gRPC.
    [ "$installer" = k3s ] || [ "$installer" = rke2 ] ||
        like "$installer: a client with a certificate" etcdserver \
            "$("${page[@]}" --cert "$kind/client.pem" --key "$kind/client.key")"
    same "$installer: a client without one" "" "$("${page[@]}")"
    stop
done
verdict
