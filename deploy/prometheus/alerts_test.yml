# Run with: promtool test rules alerts_test.yml. It covers the alerts that the monitoring story cannot trigger on a real cluster.
rule_files:
  - alerts.yml

tests:
  - interval: 1m
    input_series:
      - series: kafka_controller_controllerstats_uncleanleaderelections_total{instance="a"}
        values: 0x10 1x10
      - series: kafka_log_logmanager_offlinelogdirectorycount{instance="a"}
        values: 0x10 1x10
      - series: kafka_server_kafkarequesthandlerpool_requesthandleravgidle_percent{instance="a"}
        values: 0.9x10 0.05x10
      - series: zwirn_internal_topics_missing{instance="a"}
        values: 0x10 1x10
      - series: zwirn_groups_unmonitored{instance="a"}
        values: 0x10 1x10
      - series: kafka_controller_kafkacontroller_activecontrollercount{instance="a"}
        values: 1x20
      - series: zwirn_tls_certificate_not_after_seconds{instance="a"}
        values: 1210000x20
      - series: zwirn_remote_stuck_replicas{instance="a"}
        values: 0 1 1 0x7 1x10
      - series: zwirn_remote_problems{instance="a",cause="unused"}
        values: 1x20
      - series: zwirn_remote_problems{instance="a",cause="missing"}
        values: 0x10 1x10
      - series: zwirn_scrub_damaged_ranges{instance="a"}
        values: 0x10 1x10
      - series: zwirn_repair_ranges_lost_total{instance="a"}
        values: 0x10 1x10
      - series: zwirn_repair_ranges_in_doubt_total{instance="a"}
        values: 0x10 1x10
      - series: zwirn_scrub_divergent_partitions{instance="a"}
        values: 0x10 1x10
      - series: zwirn_scrub_read_errors_total{instance="a"}
        values: 0x10 1x10
      - series: zwirn_quarantine_entries{instance="a",reason="diverged"}
        values: 1+1x20
      - series: zwirn_quarantine_entries{instance="a",reason="damaged"}
        values: 0x10 1x10
      - series: zwirn_quarantine_evictions_total{instance="a",reason="diverged"}
        values: 1+1x20
      - series: zwirn_quarantine_evictions_total{instance="a",reason="damaged"}
        values: 0x10 1x10
      - series: zwirn_mirror_lag_seconds{mirror="dr",topic="t"}
        values: 0x10 90x10
      - series: zwirn_mirror_partitions{mirror="dr",state="connecting"}
        values: 0x10 1x10
      - series: zwirn_mirror_partitions{mirror="dr",state="failed"}
        values: 0x10 1x10
      - series: zwirn_mirror_partitions{mirror="dr",state="paused"}
        values: 0x10 1x10
      - series: zwirn_mirror_failed_topics{mirror="dr"}
        values: 0x10 1x10
      - series: zwirn_mirror_partitions{mirror="dr",state="fenced"}
        values: 0x10 1x10
      - series: zwirn_mirror_problems{mirror="dr"}
        values: 0x20
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"}) by (alertname)
        eval_time: 4m
        exp_samples: []
      - expr: count(ALERTS{alertstate="firing"}) by (alertname)
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="KafkaUncleanElection"}', value: 1}
          - {labels: '{alertname="KafkaLogDirectoryOffline"}', value: 1}
          - {labels: '{alertname="KafkaNodeBusy"}', value: 1}
          - {labels: '{alertname="KafkaInternalTopicMissing"}', value: 1}
          - {labels: '{alertname="KafkaGroupsUnmonitored"}', value: 1}
          - {labels: '{alertname="KafkaCertificateEnds"}', value: 1}
          - {labels: '{alertname="KafkaRemoteCopiesStuck"}', value: 1}
          - {labels: '{alertname="KafkaRemoteRecordsUnreadable"}', value: 1}
          - {labels: '{alertname="KafkaDamageNotRepaired"}', value: 1}
          - {labels: '{alertname="KafkaRecordsLost"}', value: 1}
          - {labels: '{alertname="KafkaRecordsInDoubt"}', value: 1}
          - {labels: '{alertname="KafkaReplicasDiffer"}', value: 1}
          - {labels: '{alertname="KafkaSegmentUnreadable"}', value: 1}
          - {labels: '{alertname="KafkaRecordsQuarantined"}', value: 1}
          - {labels: '{alertname="KafkaQuarantineEvicted"}', value: 1}
          - {labels: '{alertname="KafkaMirrorFallsBehind"}', value: 1}
          - {labels: '{alertname="KafkaMirrorLagUnknown"}', value: 1}
          - {labels: '{alertname="KafkaMirrorPartitionsFailed"}', value: 1}
          - {labels: '{alertname="KafkaMirrorPaused"}', value: 1}
          - {labels: '{alertname="KafkaMirrorIncomplete"}', value: 1}
          - {labels: '{alertname="KafkaMirrorBlocksWrites"}', value: 1}
