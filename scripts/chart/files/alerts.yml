# Alert rules for Prometheus. docs/monitor.md explains the job names that they expect, and
# docs/alerts.test.yml tests them.
groups:
  - name: mainstay
    rules:
      - alert: MainstayMemberDown
        expr: up{job=~".*(mainstay|etcd).*", job!~".*archiver.*"} == 0
        for: 3m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} is down.", runbook: "runbooks/lost-member.md"}
      # A member that reports only its repair does not vote.
      - alert: MainstayNoQuorum
        expr: |
          sum by (job) (
            (0 * (mainstay_repair_in_progress unless etcd_server_has_leader) or up{job=~".*(mainstay|etcd).*", job!~".*archiver.*"})
            unless last_over_time(etcd_server_is_learner[7d]) == 1
          ) <= count by (job) (up unless last_over_time(etcd_server_is_learner[7d]) == 1) / 2
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "Half of the voters of {{ $labels.job }} or more are down.", runbook: "runbooks/lost-quorum.md"}
      # Service discovery removes the targets of deleted pods, and then no other rule has a series to look at.
      - alert: MainstayClusterGone
        expr: group by (job) (last_over_time(up{job=~".*(mainstay|etcd).*", job!~".*archiver.*"}[7d])) unless on (job) up
        for: 3m
        labels: {severity: critical}
        annotations: {summary: "All members of {{ $labels.job }} have vanished.", runbook: "runbooks/lost-quorum.md"}
      - alert: MainstayNoLeader
        expr: etcd_server_has_leader == 0 unless etcd_server_is_learner == 1
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} has no leader.", runbook: "runbooks/lost-quorum.md"}
      - alert: MainstayLearnerCutOff
        expr: etcd_server_has_leader == 0 and etcd_server_is_learner == 1
        for: 3m
        labels: {severity: warning}
        annotations: {summary: "The learner {{ $labels.instance }} reaches no leader.", runbook: "scaling.md"}
      - alert: MainstayFrequentElections
        expr: increase(etcd_server_leader_changes_seen_total[15m]) > 4
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} sees frequent leader changes.", runbook: "tuning.md#network"}
      - alert: MainstayNoSpace
        expr: max by (job) (etcd_debugging_server_alarms{alarm_type="NOSPACE"}) == 1
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.job }} rejects writes for lack of space.", runbook: "runbooks/nospace.md"}
      - alert: MainstayCorrupt
        expr: max by (job) (etcd_debugging_server_alarms{alarm_type="CORRUPT"}) == 1
        labels: {severity: critical}
        annotations: {summary: "The members of {{ $labels.job }} have different data.", runbook: "runbooks/corrupt.md"}
      - alert: MainstayRepaired
        expr: time() - (mainstay_repair_last_timestamp_seconds > 0) < 3600
          unless mainstay_repair_last_timestamp_seconds == mainstay_recovery_last_timestamp_seconds
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} was repaired. Check its disk."
          runbook: "runbooks/damaged-member.md#a-repair-runs-or-has-ended"
      - alert: MainstayRecovered
        expr: time() - max by (job) (mainstay_recovery_last_timestamp_seconds > 0) < 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} was recovered, which may have lost writes. Take a backup."
          runbook: "runbooks/lost-quorum.md#recover"
      # A member answers scrapes during its repair, so it does not count as down.
      - alert: MainstayRepairUnfinished
        expr: mainstay_repair_in_progress == 1
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The repair of {{ $labels.instance }} waits or is slow. `doctor` says why."
          runbook: "runbooks/damaged-member.md#a-repair-waits"
      # A restore causes a short conflict, while only some members have been restored.
      - alert: MainstayTwoHistories
        expr: mainstay_history_conflict == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} sees another history. `mainstayctl recover` chooses one."
          runbook: "runbooks/split-cluster.md#two-histories"
      - alert: MainstayOldFilesKept
        expr: mainstay_quarantine_kept > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps old files that may have the only copy of writes."
          runbook: "runbooks/damaged-member.md#old-files-are-kept"
      - alert: MainstayScrubFoundDamage
        expr: increase(mainstay_scrub_findings_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has damaged its {{ $labels.part }}."
          runbook: "runbooks/damaged-member.md#a-repair-runs-or-has-ended"
      - alert: MainstayQuotaNearlyFull
        expr: etcd_mvcc_db_total_size_in_use_in_bytes / (etcd_server_quota_backend_bytes > 0) > 0.8
          or mainstay_store_logical_bytes / 50 / (etcd_server_quota_backend_bytes > 0) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} uses over 80% of its quota.", runbook: "runbooks/nospace.md"}
      - alert: MainstayDiskLow
        expr: mainstay_disk_free_bytes < etcd_mvcc_db_total_size_in_use_in_bytes
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has no room for a second store.", runbook: "runbooks/full-disk.md"}
      - alert: MainstayDiskFull
        expr: mainstay_disk_short == 1
        labels: {severity: critical}
        annotations: {summary: "The disk of {{ $labels.instance }} is nearly full.", runbook: "runbooks/full-disk.md"}
      - alert: MainstayDiskSlow
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "The disk of {{ $labels.instance }} is slow.", runbook: "tuning.md#disk"}
      - alert: MainstayDiskHangs
        expr: mainstay_disk_wait_seconds > 10
        labels: {severity: critical}
        annotations: {summary: "The disk of {{ $labels.instance }} hangs.", runbook: "runbooks/lost-member.md"}
      - alert: MainstayBackupLate
        expr: time() - (mainstay_backup_due_timestamp_seconds > 0) > 1800
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A backup of {{ $labels.instance }} is {{ $value | humanizeDuration }} late."
          runbook: "backup.md#automatic-backups"
      - alert: MainstayMajorityInOnePlace
        expr: |
          count by (job, value) (
            mainstay_flag_info{flag="failure-domain"} and on (job, instance) etcd_server_is_learner == 0
          ) > 1 >= on (job) group_left count by (job) (etcd_server_is_learner == 0) / 2
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} loses its quorum if {{ $labels.value }} fails."
          runbook: "runbooks/setup.md#a-majority-runs-in-one-place"
      - alert: MainstaySettingsDiffer
        expr: max by (job, flag, values) (mainstay_setting_differs_seconds) > 1800
        labels: {severity: warning}
        annotations:
          summary: "The members of {{ $labels.job }} differ in --{{ $labels.flag }} ({{ $labels.values }})."
          runbook: "runbooks/setup.md#the-settings-differ"
      - alert: MainstayAuditBlocking
        expr: mainstay_audit_blocking == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects all writes, because it cannot write its audit log."
          runbook: "runbooks/setup.md#the-audit-log-blocks-requests"
      - alert: MainstayAuditLinesLost
        expr: increase(mainstay_audit_lines_lost_total[10m]) > 0
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} cannot write its audit log.", runbook: "audit.md#if-lines-are-lost"}
      - alert: MainstayCertificateExpires
        expr: mainstay_certificate_not_after_seconds - time() < 14 * 86400
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "--{{ $labels.flag }} of {{ $labels.instance }} expires within 14 days or is unusable.", runbook: "runbooks/expired-certificate.md"}

  # Each rule judges each archive by itself. An archiver that stands by reports 0, so a rule asks whether any archiver has a recent time.
  # A time in the future comes from a wrong clock, and is not recent.
  - name: mainstay-archive
    rules:
      - alert: MainstayArchiverDown
        expr: up{job=~".*archiver.*"} == 0
        for: 3m
        labels: {severity: warning}
        annotations: {summary: "The archiver {{ $labels.instance }} is down.", runbook: "runbooks/archive.md#the-archive-is-behind"}
      # The rule remembers an archive for a week after its last archiver has vanished.
      - alert: MainstayArchiveBehind
        expr: |
          group by (job, archive) (last_over_time(mainstay_archive_restorable_timestamp_seconds[7d]))
          unless on (job, archive) abs(time() - mainstay_archive_restorable_timestamp_seconds)
            < 120 + (mainstay_archive_interval_seconds or 0 * mainstay_archive_restorable_timestamp_seconds)
        for: 3m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.archive }} is not being written.", runbook: "runbooks/archive.md#the-archive-is-behind"}
      - alert: MainstayArchiveError
        expr: max by (job, archive) (mainstay_archive_status) == 2
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.archive }} has an error. `archive status` names it.", runbook: "runbooks/archive.md#history-is-lost"}
      - alert: MainstayArchiveWarning
        expr: max by (job, archive) (mainstay_archive_status) == 1
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.archive }} has a warning. `archive status` names it.", runbook: "runbooks/archive.md"}
      - alert: MainstayArchiveBaseOverdue
        expr: max by (job, archive) (mainstay_archive_base_overdue) == 1
        labels: {severity: critical}
        annotations: {summary: "A base of {{ $labels.archive }} is overdue.", runbook: "runbooks/archive.md#a-base-is-overdue"}
      # This rule expects the default of --verify-interval, one hour.
      - alert: MainstayArchiveNotVerified
        expr: |
          group by (job, archive) (mainstay_archive_verified_timestamp_seconds)
          unless on (job, archive) abs(time() - mainstay_archive_verified_timestamp_seconds) < 2 * 3600
        for: 2h
        labels: {severity: warning}
        annotations: {summary: "No test restore of {{ $labels.archive }} has succeeded for hours.", runbook: "runbooks/archive.md#a-verification-has-failed"}
