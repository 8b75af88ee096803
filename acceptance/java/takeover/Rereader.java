// A consumer that reads the tiered topics from offset 0 again and again, so that it is in remote data whenever a node
// changes. It has auto.offset.reset=none, so OFFSET_OUT_OF_RANGE is a finding.

import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.IsolationLevel;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.config.ConfigResource;

class Rereader extends Thread {
    static final List<String> TOPICS = List.of("plain", "packed", "paid");
    static final List<Rereader> all = new ArrayList<>();
    static volatile boolean isAwaited;

    final String isolation;
    /** The start time of the latest complete pass. */
    volatile long lastPassStart = System.nanoTime();
    volatile String progress = "";

    Rereader(String isolation) {
        super("rereader " + isolation);
        this.isolation = isolation;
        setDaemon(true);
    }

    /** Segments roll every few seconds, and only the active one stays local. */
    static void enableTiering() {
        for (String topic : TOPICS) {
            Map<String, String> configs = new HashMap<>(Load.TOPICS.get(topic));
            configs.putAll(Map.of("remote.storage.enable", "true", "local.retention.bytes", "1"));
            // A segment must hold a whole batch, which has up to 16 KiB except in "paid". Many transactions should span two segments.
            configs.put("internal.segment.bytes", topic.equals("paid") ? "1024" : "20000");
            Load.TOPICS.put(topic, configs);
        }
        all.addAll(List.of(new Rereader("read_committed"), new Rereader("read_uncommitted")));
    }

    /** Ends the transactions in "paid" and moves all its records to the store, so that its local log starts behind them. */
    static void stopPayers() throws Exception {
        Load.paying = false;
        for (Thread feeder : Load.feeders) {
            if (feeder instanceof Load.Payer) {
                feeder.join();
            }
        }
        changeLocalRetention(AlterConfigOp.OpType.SET);
        for (int i = 0; i < Load.PARTITIONS; i++) {
            TopicPartition at = new TopicPartition("paid", i);
            long end = offset(at, OffsetSpec.latest(), IsolationLevel.READ_UNCOMMITTED);
            // The last marker may still be on its way.
            while (offset(at, OffsetSpec.latest(), IsolationLevel.READ_COMMITTED) < end
                || offset(at, OffsetSpec.earliestLocal(), IsolationLevel.READ_UNCOMMITTED)
                    < offset(at, OffsetSpec.latest(), IsolationLevel.READ_UNCOMMITTED)) {
                Thread.sleep(100);
            }
        }
        changeLocalRetention(AlterConfigOp.OpType.DELETE);
    }

    static void changeLocalRetention(AlterConfigOp.OpType type) throws Exception {
        Load.admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.TOPIC, "paid"),
            List.of(new AlterConfigOp(new ConfigEntry("local.retention.ms", "1"), type)))).all().get();
    }

    static long offset(TopicPartition at, OffsetSpec spec, IsolationLevel isolation) throws Exception {
        return Load.admin.listOffsets(Map.of(at, spec), new ListOffsetsOptions(isolation)).partitionResult(at).get().offset();
    }

    /** Waits until each consumer has read everything once more. */
    static void awaitPass() throws InterruptedException {
        long start = System.nanoTime();
        isAwaited = true;
        for (Rereader reader : all) {
            while (reader.lastPassStart < start) {
                if (System.nanoTime() - start > Duration.ofSeconds(90).toNanos()) {
                    throw new IllegalStateException(reader.getName() + " does not reach the end: " + reader.progress);
                }
                Thread.sleep(50);
            }
        }
        isAwaited = false;
    }

    @Override
    public void run() {
        List<TopicPartition> partitions = new ArrayList<>();
        TOPICS.forEach(topic -> {
            for (int i = 0; i < Load.PARTITIONS; i++) {
                partitions.add(new TopicPartition(topic, i));
            }
        });
        try (KafkaConsumer<String, String> consumer = Load.consumer(null, null, isolation)) {
            consumer.assign(partitions);
            while (Load.working) {
                long start = System.nanoTime();
                pass(consumer, partitions);
                lastPassStart = start;
            }
        } catch (Throwable e) {
            Load.finding(getName() + " ended: " + e);
        }
    }

    void pass(KafkaConsumer<String, String> consumer, List<TopicPartition> partitions) throws InterruptedException {
        Map<TopicPartition, Long> ends = new HashMap<>(consumer.endOffsets(partitions)), previous = new HashMap<>();
        partitions.forEach(at -> consumer.seek(at, 0));
        while (Load.working && !ends.isEmpty()) {
            for (ConsumerRecord<String, String> record : consumer.poll(Duration.ofMillis(200))) {
                TopicPartition at = new TopicPartition(record.topic(), record.partition());
                check(at, previous.getOrDefault(at, -1L), record);
                previous.put(at, record.offset());
            }
            ends.entrySet().removeIf(end -> consumer.position(end.getKey()) >= end.getValue());
            progress = "it has read up to " + previous + " of " + ends;
            if (!isAwaited) {
                // The pause leaves processor time to the nodes.
                Thread.sleep(250);
            }
        }
    }

    /** The ledger lacks the newest records, so only a contradiction counts. */
    void check(TopicPartition at, long previous, ConsumerRecord<String, String> record) {
        Load.Ledger ledger = Load.ledger(at);
        long offset = record.offset();
        synchronized (ledger) {
            Long next = ledger.visible.higherKey(previous);
            String written = ledger.visible.getOrDefault(offset, ledger.aborted.get(offset));
            if (offset <= previous || next != null && next < offset) {
                throw new IllegalStateException(at + ": offset " + offset + " came after " + previous);
            }
            if (written != null && !written.equals(record.value())) {
                throw new IllegalStateException(at + ": offset " + offset + " has " + record.value() + " instead of " + written);
            }
            if (isolation.equals("read_committed") && ledger.aborted.containsKey(offset)) {
                throw new IllegalStateException(at + ": offset " + offset + " is aborted");
            }
        }
    }
}
