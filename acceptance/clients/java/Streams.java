// A small application of Kafka Streams with exactly_once_v2: it counts the records of each key. Every count must come out
// once, whatever dies on the way; what is promised, see ../README.md.

import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.*;
import org.apache.kafka.streams.errors.StreamsUncaughtExceptionHandler.StreamThreadExceptionResponse;
import org.apache.kafka.streams.kstream.*;
import org.apache.kafka.streams.state.*;

public class Streams {
    static final List<Throwable> FAILURES = Collections.synchronizedList(new ArrayList<>());

    public static void main(String[] words) {
        Ledger ledger = new Ledger(words);
        ledger.play("kafka-streams", Map.of(
            "streams", () -> classicGroup(ledger),
            "streams-group", () -> streamsGroup(ledger),
            "instance", () -> StreamsInstance.serve(ledger)));
    }

    static void classicGroup(Ledger ledger) throws Exception {
        createTopics(ledger, ledger.name);
        try (KafkaStreams streams = start(ledger, ledger.name, Map.of())) {
            Ledger.eventually("the application runs", () -> runs(streams));
            checkCounts(ledger, ledger.name);
        }
    }

    /** Two instances with group.protocol=streams keep standby copies of each other's state. */
    static void streamsGroup(Ledger ledger) throws Exception {
        String id = ledger.name + "-group";
        createTopics(ledger, id);
        var standby = new AlterConfigOp(new ConfigEntry("streams.num.standby.replicas", "1"), AlterConfigOp.OpType.SET);
        ledger.admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.GROUP, id), List.of(standby))).all().get();
        try (KafkaStreams first = start(ledger, id, member(ledger, 1)); KafkaStreams second = start(ledger, id, member(ledger, 2))) {
            Ledger.eventually("both instances run", () -> runs(first) && runs(second));
            checkCounts(ledger, id);
            List<KafkaStreams> instances = List.of(first, second);
            Ledger.eventually("each key's count is on its active host and on its standby host", () -> {
                long active = 0;
                long copied = 0;
                for (int key = 0; key < Ledger.KEYS; key++) {
                    KeyQueryMetadata where = first.queryMetadataForKey("counts", "key-" + key, Serdes.String().serializer());
                    if (where == null || where.standbyHosts().size() != 1 || where.standbyHosts().contains(where.activeHost())
                            || !where.equals(second.queryMetadataForKey("counts", "key-" + key, Serdes.String().serializer()))) {
                        return false;
                    }
                    active += stored(instances.get(where.activeHost().port() - 1), where.partition(), "key-" + key);
                    copied += stored(instances.get(2 - where.activeHost().port()), where.partition(), "key-" + key);
                }
                return active == ledger.records && copied == ledger.records;
            });
        }
    }

    /** The settings of an instance in a streams group. Nothing listens at its endpoint, whose port is its number. */
    static Map<String, String> member(Ledger ledger, int number) {
        return Map.of("group.protocol", "streams", "application.server", "localhost:" + number,
            "state.dir", ledger.args.get("dir") + "/" + number);
    }

    /** Returns 0 while the instance has no such state. */
    static long stored(KafkaStreams streams, int partition, String key) {
        try {
            var query = StoreQueryParameters.fromNameAndType("counts", QueryableStoreTypes.<String, Long>keyValueStore());
            return Objects.requireNonNullElse(streams.store(query.withPartition(partition).enableStaleStores()).get(key), 0L);
        } catch (org.apache.kafka.streams.errors.InvalidStateStoreException e) {
            return 0;
        }
    }

    static void createTopics(Ledger ledger, String id) throws Exception {
        ledger.createTopic(id + "-in", Ledger.PARTITIONS);
        ledger.createTopic(id + "-out", Ledger.PARTITIONS);
    }

    /** Starts an instance of the application `id`, which reads `id-in` and writes `id-out`. */
    static KafkaStreams start(Ledger ledger, String id, Map<String, String> more) {
        StreamsBuilder builder = new StreamsBuilder();
        builder.stream(id + "-in", Consumed.with(Serdes.String(), Serdes.String()))
            .groupByKey()
            .count(Materialized.<String, Long>as(Stores.inMemoryKeyValueStore("counts")).withCachingDisabled())
            .toStream()
            // The book counts from 0.
            .map((key, count) -> KeyValue.pair(key, key + ":" + (count - 1)))
            .to(id + "-out", Produced.with(Serdes.String(), Serdes.String()));
        Properties config = new Properties();
        config.putAll(Map.of("bootstrap.servers", ledger.args.get("bootstrap"), "application.id", id,
            "processing.guarantee", "exactly_once_v2", "replication.factor", "3", "num.stream.threads", "2",
            "commit.interval.ms", "200", "state.dir", ledger.args.get("dir"), "auto.offset.reset", "earliest"));
        config.putAll(more);
        KafkaStreams streams = new KafkaStreams(builder.build(), config);
        streams.setUncaughtExceptionHandler(e -> {
            FAILURES.add(e);
            return StreamThreadExceptionResponse.SHUTDOWN_CLIENT;
        });
        streams.start();
        return streams;
    }

    static void throwIfFailed() {
        if (!FAILURES.isEmpty()) throw new IllegalStateException("the application failed", FAILURES.get(0));
    }

    static boolean runs(KafkaStreams streams) {
        throwIfFailed();
        return streams.state() == KafkaStreams.State.RUNNING;
    }

    /** Produces the records while the group's coordinator is killed, and expects each count once. */
    static void checkCounts(Ledger ledger, String id) throws Exception {
        ledger.numberedRecords(id + "-in", ledger.records, "group " + id);
        Ledger.Book book = new Ledger.Book();
        Ledger.eventually("all counts are there", () -> {
            throwIfFailed();
            ledger.readAll(id + "-out", Ledger.PARTITIONS, ledger.records, "read_committed").forEach(book::write);
            return book.size() >= ledger.records;
        });
        book.check(ledger.records);
    }
}
