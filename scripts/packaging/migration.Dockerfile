# The image for migrations: Mainstay's image, plus the servers from etcd's official images.
# Each argument names an image. `scripts/package --etcd` sets them.
ARG MAINSTAY=localhost/mainstay/etcd
ARG ETCD_3_5
ARG ETCD_3_6
ARG ETCD_3_7

FROM $ETCD_3_5 AS etcd-3.5
FROM $ETCD_3_6 AS etcd-3.6
FROM $ETCD_3_7 AS etcd-3.7

FROM $MAINSTAY
COPY --from=etcd-3.5 /usr/local/bin/etcd /usr/libexec/mainstay/etcd-3.5
COPY --from=etcd-3.6 /usr/local/bin/etcd /usr/libexec/mainstay/etcd-3.6
COPY --from=etcd-3.7 /usr/local/bin/etcd /usr/libexec/mainstay/etcd-3.7
