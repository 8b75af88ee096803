# Alert rules for Prometheus. Each names its fault and what to do first; docs/monitoring.md says how to use them.
groups:
  - name: zwirn
    rules:
      - alert: KafkaNodeDown
        expr: up{job=~".*(kafka|zwirn).*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          action: Look at the end of the node's log, and start it again.

      - alert: KafkaBrokerFenced
        expr: max(kafka_controller_kafkacontroller_fencedbrokercount) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} registered broker(s) do not serve"
          action: Start them, or have them forgotten by kafka-cluster.sh unregister.

      - alert: KafkaNoController
        expr: sum(kafka_controller_kafkacontroller_activecontrollercount) != 1 or absent(kafka_controller_kafkacontroller_activecontrollercount)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The cluster has no active controller, or more than one is told of
          action: A majority of the controllers has to run and to reach each other.

      - alert: KafkaPartitionsOffline
        expr: max(kafka_controller_kafkacontroller_offlinepartitionscount) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partition(s) have no leader: nobody reads or writes them"
          action: Bring back the brokers that have their replicas; kafka-topics.sh --describe --unavailable-partitions names them.

      - alert: KafkaPartitionsUnderMinIsr
        expr: sum(kafka_server_replicamanager_underminisrpartitioncount) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partition(s) refuse writes with acks=all"
          action: Bring back the brokers that are missing; kafka-topics.sh --describe --under-min-isr-partitions names the partitions.

      - alert: KafkaPartitionsUnderReplicated
        expr: sum(kafka_server_replicamanager_underreplicatedpartitions) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} partition(s) have replicas out of sync"
          action: See whether a broker is down, full, or too slow.

      - alert: KafkaUncleanElection
        expr: sum(increase(kafka_controller_controllerstats_uncleanleaderelections_total[15m])) > 0
        labels: {severity: critical}
        annotations:
          summary: A partition is led by a replica that was not in sync; records may be lost
          action: The controller's log names the partition. See unclean.leader.election.enable.

      - alert: KafkaRecordsQuarantined
        expr: zwirn_quarantine_entries{reason!~"diverged|torn-write"} > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has quarantined records ({{ $labels.reason }}) that the partition may lack"
          action: Run zwirn quarantine list, replay or export what you need, then purge the entries. See docs/quarantine.md.

      - alert: KafkaQuarantineEvicted
        expr: increase(zwirn_quarantine_evictions_total{reason!~"diverged|torn-write"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} deleted quarantined records ({{ $labels.reason }}) to free space"
          action: Export the remaining entries, then raise zwirn.quarantine.max.bytes or free disk space.

      - alert: KafkaDiskFull
        expr: zwirn_log_directory_full == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.directory }} on {{ $labels.instance }} takes no more records"
          action: Delete topics, shorten their retention, or give the disk more room.

      - alert: KafkaDiskFillsUp
        expr: zwirn_log_directory_free_bytes / zwirn_log_directory_total_bytes < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.directory }} on {{ $labels.instance }} has {{ $value | humanizePercentage }} of its room left"
          action: Delete topics, shorten their retention, or give the disk more room.

      - alert: KafkaLogDirectoryOffline
        expr: kafka_log_logmanager_offlinelogdirectorycount > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} of the log directories of {{ $labels.instance }} failed"
          action: Replace the disk; the node's log names it. The broker fetches its replicas anew.

      - alert: KafkaGroupFallsBehind
        expr: >
          sum by (consumergroup, topic) (kafka_consumergroup_lag_sum) > 1000
          and sum by (consumergroup, topic) (delta(kafka_consumergroup_lag_sum[10m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.consumergroup }} is {{ $value }} records behind in {{ $labels.topic }}, and more and more"
          action: See whether its members run (kafka-consumer-groups.sh --describe), and give it more of them.

      - alert: KafkaNodeBusy
        expr: kafka_server_kafkarequesthandlerpool_requesthandleravgidle_percent < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is idle for {{ $value | humanizePercentage }} of the time only"
          action: Move leaders to other brokers, or clients to larger batches.

      - alert: KafkaInternalTopicMissing
        expr: zwirn_internal_topics_missing > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Groups or transactions wait for a topic that cannot be created
          action: /readyz of {{ $labels.instance }} says why; most often there are fewer brokers than offsets.topic.replication.factor.

      - alert: KafkaCertificateEnds
        expr: zwirn_tls_certificate_not_after_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of listener {{ $labels.listener }} on {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"
          action: Put a new one into its key store; the node takes it while it runs.
