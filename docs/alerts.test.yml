# Tests for `promtool test rules`. Each rule must fire for the job "bad" and stay silent for the job "good".
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="mainstay-good", instance="a"}', values: 1 0 1+0x900}
      - {series: 'up{job="mainstay-good", instance="b"}', values: 1+0x900}
      - {series: 'up{job="mainstay-good", instance="c"}', values: 1+0x900}
      - {series: 'up{job="mainstay-bad", instance="a"}', values: 1+0x900}
      - {series: 'up{job="mainstay-bad", instance="b"}', values: 0+0x900}
      - {series: 'up{job="mainstay-bad", instance="c"}', values: 0+0x900}
      - {series: 'etcd_server_has_leader{job="mainstay-good"}', values: 1 0 1+0x900}
      - {series: 'etcd_server_has_leader{job="mainstay-bad"}', values: 0+0x900}
      - {series: 'etcd_server_leader_changes_seen_total{job="mainstay-good"}', values: 8 9 10+0x900}
      - {series: 'etcd_server_leader_changes_seen_total{job="mainstay-bad"}', values: 0+1x900}
      - {series: 'etcd_debugging_server_alarms{job="mainstay-good", alarm_type="NOSPACE"}', values: 0+0x900}
      - {series: 'etcd_debugging_server_alarms{job="mainstay-good", alarm_type="CORRUPT"}', values: 0+0x900}
      - {series: 'etcd_debugging_server_alarms{job="mainstay-bad", alarm_type="NOSPACE"}', values: 1+0x900}
      - {series: 'etcd_debugging_server_alarms{job="mainstay-bad", alarm_type="CORRUPT"}', values: 1+0x900}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="mainstay-good"}', values: 70+0x900}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="mainstay-bad"}', values: 90+0x900}
      - {series: 'etcd_server_quota_backend_bytes{job="mainstay-good"}', values: 100+0x900}
      - {series: 'etcd_server_quota_backend_bytes{job="mainstay-bad"}', values: 100+0x900}
      - {series: 'mainstay_disk_free_bytes{job="mainstay-good"}', values: 80+0x900}
      - {series: 'mainstay_disk_free_bytes{job="mainstay-bad"}', values: 80+0x900}
      - {series: 'mainstay_disk_short{job="mainstay-good"}', values: 0+0x900}
      - {series: 'mainstay_disk_short{job="mainstay-bad"}', values: 1+0x900}
      - {series: 'mainstay_disk_wait_seconds{job="mainstay-good"}', values: 0.1+0x900}
      - {series: 'mainstay_disk_wait_seconds{job="mainstay-bad"}', values: 0+60x900}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="mainstay-good", le="0.128"}', values: 0+100x900}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="mainstay-good", le="+Inf"}', values: 0+100x900}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="mainstay-bad", le="0.128"}', values: 0+90x900}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="mainstay-bad", le="0.512"}', values: 0+100x900}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="mainstay-bad", le="+Inf"}', values: 0+100x900}
      - {series: 'mainstay_certificate_not_after_seconds{job="mainstay-good"}', values: 2592000+0x900}
      - {series: 'mainstay_certificate_not_after_seconds{job="mainstay-bad"}', values: 604800+0x900}
      # A standby archiver reports 0. A healthy archive must not hide one that is stuck or whose archiver is gone.
      - {series: 'up{job="archiver-good"}', values: 1+0x900}
      - {series: 'up{job="archiver-bad"}', values: 1+0x900}
      - {series: 'up{job="archiver-gone"}', values: 0+0x900}
      - {series: 'mainstay_archive_restorable_timestamp_seconds{job="archiver-good", instance="a"}', values: 0+60x900}
      - {series: 'mainstay_archive_restorable_timestamp_seconds{job="archiver-good", instance="b"}', values: 0+0x900}
      - {series: 'mainstay_archive_restorable_timestamp_seconds{job="archiver-bad"}', values: 60+0x900}
      - {series: 'mainstay_archive_base_timestamp_seconds{job="archiver-good"}', values: 0+50x900}
      - {series: 'mainstay_archive_base_timestamp_seconds{job="archiver-bad"}', values: 60+0x900}
    promql_expr_test:
      # One missed scrape and one election alert nobody.
      - expr: max_over_time(ALERTS{alertstate="firing", job=~".*-good"}[15h])
        eval_time: 14h
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 14h
        exp_samples:
          - {labels: '{alertname="MainstayMemberDown"}', value: 2}
          - {labels: '{alertname="MainstayNoQuorum"}', value: 1}
          - {labels: '{alertname="MainstayNoLeader"}', value: 1}
          - {labels: '{alertname="MainstayFrequentElections"}', value: 1}
          - {labels: '{alertname="MainstayNoSpace"}', value: 1}
          - {labels: '{alertname="MainstayCorrupt"}', value: 1}
          - {labels: '{alertname="MainstayQuotaNearlyFull"}', value: 1}
          - {labels: '{alertname="MainstayDiskLow"}', value: 1}
          - {labels: '{alertname="MainstayDiskFull"}', value: 1}
          - {labels: '{alertname="MainstayDiskSlow"}', value: 1}
          - {labels: '{alertname="MainstayDiskHangs"}', value: 1}
          - {labels: '{alertname="MainstayCertificateExpires"}', value: 1}
          - {labels: '{alertname="MainstayArchiveStopped"}', value: 2}
          - {labels: '{alertname="MainstayArchiveBaseOld"}', value: 1}
