# A real S3 server for tests, with a bucket called `backups`. Requires `minio` and `mc`
# (minio-server and minio-client on conda-forge). $s3_through is an optional command prefix for
# both, for example to enter a network namespace.

s3_password=not-a-secret

# start_s3 URL [FLAG…]: starts the server, and passes the flags to `mc mb`. For https, put
# public.crt and private.key in $dir/s3-certs.
start_s3() {
    s3_url=$1
    rm -rf "$dir/s3"
    MINIO_ROOT_USER=operator MINIO_ROOT_PASSWORD=$s3_password MINIO_BROWSER=off MINIO_UPDATE=off \
        ${s3_through:-} minio server --certs-dir "$dir/s3-certs" --address "${1#*://}" "$dir/s3" \
        >"$dir/s3.log" 2>&1 &
    s3_pid=$!
    until_true 120 s3 mb "${@:2}" s3/backups || die "the S3 server starts"
}
# s3 ARGUMENT…: runs mc as the administrator, or as $s3_as. The server's name is `s3`.
s3() {
    no_proxy='*' MC_HOST_s3=${s3_url/:\/\//://${s3_as:-operator}:$s3_password@} ${s3_through:-} mc \
        --config-dir "$dir/mc" --insecure --quiet "$@"
}
# s3_user NAME ACTION…: adds a user who may list and get objects, and perform the given actions
# (such as PutObject).
s3_user() {
    jq -n '{Version: "2012-10-17", Statement: [{Effect: "Allow", Action: ($ARGS.positional | map("s3:" + .)),
        Resource: ["arn:aws:s3:::backups", "arn:aws:s3:::backups/*"]}]}' --args ListBucket GetObject "${@:2}" >"$dir/policy"
    { s3 admin user add s3 "$1" $s3_password && s3 admin policy create s3 "$1" "$dir/policy" &&
        s3 admin policy attach s3 "$1" --user "$1"; } >/dev/null || die "the S3 user $1"
}
# s3_credentials USER: prints the variables for a client.
s3_credentials() { lines "AWS_ACCESS_KEY_ID=$1" "AWS_SECRET_ACCESS_KEY=$s3_password"; }
# s3_objects PATH: lists the objects below a path of the bucket.
s3_objects() { s3 find "s3/backups/$1" | sed "s|^s3/backups/$1/||" | sort; }
