# Runs the units of the archiver against a real S3 server with TLS, for scripts/long/package-check.

. "$repository/jepsen/harness/s3.sh"

# start_bucket PID ADDRESS: serves in the network of a process. The authority is
# $dir/s3-certs/public.crt.
start_bucket() {
    mkdir -p "$dir/s3-certs"
    works "a certificate for S3" openssl req -x509 -newkey ec \
        -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=s3 \
        -addext "subjectAltName=IP:$2" -addext basicConstraints=CA:FALSE \
        -keyout "$dir/s3-certs/private.key" -out "$dir/s3-certs/public.crt"
    s3_through="nsenter --target $1 --net"
    start_s3 "https://$2:9000"
    s3_user writer PutObject
    s3_user expirer PutObject DeleteObject
}
stop_bucket() {
    kill -KILL "$s3_pid"
    wait "$s3_pid"
} 2>/dev/null
has_bases() { [ "$(s3_objects "$1" | grep -c ^bases/)" -ge "$2" ]; }
first_base() { s3_objects "$1" | grep -m1 ^bases/; }

# with_settings ARGUMENTS: runs mainstayctl on the machine, with the archiver's settings.
with_settings() { inside sh -c "set -a; . /etc/default/mainstay-archive; mainstayctl $1"; }
journal() { inside journalctl --no-pager --output cat --unit "$1"; }

# Follows the steps of the installation guide.
check_archive_units() {
    step "the archiver's units"
    needs "the archiver's units" minio mc || return
    local settings=$root/etc/default/mainstay-archive unit pid first
    like "the package needs the root certificates" ca-certificates \
        "$(dpkg-deb --field "$packages"/new/*.deb Depends)"
    same "the credentials are private" "$(lines 600 600)" "$(stat -c %a "$settings"{,-expire})"
    works "the server starts" inside systemctl start mainstay
    start_bucket "$machine" 127.0.0.1
    cp "$dir/s3-certs/public.crt" "$root/usr/local/share/ca-certificates/s3.crt"
    works "the machine trusts the S3 server" inside update-ca-certificates
    {
        lines ARCHIVE_URL=s3://backups/debian "AWS_ENDPOINT=$s3_url"
        s3_credentials writer
    } >>"$settings"
    for unit in mainstay-archive{,-expire}; do check_hardening $unit; done
    same "systemd-analyze verify: the timer" "" \
        "$(inside systemd-analyze verify --man=no mainstay-archive-expire.timer || echo failed)"

    inside systemctl start mainstay-archive
    soon "the archiver needs a key" /etc/mainstay/archive.key journal mainstay-archive
    works "the key" inside sh \
        -ec 'mkdir -p /etc/mainstay; mainstayctl archive keygen /etc/mainstay/archive.key
        chgrp mainstay-archive /etc/mainstay/archive.key; chmod 640 /etc/mainstay/archive.key'
    inside systemctl restart mainstay-archive
    soon "the service starts no archive" 'archive init' journal mainstay-archive
    same "the bucket is still empty" "" "$(s3 find s3/backups)"
    works "a person starts the archive" with_settings 'archive init --to $ARCHIVE_URL'
    lines 'ARCHIVE_ARGS="--listen-metrics=127.0.0.1:2382 --base-interval=2s --verify-interval=2s"' \
        >>"$settings"
    works "the units start" inside sh \
        -ec 'systemctl stop mainstay-archive; systemctl enable --now mainstay-archive mainstay-archive-expire.timer'
    pid=$(property MainPID mainstay-archive)
    soon "the archiver restores and verifies" 'verified_timestamp_seconds[^ ]* [1-9]' page \
        "$machine" localhost:2382/metrics
    like "its temporary files are on disk" TMPDIR=/var/tmp \
        "$(inside sh -c "tr '\0' ' ' </proc/$pid/environ")"
    same "the archiver has its own user" mainstay-archive "$(inside stat -c %U "/proc/$pid")"
    like "it cannot read the store" 'Permission denied' \
        "$(inside setpriv --reuid mainstay-archive ls /var/lib/mainstay)"
    same "the archive is encrypted" age-encryption.org \
        "$(s3 cat "s3/backups/debian/$(first_base debian)" | head -c 18)"
    works "the archive has two bases" until_true 60 has_bases debian 2
    same "the archiver made no forbidden call" "$pid" "$(property MainPID mainstay-archive)"
    works "a new version of the package" install_debs '/packages/new/*.deb'
    like "that restarts the archiver" '^[1-9]' "$(property MainPID mainstay-archive |
        grep -vx "$pid")"

    first=$(first_base debian)
    echo ARCHIVE_KEEP=1s >>"$settings-expire"
    same "the timer starts the expiry" "waiting mainstay-archive-expire.service" \
        "$(property SubState mainstay-archive-expire.timer) $(property Triggers \
            mainstay-archive-expire.timer)"
    soon "the archiver's credentials cannot delete" 'AccessDenied' eval \
        'inside systemctl start mainstay-archive-expire; journal mainstay-archive-expire'
    s3_credentials expirer >>"$settings-expire"
    works "the expiry" inside systemctl start mainstay-archive-expire
    same "the oldest base is gone" "" "$(s3_objects debian | grep -x "$first")"
    soon "the archive has the data" '^hello$' with_settings \
        'get greeting --print-value-only --at "0s ago" --archive $ARCHIVE_URL'
    inside systemctl stop mainstay-archive
    same "a stop is no failure" success "$(property Result mainstay-archive)"
    # The removal of the package must stop it.
    inside systemctl start mainstay-archive
    stop_bucket
}
