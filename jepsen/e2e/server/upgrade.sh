#!/usr/bin/env bash
# Format levels: what the tools and the metrics report.
. "$(dirname "$0")/../../harness/harness.sh"
setup "$@"

metric() { curl -s "${clients[$1]}/metrics" | awk -v name="$2" '$1 == name { print $2 }'; }

cluster 3 --format-level-max=1
soon "the status has all members" '(m[123] [^?]* 1 +1.*){3}format level 1' c upgrade status
like "there is no higher level" 'nothing to finalize' "$(c upgrade finalize)"
for name in mainstay_format_level_cluster mainstay_format_level_store mainstay_format_level_supported; do
    same "$name" 1 "$(metric 1 $name)"
done
same "nothing is converted" 0 "$(metric 1 mainstay_store_converting)"
c snapshot save backup.db >/dev/null 2>&1
"$mainstayutl" snapshot restore backup.db --format-level-max=1 --data-dir restored.etcd 2>/dev/null
same "a restore for an older release" 0 $?
verdict
