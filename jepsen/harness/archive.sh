# Helpers for the archive tests, which operate on the archive at the URL $archive. Source this file
# after harness.sh.

. "$repository/jepsen/harness/s3.sh"

use_files() { archive=file://$dir/archive; }
# use_s3 [FLAG…]: starts an S3 server and points $archive at an encrypted archive on it, with the
# key in $dir/key. The flags are passed to `mc mb`.
use_s3() {
    needs "S3" minio mc || return
    start_s3 "http://$net.9:$spare_port" "$@"
    export $(s3_credentials operator) AWS_ALLOW_HTTP=true AWS_ENDPOINT=$s3_url
    "$mainstayctl" archive keygen "$dir/key" >/dev/null 2>&1 || die "archive keygen"
    export MAINSTAY_ARCHIVE_KEY_FILE=$dir/key
    archive=s3://backups/one
}
# archiver NUMBER FLAG…: starts an archiver in the background. To kill it, use `crash` with 10 +
# NUMBER.
archiver() {
    ${through:-} "$mainstayctl" --endpoints="${clients[$at]}" "${access[@]}" archive run \
        --to "$archive" "${@:2}" >>"$dir/archiver$1.log" 2>&1 &
    pids[1$1]=$!
}
status() {
    c archive status --from "$archive" "$@"
    echo "exit $?"
}
level() { soon "the archive is level" ' 0 revisions.*exit 0' status; }
restore() { "$mainstayctl" archive restore --from "$archive" "$@"; }
steady() { exec python3 "$here/steady.py" "${clients[1]}" "$@"; }
hash_at() { c endpoint hashkv --rev "$1" -w json | jq '.[0].HashKV.hash'; }
revision() { c get x -w json | jq .header.revision; }
