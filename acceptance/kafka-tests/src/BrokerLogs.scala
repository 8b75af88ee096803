package kafka.server

import java.io.File
import java.nio.file.Files
import scala.jdk.CollectionConverters._
import scala.jdk.OptionConverters._
import kafka.cluster.Partition
import org.apache.kafka.clients.admin.{AlterConfigOp, ConfigEntry}
import org.apache.kafka.clients.consumer.OffsetAndMetadata
import org.apache.kafka.common.TopicPartition
import org.apache.kafka.common.config.ConfigResource
import org.apache.kafka.common.record.internal.FileRecords
import org.apache.kafka.metadata.LeaderAndIsr
import org.apache.kafka.storage.internals.log.{LogCleaner, LogManager, LogSegment, UnifiedLog}
import org.apache.kafka.storage.internals.log.{ProducerStateEntry, ProducerStateManager, ProducerStateManagerConfig}

/** The partitions of a broker as tests see them: by the files in its log directories, and by what it answers. */
class BrokerLogs(config: KafkaConfig, node: ZwirnNode) {
  lazy val logManager: LogManager = Stub(classOf[LogManager]) {
    case ("getLog", Seq(partition: TopicPartition, _*)) => dirOf(partition).map(log(partition, _)).toJava
    case ("cleaner", _) => cleaner
    case ("liveLogDirs", _) => config.logDirs.asScala.map(new File(_)).asJava
    case ("producerStateManagerConfig", _) =>
      new ProducerStateManagerConfig(brokerConfig("producer.id.expiration.ms").toInt, true)
  }

  lazy val replicaManager: ReplicaManager = Stub(classOf[ReplicaManager]) {
    case ("onlinePartition", Seq(partition: TopicPartition)) => dirOf(partition).map(replica(partition, _))
    case ("localLog", Seq(partition: TopicPartition)) => dirOf(partition).map(log(partition, _))
    case ("metadataCache", _) => node.cache
    case ("logManager", _) => logManager
  }

  /**
   * A node makes a replica's directory a moment after the record that we know it by, and renames it when the replica moves to
   * another log directory. Tests expect a broker to know its replicas all the time.
   */
  private def dirOf(partition: TopicPartition): Option[File] = {
    def found = config.logDirs.asScala.map(dir => new File(new File(dir).getAbsoluteFile, partition.toString)).find(_.exists)
    val end = System.currentTimeMillis + 5000
    while (found.isEmpty && hasReplicaOf(partition) && System.currentTimeMillis < end) Thread.sleep(10)
    found
  }

  private def hasReplicaOf(partition: TopicPartition): Boolean =
    Option(node.cache.currentImage.topics.getTopic(partition.topic))
      .flatMap(topic => Option(topic.partitions.get(partition.partition)))
      .exists(_.replicas.contains(config.brokerId))

  private def log(partition: TopicPartition, dir: File): UnifiedLog = Stub(classOf[UnifiedLog]) {
    case ("dir", _) => dir
    case ("parentDir", _) => dir.getParent
    case ("name", _) => dir.getName
    case ("topicPartition", _) => partition
    case ("logStartOffset", _) => node.logStart(partition)
    case ("logEndOffset" | "highWatermark", _) => LogFiles.end(dir)
    case ("producerStateManager", _) => producers(partition)
    case ("logSegments", _) => LogFiles.segments(dir).map { case (_, file) => segment(file) }.asJava
    case ("roll", _) => roll(partition); null
  }

  private def segment(file: File): LogSegment = {
    val records = FileRecords.open(file, false)
    Stub(classOf[LogSegment]) { case ("log", _) => records }
  }

  private def replica(partition: TopicPartition, dir: File): Partition = {
    def leadership: LeaderAndIsr = node.cache.getLeaderAndIsr(partition.topic, partition.partition).get
    def isLeader = leadership.leader == config.brokerId
    Stub(classOf[Partition]) {
      case ("topicPartition", _) => partition
      case ("log", _) => Some(log(partition, dir))
      case ("isLeader", _) => isLeader
      case ("leaderLogIfLocal", _) => Option.when(isLeader)(log(partition, dir))
      case ("leaderIdIfLocal", _) => Option.when(isLeader)(config.brokerId)
      case ("leaderReplicaIdOpt", _) => Some(leadership.leader)
      case ("getLeaderEpoch", _) => leadership.leaderEpoch
      case ("inSyncReplicaIds", _) => leadership.isr.asScala.map(_.toInt).toSet
    }
  }

  private def producers(partition: TopicPartition): ProducerStateManager = {
    val known = node.withAdmin(_.describeProducers(java.util.List.of(partition)).partitionResult(partition).get).activeProducers
    val entries = known.asScala.map { producer =>
      Long.box(producer.producerId) -> new ProducerStateEntry(producer.producerId, producer.producerEpoch.toShort,
        producer.coordinatorEpoch.orElse(-1), producer.lastTimestamp, producer.currentTransactionStartOffset)
    }
    Stub(classOf[ProducerStateManager]) { case ("activeProducers", _) => entries.toMap.asJava }
  }

  private def brokerConfig(key: String): String = {
    val broker = new ConfigResource(ConfigResource.Type.BROKER, config.brokerId.toString)
    node.withAdmin(_.describeConfigs(java.util.List.of(broker)).all.get).get(broker).get(key).value
  }

  /**
   * Tests roll the partition of `__consumer_offsets` to have it compacted. Nobody can ask a broker for that; but a segment that
   * is older than its topic allows ends with the next append, and committing an offset is one.
   */
  private def roll(partition: TopicPartition): Unit = node.withAdmin { admin =>
    val topic = new ConfigResource(ConfigResource.Type.TOPIC, partition.topic)
    def alter(operation: AlterConfigOp.OpType): Unit = {
      val change = new AlterConfigOp(new ConfigEntry("segment.ms", "1"), operation)
      admin.incrementalAlterConfigs(java.util.Map.of(topic, java.util.List.of(change))).all.get
      // The controller has it; the broker follows.
      Thread.sleep(300)
    }
    val committed = new TopicPartition(admin.listTopics.names.get.iterator.next(), 0)
    alter(AlterConfigOp.OpType.SET)
    admin.alterConsumerGroupOffsets("rolls-the-log", java.util.Map.of(committed, new OffsetAndMetadata(0))).all.get
    alter(AlterConfigOp.OpType.DELETE)
  }

  private def cleaner: LogCleaner = Stub(classOf[LogCleaner]) {
    case ("awaitCleaned", Seq(partition: TopicPartition, offset: Long, timeoutMs: Long)) =>
      val end = System.currentTimeMillis + timeoutMs
      while (cleanedUpTo(partition) < offset && System.currentTimeMillis < end) Thread.sleep(50)
      cleanedUpTo(partition) >= offset
  }

  /** By the cleaner's checkpoint: a line has topic, partition and offset. */
  private def cleanedUpTo(partition: TopicPartition): Long = {
    val lines = dirOf(partition).map(dir => new File(dir.getParentFile, "cleaner-offset-checkpoint")).filter(_.exists)
      .toSeq.flatMap(file => Files.readAllLines(file.toPath).asScala)
    val start = s"${partition.topic} ${partition.partition} "
    lines.find(_.startsWith(start)).fold(-1L)(_.drop(start.length).toLong)
  }
}
