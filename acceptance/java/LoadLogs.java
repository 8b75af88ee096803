import java.io.File;
import java.util.Arrays;
import java.util.HashSet;
import java.util.Map;
import java.util.Optional;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.Uuid;
import org.apache.kafka.common.utils.Time;
import org.apache.kafka.server.util.KafkaScheduler;
import org.apache.kafka.storage.internals.checkpoint.OffsetCheckpointFile;
import org.apache.kafka.storage.internals.log.LogConfig;
import org.apache.kafka.storage.internals.log.LogDirFailureChannel;
import org.apache.kafka.storage.internals.log.ProducerStateManagerConfig;
import org.apache.kafka.storage.internals.log.UnifiedLog;
import org.apache.kafka.storage.log.metrics.BrokerTopicStats;

/**
 * Opens each partition of a log directory with Kafka's own classes, and prints the partitions and checkpoints that would
 * stop a broker or fail the directory. Recovery changes the files, so the argument must be a scratch copy.
 */
public class LoadLogs {
    public static void main(String[] args) {
        File root = new File(args[0]);
        boolean clean = new File(root, ".kafka_cleanshutdown").exists();
        var starts = checkpoint(root, "log-start-offset-checkpoint");
        var recoveryPoints = checkpoint(root, "recovery-point-offset-checkpoint");
        checkpoint(root, "replication-offset-checkpoint");
        checkpoint(root, "cleaner-offset-checkpoint");
        var scheduler = new KafkaScheduler(1);
        scheduler.startup();
        var config = new LogConfig(Map.of("segment.index.bytes", "4096"));
        var topicIds = new HashSet<Uuid>();
        File[] dirs = root.listFiles(file -> file.getName().matches("case-\\d+-0"));
        Arrays.sort(dirs);
        for (File dir : dirs) {
            var failures = new LogDirFailureChannel(1);
            try {
                TopicPartition partition = UnifiedLog.parseTopicPartitionName(dir);
                var log = UnifiedLog.create(dir, config,
                    starts.getOrDefault(partition, 0L), recoveryPoints.getOrDefault(partition, 0L),
                    scheduler, new BrokerTopicStats(), Time.SYSTEM, 900_000, new ProducerStateManagerConfig(86_400_000, false),
                    600_000, failures, clean, Optional.empty());
                // Such a log aborts the broker's metadata update, and other partitions get no leader. Donors sort first.
                if (log.topicId().isPresent() && !topicIds.add(log.topicId().get())) {
                    System.out.println(dir.getName() + " has another topic's id");
                }
                // The broker fails the directory later, when it deletes such a snapshot.
                if (dir.listFiles(file -> file.getName().endsWith(".snapshot") && !file.exists()).length > 0) {
                    System.out.println(dir.getName() + " has a dangling link for a snapshot");
                }
                if (failures.hasOfflineLogDir(root.getPath())) {
                    System.out.println(dir.getName() + " fails the log directory");
                }
            } catch (Exception e) {
                System.out.println(dir.getName() + " " + e.getClass().getSimpleName());
            }
        }
        System.exit(0);
    }

    static Map<TopicPartition, Long> checkpoint(File root, String name) {
        try {
            return new OffsetCheckpointFile(new File(root, name), new LogDirFailureChannel(1)).read();
        } catch (Exception e) {
            System.out.println(name + " " + e.getClass().getSimpleName());
            return Map.of();
        }
    }
}
