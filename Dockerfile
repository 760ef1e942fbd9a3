# The image has the paths, the command and the ports of etcd's image, and no shell.
#
#   docker build -t localhost/mainstay/etcd .
#
# BASE is a Debian with ca-certificates. It also needs Rust, a C compiler and Python, unless
# `--build-context programs=DIR` supplies the programs and their licenses.
ARG BASE=rust:1.100-bookworm

FROM $BASE AS build
ARG MAINSTAY_COMMIT=""
WORKDIR /source
COPY . .
RUN cargo build --locked --profile dist -p mainstay -p mainstay-cli \
        --bin mainstay --bin mainstayctl --bin mainstayutl && \
    mkdir /out && cp LICENSE target/dist/mainstay target/dist/mainstay?tl /out && \
    python3 scripts/packaging/sbom.py licenses >/out/THIRD-PARTY-LICENSES && rm -r target

FROM scratch AS programs
COPY --from=build /out /

FROM $BASE AS files
COPY --from=programs / /in
WORKDIR /out
RUN set -e; \
    for suffix in "" ctl utl; do \
        install -D /in/mainstay$suffix usr/local/bin/etcd$suffix; \
        ln -s etcd$suffix usr/local/bin/mainstay$suffix; \
    done; \
    for file in $(ldd /in/mainstay* | grep -oP '/\S+(?= \(0x)'); do install -D $file .$file; done; \
    install -d etc/ssl/certs var/etcd var/lib/dpkg/status.d; \
    install -d -m 1777 tmp var/lib/etcd; \
    echo 'hosts: files dns' >etc/nsswitch.conf; \
    awk 1 /usr/share/ca-certificates/mozilla/*.crt >etc/ssl/certs/ca-certificates.crt; \
    install -D -m 644 -t usr/share/doc/mainstay /in/*LICENSE*; \
    cp --parents /usr/share/common-licenses/LGPL-2.1 /usr/share/common-licenses/GPL-3 .; \
    for package in libc6 libgcc-s1 ca-certificates; do \
        install -D -m 644 -t usr/share/doc/$package /usr/share/doc/$package/copyright; \
        dpkg --status $package >var/lib/dpkg/status.d/$package; \
    done

FROM scratch
COPY --from=files /out /
LABEL org.opencontainers.image.title=Mainstay
ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
ENV MAINSTAY_DEFAULT_COMPACTION_RETENTION=12h
# kubeadm's keys and data belong to root. The chart and compose.yaml choose another user.
USER 0
WORKDIR /var/lib/etcd/
EXPOSE 2379 2380
CMD ["/usr/local/bin/etcd"]
