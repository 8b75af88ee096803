# Alert rules for Prometheus. Each describes the fault and the first step to take. See docs/monitoring.md.
groups:
  - name: zwirn
    rules:
      - alert: KafkaNodeDown
        expr: up{job=~".*(kafka|zwirn).*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not responding"
          action: Read the end of the node's log, then restart the node.

      - alert: KafkaBrokerFenced
        expr: max(kafka_controller_kafkacontroller_fencedbrokercount) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} registered broker(s) are fenced"
          action: Start them, or remove them with kafka-cluster.sh unregister.

      - alert: KafkaNoController
        expr: sum(kafka_controller_kafkacontroller_activecontrollercount) != 1 or absent(kafka_controller_kafkacontroller_activecontrollercount)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The cluster has no active controller, or more than one node claims to be active
          action: Check that a majority of the controllers are running and can reach each other.

      - alert: KafkaPartitionsOffline
        expr: max(kafka_controller_kafkacontroller_offlinepartitionscount) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partition(s) have no leader and cannot be read or written"
          action: Restart the brokers that hold their replicas. kafka-topics.sh --describe --unavailable-partitions lists the partitions.

      - alert: KafkaElectionWaits
        expr: max(zwirn_partitions_awaiting_recovery) > 0
        for: 6m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partition(s) have no leader because no replica is known to be complete"
          action: zwirn why names the replicas that the election waits for. Bring them back, or run an unclean election.

      - alert: KafkaPartitionsUnderMinIsr
        expr: sum(kafka_server_replicamanager_underminisrpartitioncount) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partition(s) refuse writes with acks=all"
          action: Restart the missing brokers. kafka-topics.sh --describe --under-min-isr-partitions lists the partitions.

      - alert: KafkaPartitionsUnderReplicated
        expr: sum(kafka_server_replicamanager_underreplicatedpartitions) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} partition(s) have replicas out of sync"
          action: Check whether a broker is down, full, or too slow.

      - alert: KafkaUncleanElection
        expr: sum(increase(kafka_controller_controllerstats_uncleanleaderelections_total[15m])) > 0
        labels: {severity: critical}
        annotations:
          summary: A partition is led by a replica that was not in sync; records may be lost
          action: The controller's log names the partition. See unclean.leader.election.enable.

      - alert: KafkaDamageNotRepaired
        expr: zwirn_scrub_damaged_ranges > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has damaged records that no other replica can supply"
          action: The broker's log names the file and each replica's answer. See docs/repair.md.

      - alert: KafkaReplicaDamaged
        expr: zwirn_damaged_replicas > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} damaged replica(s), and reassignments of their partitions may wait"
          action: zwirn why names the partitions, and the broker's log says what the repair waits for.

      - alert: KafkaRetentionPaused
        expr: zwirn_retention_paused_topics > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} deletes no records of {{ $value }} topic(s), because the metadata may have gone backwards"
          action: The broker's log names the topics. Check their retention, and set it again; see docs/disasters.md.

      - alert: KafkaRecordsLost
        expr: zwirn_repair_ranges_lost_total > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has found offsets that no replica has"
          action: zwirn why names the partition and the offsets. See docs/repair.md.

      - alert: KafkaRecordsInDoubt
        expr: zwirn_repair_ranges_in_doubt_total > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} may hold deleted keys or aborted records again"
          action: zwirn why names the partition and the offsets. See docs/repair.md.

      - alert: KafkaReplicasDiffer
        expr: zwirn_scrub_divergent_partitions > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has found replicas with different committed records"
          action: Run zwirn verify. Stop the broker with the wrong replica, create an empty file zwirn-damage in the partition's directory and start it. See docs/repair.md.

      - alert: KafkaSegmentUnreadable
        expr: increase(zwirn_scrub_read_errors_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The scrub of {{ $labels.instance }} cannot read a segment"
          action: The broker's log names the file. Check the disk, and move its replicas away.

      - alert: KafkaRecordsQuarantined
        expr: zwirn_quarantine_entries{reason!~"diverged|torn-write"} > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has quarantined records ({{ $labels.reason }}) that the partition may lack"
          action: Run zwirn quarantine list, replay or export what you need, then purge the entries. See docs/repair.md.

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
          summary: "{{ $labels.directory }} on {{ $labels.instance }} is full and refuses records"
          action: Delete topics, shorten their retention, or enlarge the disk.

      - alert: KafkaDiskFillsUp
        expr: zwirn_log_directory_free_bytes / zwirn_log_directory_total_bytes < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.directory }} on {{ $labels.instance }} has {{ $value | humanizePercentage }} free space left"
          action: Delete topics, shorten their retention, or enlarge the disk.

      - alert: KafkaLogDirectoryOffline
        expr: kafka_log_logmanager_offlinelogdirectorycount > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} of the log directories of {{ $labels.instance }} failed"
          action: Replace the disk that the node's log names. The broker then copies its replicas again.

      - alert: KafkaRemoteCopiesStuck
        expr: zwirn_remote_stuck_replicas > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} of the tiered replicas on {{ $labels.instance }} cannot move their segments to remote storage"
          action: zwirn why names the cause, and says how long the local disk will last.

      - alert: KafkaRemoteRecordsUnreadable
        expr: zwirn_remote_problems{cause=~"missing|unreadable|unsupported|untiered|wrong-store"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot read all remote records of {{ $value }} of its partitions"
          action: zwirn why names the partitions and the remedy.

      - alert: KafkaMirrorFallsBehind
        expr: max by (job, mirror, topic) (zwirn_mirror_lag_seconds) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Mirror {{ $labels.mirror }} is {{ $value | humanizeDuration }} behind in {{ $labels.topic }}"
          action: A failover would lose that much. Check the network, the source's quotas and the mirror's fetch.max.bytes.

      - alert: KafkaMirrorLagUnknown
        expr: sum by (job, mirror) (zwirn_mirror_partitions{state="connecting"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Mirror {{ $labels.mirror }} does not know the lag of {{ $value }} of its partitions"
          action: The source does not serve them. zwirn mirror describe gives the reason.

      - alert: KafkaMirrorPartitionsFailed
        expr: sum by (job, mirror) (zwirn_mirror_partitions{state="failed"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Mirror {{ $labels.mirror }} cannot copy {{ $value }} of its partitions"
          action: zwirn mirror describe --failed gives the reason and the remedy.

      - alert: KafkaMirrorPaused
        expr: sum by (job, mirror) (zwirn_mirror_partitions{state="paused"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Mirror {{ $labels.mirror }} has {{ $value }} paused partitions"
          action: A failover would lose everything since the pause. zwirn mirror resume continues the copying.

      - alert: KafkaMirrorIncomplete
        expr: max by (job, mirror) (zwirn_mirror_failed_topics + zwirn_mirror_problems) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Mirror {{ $labels.mirror }} cannot copy some topics, settings, groups or ACLs"
          action: zwirn mirror describe gives the reason and the remedy.

      - alert: KafkaMirrorBlocksWrites
        expr: sum by (job, mirror) (zwirn_mirror_partitions{state=~"fenced|stopping"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "A switchover, failover or failback of mirror {{ $labels.mirror }} keeps {{ $value }} of its partitions read-only"
          action: zwirn why names the topics. Run an interrupted command again. After switchover --no-reverse, this is expected.

      - alert: KafkaGroupFallsBehind
        expr: >
          sum by (consumergroup, topic) (kafka_consumergroup_lag_sum) > 1000
          and sum by (consumergroup, topic) (delta(kafka_consumergroup_lag_sum[10m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.consumergroup }} is {{ $value }} records behind in {{ $labels.topic }}, and the lag is growing"
          action: Check that its members are running (kafka-consumer-groups.sh --describe), and add members.

      - alert: KafkaNodeBusy
        expr: kafka_server_kafkarequesthandlerpool_requesthandleravgidle_percent < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is idle only {{ $value | humanizePercentage }} of the time"
          action: Move leaders to other brokers, or have clients send larger batches.

      - alert: KafkaInternalTopicMissing
        expr: zwirn_internal_topics_missing > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Groups or transactions wait for a topic that cannot be created
          action: /readyz of {{ $labels.instance }} gives the reason. Usually there are fewer brokers than offsets.topic.replication.factor.

      - alert: KafkaGroupsUnmonitored
        expr: zwirn_groups_unmonitored > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports no lag for {{ $value }} groups, because it coordinates too many offsets"
          action: Delete the groups that nobody uses, or lower offsets.retention.minutes.

      - alert: KafkaCertificateEnds
        expr: zwirn_tls_certificate_not_after_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of listener {{ $labels.listener }} on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          action: Put a new certificate into the key store. The node reloads it without a restart.
