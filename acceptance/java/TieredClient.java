// The client of the story about tiered storage. It writes transactions to one partition, remembers every record, and
// compares each kind of read with that. No consumer may reset its offset.
// Commands come on standard input, one per line; each is answered with "ok" or "failed: why".
//
// Run from source: java -cp 'libs/*' TieredClient.java host:port,… TOPIC

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.Future;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

public class TieredClient {
    static final Duration POLL = Duration.ofMillis(100), LIMIT = Duration.ofSeconds(60);
    /** Records are stamped in the future, so that no transaction marker answers a search by timestamp. */
    static final long FIRST_TIMESTAMP = System.currentTimeMillis() + Duration.ofMinutes(30).toMillis();

    record Written(String value, long timestamp, boolean isCommitted) { }

    static String servers;
    static TopicPartition partition;
    static KafkaProducer<String, String> shortProducer, longProducer;
    static final TreeMap<Long, Written> written = new TreeMap<>();
    static int sentCount;
    /** The reader that started while the store was unavailable. */
    static Reader waiting;

    static KafkaProducer<String, String> producer(String id) {
        var producer = new KafkaProducer<>(
            Map.<String, Object>of("bootstrap.servers", servers, "transactional.id", id, "batch.size", 4096, "retry.backoff.ms", 10),
            new StringSerializer(), new StringSerializer());
        producer.initTransactions();
        return producer;
    }

    static void send(KafkaProducer<String, String> producer, int count, boolean isCommitted) throws Exception {
        Map<Written, Future<RecordMetadata>> sent = new HashMap<>();
        for (int i = 0; i < count; i++, sentCount++) {
            Written record = new Written(sentCount + "-".repeat(500), FIRST_TIMESTAMP + sentCount, isCommitted);
            sent.put(record, producer.send(new ProducerRecord<>(partition.topic(), 0, record.timestamp, null, record.value)));
        }
        producer.flush();
        for (var entry : sent.entrySet()) written.put(entry.getValue().get().offset(), entry.getKey());
    }

    /** Every fourth transaction aborts. One more aborts many segments after its only record. */
    static void write(int transactions) throws Exception {
        longProducer.beginTransaction();
        send(longProducer, 1, false);
        for (int i = 0; i < transactions; i++) {
            boolean isCommitted = i % 4 != 1;
            shortProducer.beginTransaction();
            send(shortProducer, 40, isCommitted);
            if (isCommitted) shortProducer.commitTransaction(); else shortProducer.abortTransaction();
        }
        longProducer.abortTransaction();
        longProducer.beginTransaction();
        send(longProducer, 1, true);
        longProducer.commitTransaction();
    }

    static TreeMap<Long, Written> visible(long from, boolean isCommittedOnly) {
        TreeMap<Long, Written> records = new TreeMap<>(written.tailMap(from));
        records.values().removeIf(record -> isCommittedOnly && !record.isCommitted);
        return records;
    }

    static KafkaConsumer<String, String> consumer(String isolation) {
        var consumer = new KafkaConsumer<>(
            Map.<String, Object>of("bootstrap.servers", servers, "auto.offset.reset", "none", "isolation.level", isolation,
                "fetch.max.wait.ms", 50),
            new StringDeserializer(), new StringDeserializer());
        consumer.assign(List.of(partition));
        return consumer;
    }

    /** The story itself writes the records before this client's first one. */
    static boolean isOurs(ConsumerRecord<String, String> record) {
        return record.offset() >= written.firstKey();
    }

    /** A consumer, and the records that it still has to read. */
    static final class Reader {
        final KafkaConsumer<String, String> consumer;
        final TreeMap<Long, Written> expected;

        Reader(String isolation, long from) {
            consumer = consumer(isolation);
            consumer.seek(partition, from);
            expected = visible(from, isolation.equals("read_committed"));
        }

        void pollFor(Duration time) {
            for (long end = System.nanoTime() + time.toNanos(); !expected.isEmpty() && System.nanoTime() < end; ) {
                for (var record : consumer.poll(POLL)) {
                    if (!isOurs(record)) continue;
                    var next = expected.pollFirstEntry();
                    check(next != null && next.getKey() == record.offset(),
                        "offset " + record.offset() + " came instead of " + (next == null ? "the end" : next.getKey()));
                    check(next.getValue().value.equals(record.value()), "offset " + record.offset() + " has another value");
                }
            }
        }

        void finish() {
            pollFor(LIMIT);
            if (!expected.isEmpty()) throw new IllegalStateException("offset " + expected.firstKey() + " did not come");
            consumer.close();
        }
    }

    static void searchByTime(long from) {
        try (var consumer = consumer("read_uncommitted")) {
            List<Long> offsets = new ArrayList<>(written.tailMap(from).keySet());
            for (int i = 0; i <= 10; i++) {
                long offset = offsets.get((offsets.size() - 1) * i / 10), timestamp = written.get(offset).timestamp;
                OffsetAndTimestamp found = consumer.offsetsForTimes(Map.of(partition, timestamp)).get(partition);
                check(found != null && found.offset() == offset && found.timestamp() == timestamp,
                    "the search for the timestamp of offset " + offset + " found " + found);
            }
        }
    }

    static void share() throws Exception {
        try (Admin admin = Admin.create(Map.of("bootstrap.servers", servers))) {
            var changes = Map.of("share.auto.offset.reset", "earliest", "share.isolation.level", "read_committed").entrySet().stream()
                .map(entry -> new AlterConfigOp(new ConfigEntry(entry.getKey(), entry.getValue()), AlterConfigOp.OpType.SET)).toList();
            admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.GROUP, "workers"), changes)).all().get();
        }
        TreeMap<Long, Written> expected = visible(0, true);
        try (var consumer = new KafkaShareConsumer<>(
                Map.<String, Object>of("bootstrap.servers", servers, "group.id", "workers"), new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(partition.topic()));
            for (long end = System.nanoTime() + LIMIT.toNanos(); !expected.isEmpty(); ) {
                check(System.nanoTime() < end, "the share group did not get offset " + expected.firstKey());
                for (var record : consumer.poll(POLL)) {
                    if (!isOurs(record)) continue;
                    Written wanted = expected.remove(record.offset());
                    check(wanted != null && wanted.value.equals(record.value()),
                        "the share group got offset " + record.offset() + ", which is aborted, repeated or changed");
                }
            }
        }
    }

    static void check(boolean holds, String otherwise) {
        if (!holds) throw new IllegalStateException(otherwise);
    }

    static void run(String[] words) throws Exception {
        switch (words[0]) {
            case "start" -> {
                shortProducer = producer("short");
                longProducer = producer("long");
            }
            case "write" -> write(Integer.parseInt(words[1]));
            case "read" -> {
                for (String isolation : List.of("read_uncommitted", "read_committed")) new Reader(isolation, Long.parseLong(words[1])).finish();
            }
            case "search" -> searchByTime(Long.parseLong(words[1]));
            case "share" -> share();
            case "begin-read" -> {
                waiting = new Reader("read_committed", 0);
                waiting.pollFor(Duration.ofSeconds(2));
            }
            case "finish-read" -> waiting.finish();
            default -> throw new IllegalArgumentException("no such command");
        }
    }

    public static void main(String[] args) throws Exception {
        servers = args[0];
        partition = new TopicPartition(args[1], 0);
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            try {
                run(line.split(" "));
                System.out.println("ok");
            } catch (Exception e) {
                e.printStackTrace();
                System.out.println("failed: " + e);
            }
        }
        Runtime.getRuntime().halt(0);
    }
}
