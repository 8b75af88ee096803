// The clients of the mirror stories, and their ledger. The ledger outlives the clients' restarts and their moves between
// clusters. The program answers each line of its standard input with "ok" or "failed: why".

import java.io.*;
import java.nio.file.*;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.atomic.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.consumer.CloseOptions;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.serialization.*;
import org.apache.kafka.streams.*;

public class MirrorClient {
    static final String TOPIC = "orders", GROUP = "billing", SHARE_GROUP = "packers";
    static final int PARTITIONS = 3, WORDS = 7;
    static final Duration POLL = Duration.ofMillis(50);

    /** Each value is sent once. A transaction's values count as acknowledged when its commit returns. */
    static final Set<String> acknowledged = ConcurrentHashMap.newKeySet(), consumed = ConcurrentHashMap.newKeySet();
    /** The values of the transactions for which no commit was requested. */
    static final Set<String> uncommitted = ConcurrentHashMap.newKeySet();
    static final Queue<Transaction> transactions = new ConcurrentLinkedQueue<>();
    static final Map<String, Transaction> openTransactions = new HashMap<>();
    static final AtomicLong nextValue = new AtomicLong();
    static final Queue<Throwable> failures = new ConcurrentLinkedQueue<>();

    static Properties connection;
    static Load load;
    static KafkaStreams streams;
    static int sentWords;

    public static void main(String[] args) throws Exception {
        BufferedReader requests = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = requests.readLine()) != null; ) {
            try {
                handle(line.split(" ", 3));
                System.out.println("ok");
            } catch (Throwable e) {
                e.printStackTrace();
                System.out.println("failed: " + e + (e.getCause() == null ? "" : ": " + e.getCause()));
            }
        }
        Runtime.getRuntime().halt(0);
    }

    static void handle(String[] words) throws Exception {
        switch (words[0]) {
            case "connect" -> {
                connection = new Properties();
                if (words.length > 2) connection.load(new StringReader(Files.readString(Path.of(words[2]))));
                connection.put("bootstrap.servers", words[1]);
            }
            case "start" -> (load = new Load()).awaitProgress();
            case "work" -> load.awaitProgress();
            case "stop" -> load.stop();
            case "kill" -> load.kill();
            case "begin" -> openTransactions.put(words[1], new Transaction(transactionalProducer(words[1])).write(words[1]));
            case "begin-offset" -> beginWithOffset(words[1]);
            case "commit", "abort" -> {
                Transaction transaction = openTransactions.remove(words[1]);
                transaction.write(words[1]).end(words[0].equals("commit"));
                transaction.producer.close();
            }
            case "fence" -> transactionalProducer(words[1]).close();
            case "missing" -> without(acknowledged, values()).forEach(MirrorClient::print);
            case "check" -> check();
            case "offsets", "share-offsets", "set-share-offset" -> administer(words);
            case "send-words" -> sendWords();
            case "start-streams" -> startStreams();
            case "stop-streams" -> streams.close();
            case "check-counts" -> checkCounts();
            default -> throw new IllegalArgumentException(words[0]);
        }
    }

    /** Opens a transaction that has an offset of the group, but no record. */
    static void beginWithOffset(String id) {
        Transaction transaction = new Transaction(transactionalProducer(id));
        try (Consumer<String, String> consumer = consumer("group.id", GROUP)) {
            transaction.producer.sendOffsetsToTransaction(Map.of(new TopicPartition(TOPIC, 0), new OffsetAndMetadata(1)), consumer.groupMetadata());
        }
        openTransactions.put(id, transaction);
    }

    static class Transaction {
        final Producer<String, String> producer;
        final List<String> values = new ArrayList<>();

        Transaction(Producer<String, String> producer) {
            this.producer = producer;
            producer.beginTransaction();
            transactions.add(this);
        }

        Transaction write(String prefix) throws Exception {
            List<Future<?>> results = new ArrayList<>();
            for (int partition = 0; partition < PARTITIONS; partition++) {
                String value = prefix + "-" + nextValue.incrementAndGet();
                values.add(value);
                uncommitted.add(value);
                results.add(producer.send(new ProducerRecord<>(TOPIC, partition, value, value)));
            }
            for (Future<?> result : results) result.get();
            return this;
        }

        void end(boolean commits) {
            if (commits) {
                values.forEach(uncommitted::remove);
                producer.commitTransaction();
                acknowledged.addAll(values);
            } else {
                producer.abortTransaction();
            }
        }
    }

    interface Step { void run() throws Exception; }

    /** An idempotent producer, a transactional producer and a group member. Each ends at its first error. */
    static class Load {
        final Producer<String, String> idempotent = producer("compression.type", "lz4"), transactional = transactionalProducer("load");
        final Consumer<String, String> member = consumer("group.id", GROUP, "session.timeout.ms", "10000", "heartbeat.interval.ms", "500");
        final AtomicLong writes = new AtomicLong(), endedTransactions = new AtomicLong(), commits = new AtomicLong();
        final List<Thread> threads = new ArrayList<>();
        volatile boolean produces = true, consumes = true;

        Load() {
            member.subscribe(List.of(TOPIC));
            repeat(() -> produces, this::produce);
            repeat(() -> produces, this::transact);
            repeat(() -> consumes, this::consume);
        }

        void repeat(Callable<Boolean> condition, Step step) {
            Thread thread = new Thread(() -> {
                try {
                    for (; condition.call(); Thread.sleep(20)) step.run();
                } catch (Throwable e) {
                    e.printStackTrace();
                    failures.add(e);
                }
            });
            threads.add(thread);
            thread.start();
        }

        void produce() {
            for (int i = 0; i < 3 * PARTITIONS; i++) {
                String value = "idempotent-" + nextValue.incrementAndGet();
                idempotent.send(new ProducerRecord<>(TOPIC, i % PARTITIONS, value, value), (metadata, error) -> {
                    if (error != null) failures.add(error);
                    else if (acknowledged.add(value)) writes.incrementAndGet();
                });
            }
        }

        void transact() throws Exception {
            try {
                new Transaction(transactional).write("transactional").end(endedTransactions.get() % 4 != 3);
                endedTransactions.incrementAndGet();
            } catch (ExecutionException | KafkaException e) {
                if (produces) transactional.abortTransaction();
                throw e;
            }
        }

        void consume() {
            ConsumerRecords<String, String> records = member.poll(POLL);
            if (records.isEmpty()) return;
            records.forEach(record -> consumed.add(record.value()));
            try {
                member.commitSync();
                commits.incrementAndGet();
            } catch (CommitFailedException | org.apache.kafka.common.errors.RebalanceInProgressException e) {
                // The next poll joins the group again.
            }
        }

        void awaitProgress() throws Exception {
            long w = writes.get() + 200, t = endedTransactions.get() + 8, c = commits.get() + 5;
            await(() -> writes.get() < w ? "the idempotent producer is stuck"
                : endedTransactions.get() < t ? "the transactional producer is stuck" : commits.get() < c ? "the group is stuck" : null);
        }

        /** Stops the producers, and then the member once the group has read every acknowledged record. */
        void stop() throws Exception {
            produces = false;
            for (Thread thread : threads.subList(0, 2)) thread.join();
            idempotent.close();
            transactional.close();
            await(() -> describe("the group has not read", without(acknowledged, consumed)));
            consumes = false;
            threads.get(2).join();
            member.close();
        }

        /** Abandons the requests in flight, and forgets the errors that the loss of the cluster has caused. */
        void kill() throws Exception {
            produces = consumes = false;
            threads.forEach(Thread::interrupt);
            idempotent.close(Duration.ZERO);
            transactional.close(Duration.ZERO);
            openTransactions.values().forEach(transaction -> transaction.producer.close(Duration.ZERO));
            for (Thread thread : threads) thread.join();
            member.close(CloseOptions.timeout(Duration.ZERO));
            failures.clear();
        }
    }

    static void check() throws Exception {
        List<String> log = values();
        Set<String> found = new HashSet<>();
        requireNone("the log has duplicates of", log.stream().filter(value -> !found.add(value)).toList());
        requireNone("the log lacks", without(acknowledged, found));
        requireNone("the log shows uncommitted", log.stream().filter(uncommitted::contains).toList());
        requireNone("the group has skipped", without(found, consumed));
        requireNone("only the group has", without(consumed, found));
        for (Transaction transaction : transactions) {
            if (!Collections.disjoint(found, transaction.values)) requireNone("a transaction lacks", without(transaction.values, found));
        }
        print(acknowledged.size() + " acknowledged records are there once");
    }

    static void administer(String[] words) throws Exception {
        TopicPartition first = new TopicPartition(TOPIC, 0);
        try (Admin admin = Admin.create(connection)) {
            switch (words[0]) {
                case "offsets" -> admin.listConsumerGroupOffsets(GROUP).partitionsToOffsetAndMetadata().get().entrySet().stream()
                    .map(entry -> entry.getKey() + " " + entry.getValue().offset()).sorted().forEach(MirrorClient::print);
                case "share-offsets" -> print(admin.listShareGroupOffsets(Map.of(SHARE_GROUP, new ListShareGroupOffsetsSpec()))
                    .all().get().get(SHARE_GROUP).get(first).startOffset());
                default -> admin.alterShareGroupOffsets(SHARE_GROUP, Map.of(first, Long.parseLong(words[1]))).all().get();
            }
        }
    }

    static void sendWords() {
        try (Producer<String, String> producer = producer()) {
            for (int i = 0; i < 100 * WORDS; i++, sentWords++) producer.send(new ProducerRecord<>("words", "" + i, "word-" + i % WORDS));
        }
    }

    /** Counts words through a repartition topic. Each start restores the counts from the changelog. */
    static void startStreams() throws Exception {
        StreamsBuilder builder = new StreamsBuilder();
        builder.<String, String>stream("words").groupBy((key, word) -> word).count().toStream().mapValues(n -> "" + n).to("counts");
        String serde = Serdes.StringSerde.class.getName();
        streams = new KafkaStreams(builder.build(), settings("application.id", "counter", "processing.guarantee", "exactly_once_v2",
            "default.key.serde", serde, "default.value.serde", serde, "statestore.cache.max.bytes", "0",
            "dsl.store.suppliers.class", "org.apache.kafka.streams.state.BuiltInDslStoreSuppliers$InMemoryDslStoreSuppliers",
            "state.dir", Files.createTempDirectory(Path.of("."), "state").toString(), "transaction.timeout.ms", "60000",
            // A purge could overtake the copy, depending on the timing.
            "repartition.purge.interval.ms", "" + Long.MAX_VALUE));
        streams.start();
    }

    /** Each word's counts must be 1, 2, 3 and so on, with one count for each input record. */
    static void checkCounts() throws Exception {
        await(() -> {
            Map<String, Integer> counts = new HashMap<>();
            var records = read("counts");
            requireNone("the output has wrong", records.stream()
                .filter(r -> counts.merge(r.key(), 1, Integer::sum) != Integer.parseInt(r.value())).map(r -> r.key() + "=" + r.value()).toList());
            return records.size() == sentWords ? null : records.size() + " counts exist for " + sentWords + " words";
        });
        print(sentWords + " Streams results are exact");
    }

    static List<String> values() throws Exception {
        return read(TOPIC).stream().map(ConsumerRecord::value).toList();
    }

    /** Reads the committed records up to the high watermarks, so a hanging transaction is a failure. */
    static List<ConsumerRecord<String, String>> read(String topic) throws Exception {
        try (var consumer = consumer(); var watermarks = consumer("isolation.level", "read_uncommitted")) {
            var ends = watermarks.endOffsets(consumer.partitionsFor(topic).stream().map(p -> new TopicPartition(topic, p.partition())).toList());
            consumer.assign(ends.keySet());
            List<ConsumerRecord<String, String>> records = new ArrayList<>();
            await(() -> {
                consumer.poll(POLL).forEach(records::add);
                return ends.keySet().stream().filter(p -> consumer.position(p) < ends.get(p))
                    .map(p -> p + " is readable up to " + consumer.position(p) + " of " + ends.get(p)).findAny().orElse(null);
            });
            return records;
        }
    }

    /** Waits until `problem` returns null. */
    static void await(Callable<String> problem) throws Exception {
        long deadline = System.nanoTime() + TimeUnit.SECONDS.toNanos(90);
        for (String why; (why = problem.call()) != null; Thread.sleep(50)) {
            if (!failures.isEmpty() || System.nanoTime() > deadline) throw new AssertionError(why, failures.peek());
        }
    }

    static List<String> without(Collection<String> values, Collection<String> others) {
        Set<String> set = others instanceof Set<String> same ? same : new HashSet<>(others);
        return values.stream().filter(value -> !set.contains(value)).sorted().toList();
    }

    static String describe(String what, List<String> values) {
        return values.isEmpty() ? null : what + " records (" + values.size() + "): " + values.stream().limit(12).toList();
    }

    static void requireNone(String what, List<String> values) {
        if (!values.isEmpty()) throw new AssertionError(describe(what, values));
    }

    static void print(Object line) {
        System.out.println("| " + line);
    }

    static Properties settings(String... pairs) {
        Properties settings = (Properties) connection.clone();
        for (int i = 0; i < pairs.length; i += 2) settings.put(pairs[i], pairs[i + 1]);
        return settings;
    }

    static Producer<String, String> producer(String... pairs) {
        return new KafkaProducer<>(settings(pairs), new StringSerializer(), new StringSerializer());
    }

    static Producer<String, String> transactionalProducer(String id) {
        Producer<String, String> producer = producer("transactional.id", id, "compression.type", "gzip", "retry.backoff.max.ms", "200");
        producer.initTransactions();
        return producer;
    }

    static Consumer<String, String> consumer(String... pairs) {
        Properties settings = settings(pairs);
        Map.of("isolation.level", "read_committed", "auto.offset.reset", "earliest", "enable.auto.commit", "false",
            "fetch.max.wait.ms", "100", "max.poll.records", "100000").forEach(settings::putIfAbsent);
        return new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
    }
}
