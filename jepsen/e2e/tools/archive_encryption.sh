#!/usr/bin/env bash
# Tests encrypted archives on a real S3 server: losing all machines, what the bucket reveals,
# forgery, key rotation and object lock. Requires minio, mc, age and zstd. SERVER may be etcd.
set -uo pipefail
. "$(dirname "$0")/../../harness/harness.sh"
. "$repository/jepsen/harness/archive.sh"
setup "$@"
needs "encrypted archives" minio mc age zstd || {
    verdict
    exit
}

# with_key FILE COMMAND… and without_key COMMAND… change the key for one command.
with_key() { MAINSTAY_ARCHIVE_KEY_FILE=$1 "${@:2}"; }
without_key() (
    unset MAINSTAY_ARCHIVE_KEY_FILE
    "$@"
)
# outcome ARGUMENT…: runs mainstayctl, and prints its output and exit code. An archiver that keeps
# running is stopped after a minute, with exit code 124.
outcome() {
    timeout 60 "$mainstayctl" --endpoints="${clients[1]}" "${access[@]}" "$@" 2>&1
    echo "exit $?"
}
failure='exit (1|2|128)$'
# download PATH: copies an archive from the bucket to $dir/PATH.
download() {
    rm -rf "${dir:?}/$1"
    s3 mirror "s3/backups/$1" "$dir/$1" >/dev/null
}
bases() { s3_objects one | grep ^bases/; }
has_bases() { [ "$(bases | wc -l)" -ge "$1" ]; }
# restored_value KEY: reads a key from a restore of the latest state.
restored_value() { c get "$1" --at "$(revision)" --archive "$archive" --print-value-only 2>&1; }

# secrets PATH: prints the secrets that appear in an archive's object names or contents, including
# inside zstd frames at any offset.
secrets() {
    local file offset
    download "$1"
    find "$dir/$1" -type f | while read -r file; do
        echo "$file"
        cat "$file"
        for offset in $(LC_ALL=C grep -obUaP '\x28\xb5\x2f\xfd' "$file" | cut -d: -f1); do tail -c +$((offset + 1)) "$file" | zstd -qdc; done
    done 2>/dev/null |
        LC_ALL=C grep -aoE 'secret-(key|value)-(early|late)|secret-user|\$2[aby]\$04\$' |
        sed 's/^\$2.*/password hash/' | sort -u
}
# more_writes COUNT: waits until the `steady` client has made COUNT more writes.
more_writes() {
    local wanted=$(($(wc -l <"$dir/acknowledged") + $1))
    until_true 60 eval '[ "$(wc -l <"$dir/acknowledged")" -ge $wanted ]' || die "the writes go on"
}
archived_compaction() {
    rm -f "$dir/now.db"
    restore --format etcd --output "$dir/now.db" >/dev/null 2>&1 &&
        "$mainstayutl" hashkv "$dir/now.db" -w json | jq .compactRevision
}
# compact_at_a_deletion: compacts at the revision of a delete, a case in which etcd releases differ
# in what they keep.
compact_at_a_deletion() {
    local deletion
    c put doomed yes >/dev/null
    deletion=$(c del doomed -w json | jq .header.revision)
    soon "the archive has the deletion" ' deleted' c history doomed --from "$deletion" \
        --archive "$archive"
    same "a compaction" "compacted revision $deletion" "$(c compaction --physical "$deletion")"
    soon "the archive has the compaction" "^$deletion$" archived_compaction
}

lost_cluster() {
    local i lease expected restored
    use_s3
    cluster 3 --bcrypt-cost 4
    {
        c user add root:password
        c user grant-role root root
        c user add secret-user:word
        c role add reader
        c role grant-permission reader read leased
        c user grant-role secret-user reader
        c put secret-key-early secret-value-early
        c auth enable
    } >/dev/null 2>&1
    access=(--user root:password)
    : >"$dir/acknowledged"
    TOKEN=$(curl -s "${clients[1]}/v3/auth/authenticate" \
        -d '{"name": "root", "password": "password"}' | jq -r .token) \
        steady 300 100 1000 >"$dir/acknowledged" &
    more_writes 50
    # Compact at a delete before the first base. `compact_at_a_deletion` does it again afterwards.
    c put doomed yes >/dev/null
    c compaction --physical "$(c del doomed -w json | jq .header.revision)" >/dev/null
    for i in 1 2 3; do at=$i archiver $i; done
    MAINSTAY_ARCHIVE_KEY_FILE= archive=s3://backups/plain archiver 4 --allow-unencrypted
    soon "the archive begins" 'exit 0' status
    archive=s3://backups/plain soon "the control begins" 'exit 0' without_key status \
        --allow-unencrypted
    lease=$(c lease grant 7777 | cut -d' ' -f2)
    {
        c put leased yes --lease "$lease"
        c put secret-key-late secret-value-late
        c del --prefix /registry/pods/default/pod-1
    } >/dev/null
    compact_at_a_deletion
    more_writes $((100 + RANDOM % 100))
    like "a verification beside the cluster" 'exit 0$' "$(outcome archive verify --from "$archive")"

    crash "${!pids[@]}"
    mkdir "$dir/burnt"
    mv "$dir"/m?.etcd "$dir/burnt"
    like "a verification without the cluster" 'exit 0$' \
        "$(outcome archive verify --from "$archive")"
    if is_mainstay; then
        restored=$(restore --all-members --data-dir "$dir" --initial-cluster "$initial" \
            -w json 2>"$dir/error" | jq .revision)
    else
        restored=$(restore --format etcd --output "$dir/latest.db" -w json 2>"$dir/error" |
            jq .revision)
        for i in 1 2 3; do
            "$etcdutl" snapshot restore "$dir/latest.db" --name m$i --data-dir "$dir/m$i.etcd" \
                --initial-cluster "$initial" \
                --initial-advertise-peer-urls "${peers[$i]}" --initial-cluster-token restored \
                >>"$dir/error" 2>&1
        done
    fi
    [ -n "$restored" ] || die "the restore: $(cat "$dir/error")"
    got=$(awk -v restored="$restored" '$1 > restored && !missing++ { first = $2 } { last = $2 }
        END { printf "%d of %d acknowledged writes are missing, those of the last %.2f s", missing, NR, missing ? last - first : 0 }' "$dir/acknowledged")
    echo "$archive: $got"
    like "even on a busy machine, little is lost" 'last [0-3]\.' "$got"
    # Briefly start the "lost" members from their saved directories to get the expected hash.
    for i in 1 2 3; do launch $i --data-dir "$dir/burnt/m$i.etcd"; done
    await 1
    expected=$(hash_at "$restored")
    crash 1 2 3
    rm -r "$dir/burnt"
    like "the old cluster's hash" '^[0-9]+$' "$expected"
    cluster 3
    for i in 1 2 3; do same "the hash of m$i" "$restored $expected" \
        "$(at=$i revision) $(at=$i hash_at 0)"; done
    soon "the lease" 'TTL\(7777s\).*leased' c lease timetolive "$lease" --keys
    access=(--user secret-user:word)
    same "a user's password and role" yes "$(c get leased --print-value-only)"
    like "the limits of that role" 'permission denied' "$(c get secret-key-late 2>&1)"
    access=(--user root:password)
    same "a write" OK "$(c put after all)"
    like "the old archive takes no new history" "needs an archive of its own.*$failure" \
        "$(outcome archive run --to "$archive")"

    same "the search finds the secrets in an unencrypted archive" \
        "$(lines 'password hash' secret-key-{early,late} secret-user secret-value-{early,late})" \
        "$(secrets plain)"
    same "the encrypted archive shows none" "" "$(secrets one)"
    like "the search had objects to look at" 'bases.*log.*parts' "$(ls "$dir/one")"
}

keys() {
    local before command first part
    use_s3
    cluster 1
    for command in init run; do
        like "$command: a bucket needs a key or the flag" \
            "--archive-key-file.*--allow-unencrypted.*$failure" \
            "$(without_key outcome archive $command --to "$archive")"
    done
    same "the bucket is still empty" "" "$(s3 find s3/backups)"
    c put key first >/dev/null
    archiver 1
    level
    stop 11

    mv "$dir/key" "$dir/a"
    "$mainstayctl" archive keygen "$dir/b" >/dev/null 2>&1
    same "a key is private" 600 "$(stat -c %a "$dir/b")"
    before=$(s3 ls --recursive s3/backups)
    for command in "init --to" "run --to" "status --from" "verify --from" \
        "expire --keep 10ms --from" "restore --data-dir $dir/never --from"; do
        like "$command: a wrong key" "key.*$failure" \
            "$(with_key "$dir/b" outcome archive $command "$archive")"
        like "$command: a missing file" "$dir/key.*$failure" \
            "$(outcome archive $command "$archive")"
        like "$command: no key" "encrypted.*--archive-key-file.*$failure" \
            "$(without_key outcome archive $command "$archive" --allow-unencrypted)"
    done
    like "a key in place of its file is not printed" \
        '^Error: [^-]*--archive-key-file takes the name' \
        "$(with_key "$(tail -n 1 "$dir/a")" outcome archive status --from "$archive")"
    same "they have written nothing" "$before" "$(
        s3 ls --recursive s3/backups
        ls -d "$dir/never" 2>/dev/null
    )"

    first=$(bases)
    cat "$dir/a" "$dir/b" >"$dir/key"
    archiver 1
    until_true 60 has_bases 2
    same "a further key causes a base" 0 $?
    c put key second >/dev/null
    level
    same "both keys read all of the history" first \
        "$(c get key --at 2 --archive "$archive" --print-value-only)"
    soon "the older base expires" '^$' eval \
        'c archive expire --from "$archive" --keep 10ms >/dev/null; bases | grep -x "$first"'
    stop 11
    cp "$dir/b" "$dir/key"
    archiver 1
    c put key third >/dev/null
    level
    stop 11
    like "the new key is enough" 'exit 0$' "$(outcome archive verify --from "$archive")"
    same "it reads the latest state" third "$(restored_value key)"
    like "the removed key does not" "$failure" \
        "$(with_key "$dir/a" outcome archive restore --from "$archive" --data-dir "$dir/never")"

    # A base can be turned into an etcd backup with only age and zstd.
    before=$(bases | wc -l)
    archiver 1 --new-base
    until_true 60 has_bases $((before + 1))
    stop 11
    download one
    for part in "$(ls -d "$dir"/one/parts/* | tail -n 1)"/*; do
        age -d -i "$dir/key" "$part"
    done | zstd -d >"$dir/backup.db"
    initial_cluster 2
    "$etcdutl" snapshot restore "$dir/backup.db" --name m2 --data-dir "$dir/m2.etcd" \
        --initial-cluster "$initial" \
        --initial-advertise-peer-urls "${peers[2]}" >"$dir/etcdutl.log" 2>&1
    same "etcdutl accepts what age and zstd give" 0 $?
    server=$etcd start 2
    same "etcd serves it" third "$(at=2 c get key --print-value-only)"
}

# The attacker can write to the bucket, knows the public key, and even runs a cluster with the same
# ID.
forgery() {
    local public kind scope file \
        rejected="(forged|damaged|not encrypted|none of the keys).*$failure"
    use_s3
    cluster 1
    c put key true >/dev/null
    archiver 1 --interval 100ms
    level
    c put key still-true >/dev/null
    level
    stop 11
    crash 1
    download one
    public=$(age-keygen -y "$dir/key")

    rm -r "$dir/m1.etcd"
    start 1
    c put key forged >/dev/null
    age-keygen -o "$dir/own" 2>/dev/null
    mkdir "$dir/plain" "$dir/own-key"
    archive=file://$dir/plain MAINSTAY_ARCHIVE_KEY_FILE= archiver 1 --interval 100ms
    archive=file://$dir/own-key MAINSTAY_ARCHIVE_KEY_FILE=$dir/own archiver 2 --interval 100ms
    for _ in 1 2; do
        archive=file://$dir/plain without_key level
        archive=file://$dir/own-key with_key "$dir/own" level
        c put key forged >/dev/null
    done
    stop 11 12
    crash 1
    cp -r "$dir/plain" "$dir/encrypted"
    cp -r "$dir/own-key" "$dir/encrypted-again"
    # The identity of an archive is no secret.
    for kind in encrypted encrypted-again; do cp "$dir/one/identity" "$dir/$kind"; done
    while read -r file; do
        age -r "$public" "$dir/plain/$file" >"$dir/encrypted/$file"
    done < <(find "$dir/plain" -type f ! -name identity -printf '%P\n')
    while read -r file; do
        age -d -i "$dir/own" "$dir/own-key/$file" | age -r "$public" >"$dir/encrypted-again/$file"
    done < <(find "$dir/own-key" -type f ! -name identity -printf '%P\n')

    for kind in plain encrypted encrypted-again; do
        for scope in "" log parts; do
            archive=s3://backups/$kind-$scope
            rm -rf "$dir/mixed" "$dir/never"
            cp -r "$dir/one" "$dir/mixed"
            if [ "$scope" = parts ]; then
                cp "$dir/$kind"/parts/*/* "$dir"/mixed/parts/*/*
            else
                rm -r "$dir/mixed/$scope"
                cp -r "$dir/$kind/$scope" "$dir/mixed/$scope"
            fi
            s3 mirror "$dir/mixed" "s3/backups/$kind-$scope" >/dev/null
            like "$kind ${scope:-archive}: the restore" "$rejected" \
                "$(outcome archive restore --from "$archive" --data-dir "$dir/never")"
            same "$kind ${scope:-archive}: no directory" "" "$(ls -d "$dir/never" 2>/dev/null)"
            like "$kind ${scope:-archive}: the verification" "$rejected" \
                "$(outcome archive verify --from "$archive" --dial-timeout 100ms)"
        done
    done
    s3 mirror "$dir/one" s3/backups/copy >/dev/null
    like "a true copy passes" 'exit 0$' \
        "$(outcome archive restore --from s3://backups/copy --data-dir "$dir/restored")"
    s3 cp "$dir/own-key/identity" s3/backups/copy/identity >/dev/null
    like "another archive's header does not hide it" 'exit 0$' \
        "$(outcome archive restore --from s3://backups/copy --data-dir "$dir/again")"
}

object_lock() {
    local first
    use_s3 --with-lock
    s3 retention set --default compliance 1d s3/backups >/dev/null || die "the default retention"
    s3_user writer PutObject
    s3_user expirer PutObject DeleteObject
    export $(s3_credentials writer) AWS_CHECKSUM_ALGORITHM=sha256
    cluster 1
    like "the writer starts the archive" 'exit 0$' "$(outcome archive init --to "$archive")"
    archiver 1 --no-init --base-interval 2s --verify-interval 1s \
        --listen-metrics "$net.1:$spare_port"
    c put key value >/dev/null
    until_true 60 has_bases 2
    same "the archiver writes bases" 0 $?
    soon "it verifies" 'verified_timestamp_seconds[^ ]* [1-9]' curl -s "$net.1:$spare_port/metrics"
    same "no request was denied" "" "$(grep -i denied "$dir/archiver1.log")"
    first=$(bases | head -n 1)
    like "the objects are locked" COMPLIANCE "$(s3 retention info "s3/backups/one/$first")"
    soon "the writer cannot delete" "AccessDenied.*$failure" outcome archive expire \
        --from "$archive" --keep 10ms
    same "the base is still there" "$first" "$(bases | head -n 1)"
    like "another user can" 'exit 0$' \
        "$(AWS_ACCESS_KEY_ID=expirer outcome archive expire --from "$archive" --keep 10ms)"
    same "the base has expired" "" "$(bases | grep -x "$first")"
    like "the lock keeps its version" ' PUT ' "$(s3 ls --versions "s3/backups/one/$first")"
    c put key later >/dev/null
    level
    same "the archive goes on" later "$(restored_value key)"
}

cases lost_cluster keys forgery object_lock
