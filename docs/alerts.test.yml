# Tests for `promtool test rules`. Each rule must fire for what is bad, and stay silent for the job or the archive "good".
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="mainstay-good", instance="a"}', values: 1 0 1+0x900}
      - {series: 'up{job="mainstay-good", instance="b"}', values: 1+0x900}
      - {series: 'up{job="mainstay-good", instance="c"}', values: 1+0x900}
      - {series: 'up{job="kube-etcd", instance="a"}', values: 1+0x900}
      - {series: 'up{job="kube-etcd", instance="b"}', values: 0+0x900}
      - {series: 'up{job="kube-etcd", instance="c"}', values: 0+0x900}
      - {series: 'etcd_server_has_leader{job="mainstay-good"}', values: 1 0 1+0x900}
      - {series: 'etcd_server_has_leader{job="kube-etcd"}', values: 0+0x900}
      - {series: 'etcd_server_leader_changes_seen_total{job="mainstay-good"}', values: 8 9 10+0x900}
      - {series: 'etcd_server_leader_changes_seen_total{job="kube-etcd"}', values: 0+1x900}
      - {series: 'etcd_debugging_server_alarms{job="mainstay-good", alarm_type="NOSPACE"}', values: 0+0x900}
      - {series: 'etcd_debugging_server_alarms{job="mainstay-good", alarm_type="CORRUPT"}', values: 0+0x900}
      - {series: 'etcd_debugging_server_alarms{job="kube-etcd", alarm_type="NOSPACE"}', values: 1+0x900}
      - {series: 'etcd_debugging_server_alarms{job="kube-etcd", alarm_type="CORRUPT"}', values: 1+0x900}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="mainstay-good"}', values: 70+0x900}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="kube-etcd"}', values: 90+0x900}
      - {series: 'etcd_server_quota_backend_bytes{job="mainstay-good"}', values: 100+0x900}
      - {series: 'etcd_server_quota_backend_bytes{job="kube-etcd"}', values: 100+0x900}
      - {series: 'mainstay_disk_free_bytes{job="mainstay-good"}', values: 80+0x900}
      - {series: 'mainstay_disk_free_bytes{job="kube-etcd"}', values: 80+0x900}
      - {series: 'mainstay_disk_short{job="mainstay-good"}', values: 0+0x900}
      - {series: 'mainstay_disk_short{job="kube-etcd"}', values: 1+0x900}
      - {series: 'mainstay_disk_wait_seconds{job="mainstay-good"}', values: 0.1+0x900}
      - {series: 'mainstay_disk_wait_seconds{job="kube-etcd"}', values: 0+60x900}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="mainstay-good", le="0.128"}', values: 0+100x900}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="mainstay-good", le="+Inf"}', values: 0+100x900}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kube-etcd", le="0.128"}', values: 0+90x900}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kube-etcd", le="0.512"}', values: 0+100x900}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kube-etcd", le="+Inf"}', values: 0+100x900}
      - {series: 'mainstay_certificate_not_after_seconds{job="mainstay-good"}', values: 2592000+0x900}
      - {series: 'mainstay_certificate_not_after_seconds{job="kube-etcd"}', values: 604800+0x900}
      - {series: 'mainstay_audit_lines_lost_total{job="mainstay-good"}', values: 3+0x900}
      - {series: 'mainstay_audit_lines_lost_total{job="kube-etcd"}', values: 0+1x900}
      - {series: 'mainstay_audit_blocking{job="mainstay-good"}', values: 0 1 0+0x900}
      - {series: 'mainstay_audit_blocking{job="kube-etcd"}', values: 1+0x900}
      # A rolling change takes 20 minutes here.
      - {series: 'mainstay_setting_differs_seconds{job="mainstay-good", flag="a"}', values: 0+60x20 stale}
      - {series: 'mainstay_setting_differs_seconds{job="kube-etcd", flag="a"}', values: 0+60x900}
      - {series: 'mainstay_repair_last_timestamp_seconds{job="mainstay-good"}', values: 0+0x900}
      - {series: 'mainstay_repair_last_timestamp_seconds{job="kube-etcd"}', values: 50000+0x900}
      - {series: 'mainstay_repair_last_timestamp_seconds{job="mainstay-old"}', values: 60+0x900}
      - {series: 'mainstay_repair_last_timestamp_seconds{job="mainstay-recovered"}', values: 50000+0x900}
      - {series: 'mainstay_recovery_last_timestamp_seconds{job="mainstay-recovered"}', values: 50000+0x900}
      - {series: 'mainstay_recovery_last_timestamp_seconds{job="mainstay-good"}', values: 0+0x900}
      - {series: 'mainstay_repair_in_progress{job="mainstay-good"}', values: 0 1 1 0+0x900}
      - {series: 'mainstay_repair_in_progress{job="mainstay-damaged"}', values: 1+0x900}
      - {series: 'up{job="mainstay-damaged"}', values: 1+0x900}
      - {series: 'mainstay_history_conflict{job="mainstay-good"}', values: 0 1 1 0+0x900}
      - {series: 'mainstay_history_conflict{job="kube-etcd"}', values: 1+0x900}
      - {series: 'mainstay_quarantine_kept{job="mainstay-good"}', values: 0+0x900}
      - {series: 'mainstay_quarantine_kept{job="kube-etcd"}', values: 2+0x900}
      - {series: 'mainstay_scrub_findings_total{job="mainstay-good"}', values: 0+0x900}
      - {series: 'mainstay_scrub_findings_total{job="kube-etcd"}', values: 0+0x820 1+0x80}
      # A read replica does not make up for a voter.
      - {series: 'up{job="kube-etcd", instance="replica"}', values: 1+0x900}
      - {series: 'etcd_server_is_learner{job="kube-etcd", instance="replica"}', values: 1+0x900}
      - {series: 'up{job="kube-etcd", instance="replica2"}', values: 1+0x900}
      - {series: 'etcd_server_is_learner{job="kube-etcd", instance="replica2"}', values: 1+0x900}
      - {series: 'up{job="mainstay-gone"}', values: 1+0x60 stale}
    promql_expr_test:
      # One missed scrape and one election alert nobody.
      - expr: max_over_time(ALERTS{alertstate="firing", job=~".*-good"}[15h])
        eval_time: 14h
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 14h
        exp_samples:
          - {labels: '{alertname="MainstayMemberDown"}', value: 2}
          - {labels: '{alertname="MainstayNoQuorum"}', value: 2}
          - {labels: '{alertname="MainstayClusterGone"}', value: 1}
          - {labels: '{alertname="MainstayNoLeader"}', value: 1}
          - {labels: '{alertname="MainstayFrequentElections"}', value: 1}
          - {labels: '{alertname="MainstayNoSpace"}', value: 1}
          - {labels: '{alertname="MainstayCorrupt"}', value: 1}
          - {labels: '{alertname="MainstayRepaired"}', value: 1}
          - {labels: '{alertname="MainstayRecovered"}', value: 1}
          - {labels: '{alertname="MainstayRepairUnfinished"}', value: 1}
          - {labels: '{alertname="MainstayTwoHistories"}', value: 1}
          - {labels: '{alertname="MainstayOldFilesKept"}', value: 1}
          - {labels: '{alertname="MainstayScrubFoundDamage"}', value: 1}
          - {labels: '{alertname="MainstayQuotaNearlyFull"}', value: 1}
          - {labels: '{alertname="MainstayDiskLow"}', value: 1}
          - {labels: '{alertname="MainstayDiskFull"}', value: 1}
          - {labels: '{alertname="MainstayDiskSlow"}', value: 1}
          - {labels: '{alertname="MainstayDiskHangs"}', value: 1}
          - {labels: '{alertname="MainstayCertificateExpires"}', value: 1}
          - {labels: '{alertname="MainstayAuditLinesLost"}', value: 1}
          - {labels: '{alertname="MainstayAuditBlocking"}', value: 1}
          - {labels: '{alertname="MainstaySettingsDiffer"}', value: 1}

  - interval: 1m
    input_series:
      - {series: 'etcd_server_is_learner{job="spread", instance="0"}', values: 0+0x90}
      - {series: 'mainstay_flag_info{job="spread", instance="0", flag="failure-domain", value="a"}', values: 1+0x90}
      - {series: 'etcd_server_is_learner{job="spread", instance="1"}', values: 0+0x90}
      - {series: 'mainstay_flag_info{job="spread", instance="1", flag="failure-domain", value="a"}', values: 1+0x90}
      - {series: 'etcd_server_is_learner{job="spread", instance="2"}', values: 0+0x90}
      - {series: 'mainstay_flag_info{job="spread", instance="2", flag="failure-domain", value="b"}', values: 1+0x90}
      - {series: 'etcd_server_is_learner{job="spread", instance="3"}', values: 0+0x90}
      - {series: 'mainstay_flag_info{job="spread", instance="3", flag="failure-domain", value="b"}', values: 1+0x90}
      - {series: 'etcd_server_is_learner{job="spread", instance="4"}', values: 0+0x90}
      - {series: 'mainstay_flag_info{job="spread", instance="4", flag="failure-domain", value="c"}', values: 1+0x90}
      - {series: 'etcd_server_is_learner{job="alone", instance="0"}', values: 0+0x90}
      - {series: 'mainstay_flag_info{job="alone", instance="0", flag="failure-domain", value="a"}', values: 1+0x90}
      - {series: 'etcd_server_is_learner{job="packed", instance="0"}', values: 0+0x90}
      - {series: 'mainstay_flag_info{job="packed", instance="0", flag="failure-domain", value="a"}', values: 1+0x90}
      - {series: 'etcd_server_is_learner{job="packed", instance="1"}', values: 0+0x90}
      - {series: 'mainstay_flag_info{job="packed", instance="1", flag="failure-domain", value="a"}', values: 1+0x90}
      - {series: 'etcd_server_is_learner{job="packed", instance="2"}', values: 0+0x90}
      - {series: 'mainstay_flag_info{job="packed", instance="2", flag="failure-domain", value="b"}', values: 1+0x90}
      - {series: 'etcd_server_is_learner{job="replica"}', values: 1+0x90}
      - {series: 'etcd_server_has_leader{job="replica"}', values: 0+0x90}
      - {series: 'mainstay_backup_due_timestamp_seconds{job="off"}', values: 0+0x90}
      - {series: 'mainstay_backup_due_timestamp_seconds{job="punctual"}', values: 60+60x90}
      - {series: 'mainstay_backup_due_timestamp_seconds{job="late"}', values: 60+0x90}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 1h
        exp_samples:
          - {labels: '{alertname="MainstayMajorityInOnePlace", job="packed"}', value: 1}
          - {labels: '{alertname="MainstayBackupLate", job="late"}', value: 1}
          - {labels: '{alertname="MainstayLearnerCutOff", job="replica"}', value: 1}

  # All archives share one job, so a healthy one could hide the others.
  - interval: 1m
    input_series:
      - {series: 'up{job="mainstay-archiver", instance="a"}', values: 1 0 1+0x360}
      - {series: 'up{job="mainstay-archiver", instance="never-started"}', values: 0+0x360}
      # The archiver b stands by, and takes over when a vanishes. Each one needs an hour for its first verification.
      - {series: 'mainstay_archive_restorable_timestamp_seconds{job="mainstay-archiver", archive="good", instance="a"}', values: 0+60x200 stale}
      - {series: 'mainstay_archive_restorable_timestamp_seconds{job="mainstay-archiver", archive="good", instance="b"}', values: 0+0x201 12120+60x160}
      - {series: 'mainstay_archive_verified_timestamp_seconds{job="mainstay-archiver", archive="good", instance="a"}', values: 0+0x59 3600+60x140 stale}
      - {series: 'mainstay_archive_verified_timestamp_seconds{job="mainstay-archiver", archive="good", instance="b"}', values: 0+0x261 15720+60x100}
      - {series: 'mainstay_archive_status{job="mainstay-archiver", archive="good", instance="a"}', values: 0 1 1 0+0x190 stale}
      - {series: 'mainstay_archive_status{job="mainstay-archiver", archive="good", instance="b"}', values: 0+0x360}
      - {series: 'mainstay_archive_base_overdue{job="mainstay-archiver", archive="good", instance="b"}', values: 0+0x360}
      # This archiver writes every ten minutes.
      - {series: 'mainstay_archive_restorable_timestamp_seconds{job="etcd-archiver", archive="good"}', values: -600+60x360}
      - {series: 'mainstay_archive_interval_seconds{job="etcd-archiver", archive="good"}', values: 600+0x360}
      # Each of these archives has one fault.
      - {series: 'mainstay_archive_restorable_timestamp_seconds{job="mainstay-archiver", archive="stuck", instance="c"}', values: 60+0x360}
      - {series: 'mainstay_archive_restorable_timestamp_seconds{job="mainstay-archiver", archive="only-standby", instance="d"}', values: 0+0x360}
      - {series: 'mainstay_archive_restorable_timestamp_seconds{job="mainstay-archiver", archive="vanished", instance="e"}', values: 0+60x10 stale}
      - {series: 'mainstay_archive_restorable_timestamp_seconds{job="mainstay-archiver", archive="future", instance="f"}', values: 9000000+0x360}
      - {series: 'mainstay_archive_status{job="mainstay-archiver", archive="error", instance="g"}', values: 2+0x360}
      - {series: 'mainstay_archive_status{job="mainstay-archiver", archive="error", instance="h"}', values: 0+0x360}
      - {series: 'mainstay_archive_status{job="mainstay-archiver", archive="warning", instance="i"}', values: 1+0x360}
      - {series: 'mainstay_archive_base_overdue{job="mainstay-archiver", archive="overdue", instance="j"}', values: 1+0x360}
      - {series: 'mainstay_archive_base_overdue{job="mainstay-archiver", archive="overdue", instance="k"}', values: 0+0x360}
      - {series: 'mainstay_archive_verified_timestamp_seconds{job="mainstay-archiver", archive="verified-once", instance="l"}', values: 3600+0x360}
      - {series: 'mainstay_archive_verified_timestamp_seconds{job="mainstay-archiver", archive="never-verified", instance="m"}', values: 0+0x360}
    promql_expr_test:
      - expr: max_over_time(ALERTS{alertstate="firing", archive="good"}[7h])
        eval_time: 6h
        exp_samples: []
      - expr: count by (alertname, archive, instance) (ALERTS{alertstate="firing"})
        eval_time: 6h
        exp_samples:
          - {labels: '{alertname="MainstayArchiverDown", instance="never-started"}', value: 1}
          - {labels: '{alertname="MainstayArchiveBehind", archive="stuck"}', value: 1}
          - {labels: '{alertname="MainstayArchiveBehind", archive="only-standby"}', value: 1}
          - {labels: '{alertname="MainstayArchiveBehind", archive="vanished"}', value: 1}
          - {labels: '{alertname="MainstayArchiveBehind", archive="future"}', value: 1}
          - {labels: '{alertname="MainstayArchiveError", archive="error"}', value: 1}
          - {labels: '{alertname="MainstayArchiveWarning", archive="warning"}', value: 1}
          - {labels: '{alertname="MainstayArchiveBaseOverdue", archive="overdue"}', value: 1}
          - {labels: '{alertname="MainstayArchiveNotVerified", archive="verified-once"}', value: 1}
          - {labels: '{alertname="MainstayArchiveNotVerified", archive="never-verified"}', value: 1}
