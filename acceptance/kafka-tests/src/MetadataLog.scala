package kafka.server

import java.io.File
import scala.jdk.CollectionConverters._
import org.apache.kafka.common.metadata.{AbortTransactionRecord, BeginTransactionRecord, EndTransactionRecord}
import org.apache.kafka.common.protocol.ByteBufferAccessor
import org.apache.kafka.common.record.internal.{FileRecords, RecordBatch}
import org.apache.kafka.image.{MetadataDelta, MetadataImage, MetadataProvenance}
import org.apache.kafka.metadata.{KRaftMetadataCache, MetadataRecordSerde}
import org.apache.kafka.server.common.KRaftVersion

/** The files of a partition, read from outside while its node writes them. */
object LogFiles {
  /** By their first offsets. */
  def segments(dir: File): Seq[(Long, File)] = Option(dir.listFiles).toSeq.flatten
    .filter(_.getName.matches("\\d{20}\\.log")).map(file => file.getName.take(20).toLong -> file).sortBy(_._1)

  def read[T](file: File)(use: Iterator[RecordBatch] => T): T = {
    val records = FileRecords.open(file, false)
    try use(records.batches.asScala.iterator) finally records.channel.close()
  }

  /** The offset behind the last batch. */
  def end(dir: File): Long = segments(dir).lastOption.fold(0L) { case (base, file) =>
    read(file)(_.foldLeft(base)((_, batch) => batch.nextOffset))
  }
}

/**
 * Follows the metadata log of a node, up to what is committed, and keeps one of Kafka's own caches by it. Tests ask this
 * cache for leaders, replicas in sync and topic ids. `committedEnd` asks the node, and has no answer while it starts.
 */
class MetadataLog(val dir: File, nodeId: Int, committedEnd: () => Option[Long]) {
  val cache = new KRaftMetadataCache(nodeId, () => KRaftVersion.KRAFT_VERSION_1)
  /** Told of each image before `applied` says so. */
  @volatile var onImage: MetadataImage => Unit = _ => ()
  /** The last offset that the cache knows of, or -1. */
  @volatile var applied: Long = -1
  private val serde = new MetadataRecordSerde
  private var image = MetadataImage.EMPTY
  private var next = 0L
  /** How much was written when everything in the log was committed and applied: until there is more, nothing is read. */
  private var seen = -1L
  private var thread: Option[Thread] = None

  /** Begins anew: what a node had not committed when it stopped may be gone. */
  def follow(): Unit = {
    image = MetadataImage.EMPTY
    next = 0
    seen = -1
    applied = -1
    val follower = new Thread(() => run(), s"metadata-log-$nodeId")
    follower.setDaemon(true)
    follower.start()
    thread = Some(follower)
  }

  def stop(): Unit = {
    thread.foreach { follower => follower.interrupt(); follower.join() }
    thread = None
  }

  private def run(): Unit = try {
    while (!Thread.interrupted()) {
      // A batch that is only half written cannot be read yet, and a segment may be deleted under our hands.
      try step() catch { case e: Exception if !e.isInstanceOf[InterruptedException] => Thread.sleep(100) }
      Thread.sleep(15)
    }
  } catch { case _: InterruptedException => }

  private def step(): Unit = {
    val segments = LogFiles.segments(dir)
    val written = segments.lastOption.fold(-1L) { case (base, file) => base + file.length }
    if (written != seen) committedEnd().foreach { end =>
      if (next < segments.head._1) loadSnapshot()
      if (next >= segments.head._1 && replay(segments, end)) seen = written
    }
  }

  /** Whether that was all. */
  private def replay(segments: Seq[(Long, File)], end: Long): Boolean = {
    val delta = new MetadataDelta.Builder().setImage(image).build()
    var reached = next
    var provenance: Option[MetadataProvenance] = None
    val nextBases = segments.drop(1).map(_._1) :+ Long.MaxValue
    val unread = segments.zip(nextBases).collect { case ((_, file), nextBase) if nextBase > next => file }
    val isAll = unread.forall(LogFiles.read(_)(_.filter(_.nextOffset > next).forall { batch =>
      val isCommitted = batch.nextOffset <= end
      if (isCommitted) {
        play(delta, batch)
        reached = batch.nextOffset
        provenance = Some(new MetadataProvenance(reached - 1, batch.partitionLeaderEpoch, batch.maxTimestamp, true))
      }
      isCommitted
    }))
    provenance.foreach(publish(delta, reached, _))
    isAll
  }

  private def loadSnapshot(): Unit = {
    val snapshots = Option(dir.listFiles).toSeq.flatten.filter(_.getName.matches("\\d{20}-\\d{10}\\.checkpoint"))
    snapshots.sortBy(_.getName).lastOption.foreach { file =>
      val delta = new MetadataDelta.Builder().setImage(MetadataImage.EMPTY).build()
      LogFiles.read(file)(_.foreach(play(delta, _)))
      delta.finishSnapshot()
      val end = file.getName.take(20).toLong
      publish(delta, end, new MetadataProvenance(end - 1, file.getName.slice(21, 31).toInt, 0, true))
    }
  }

  private def play(delta: MetadataDelta, batch: RecordBatch): Unit =
    if (!batch.isControlBatch) for (record <- batch.asScala) {
      val value = record.value
      serde.read(new ByteBufferAccessor(value), value.remaining).message match {
        // They frame records and change nothing themselves.
        case _: BeginTransactionRecord | _: EndTransactionRecord | _: AbortTransactionRecord =>
        case message => delta.replay(message)
      }
    }

  private def publish(delta: MetadataDelta, end: Long, provenance: MetadataProvenance): Unit = {
    image = delta.apply(provenance)
    cache.setImage(image)
    onImage(image)
    next = end
    applied = end - 1
  }
}
