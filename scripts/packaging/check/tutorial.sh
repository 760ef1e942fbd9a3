# Follows the steps that tutorials for etcd have in common, for scripts/long/package-check. Only the
# download names Mainstay.

check_tutorial() {
    step "a tutorial for etcd with the tarball"
    boot "the tutorial" || return
    local version ctl=(etcdctl --endpoints=https://127.0.0.1:2379 --cacert=/etc/etcd/ca.crt)
    version=v$("$from/mainstay" --version | sed -n 's/^etcd Version: //p')
    works "the tutorial's commands" inside bash \
        -exc "$(declare -f lines tutorial); tutorial $version" || return
    ctl+=(--cert=/etc/etcd/client.crt --key=/etc/etcd/client.key)
    like "the members" ', started, node1, https://127.0.0.1:2380, https://127.0.0.1:2379, false$' \
        "$(inside env ETCDCTL_API=3 "${ctl[@]}" member list)"
    like "the health" 'is healthy' "$(inside "${ctl[@]}" endpoint health)"
    same "a write over TLS" OK "$(inside "${ctl[@]}" put foo bar)"
    works "a restart" inside systemctl restart etcd
    same "a read over TLS" "$(lines foo bar)" "$(inside "${ctl[@]}" get foo)"
    same "a client needs a certificate" "" \
        "$(page "$machine" https://127.0.0.1:2379/version --insecure)"
}

# tutorial VERSION: runs on the machine with `set -e`.
tutorial() {
    release=etcd-$1-linux-$(dpkg --print-architecture)
    cd /tmp || exit
    cp /packages/new/mainstay-*.tar.gz "$release.tar.gz"

    tar xzf "$release.tar.gz"
    mv "$release"/etcd* /usr/local/bin/
    rm -r "$release"
    etcd --version
    etcdctl version
    etcdutl version

    groupadd --system etcd
    useradd --system -g etcd -s /sbin/nologin etcd
    mkdir -p /etc/etcd /var/lib/etcd
    cd /etc/etcd || exit
    openssl genrsa -out ca.key 2048
    openssl req -x509 -new -nodes -key ca.key -subj /CN=etcd-ca -days 365 -out ca.crt
    for name in server client; do
        openssl genrsa -out $name.key 2048
        openssl req -new -key $name.key -subj /CN=$name -out $name.csr
    done
    echo subjectAltName=DNS:localhost,IP:127.0.0.1 >server.ext
    openssl x509 -req -in server.csr -CA ca.crt -CAkey ca.key -CAcreateserial -days 365 \
        -out server.crt -extfile server.ext
    # Tutorials often sign the client's certificate without extensions. OpenSSL 3.0 then writes
    # X.509 version 1.
    openssl x509 -req -in client.csr -CA ca.crt -CAkey ca.key -CAcreateserial -days 365 \
        -out client.crt
    chown -R etcd:etcd /etc/etcd /var/lib/etcd

    lines ETCD_NAME=node1 ETCD_DATA_DIR=/var/lib/etcd \
        ETCD_{LISTEN,ADVERTISE}_CLIENT_URLS=https://127.0.0.1:2379 \
        ETCD_{LISTEN,INITIAL_ADVERTISE}_PEER_URLS=https://127.0.0.1:2380 \
        ETCD_INITIAL_CLUSTER=node1=https://127.0.0.1:2380 ETCD_INITIAL_CLUSTER_STATE=new \
        ETCD_INITIAL_CLUSTER_TOKEN=tutorial \
        ETCD_{,PEER_}CLIENT_CERT_AUTH=true ETCD_{,PEER_}TRUSTED_CA_FILE=/etc/etcd/ca.crt \
        ETCD_{,PEER_}CERT_FILE=/etc/etcd/server.crt ETCD_{,PEER_}KEY_FILE=/etc/etcd/server.key \
        >etcd.conf
    lines '[Service]' Type=notify User=etcd EnvironmentFile=/etc/etcd/etcd.conf \
        ExecStart=/usr/local/bin/etcd Restart=always \
        LimitNOFILE=40000 '[Install]' WantedBy=multi-user.target >/etc/systemd/system/etcd.service
    systemctl daemon-reload
    systemctl enable --now etcd
}
