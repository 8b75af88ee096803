// The load of `cargo xtask takeover`: one process of Apache Kafka's clients that outlives every broker it talks to. It
// writes and reads in every way that a takeover must not disturb, keeps a ledger of what was acknowledged, and compares
// that with what consumers see in the end. Commands come on standard input, one per line; each is answered with lines
// that begin with "| " and then "ok" or "failed: why". What must not happen is a finding, told on "findings".
//
// Run: java -cp 'classes:libs/*' Load host:port,… all|classic

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.atomic.AtomicLong;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.errors.InvalidProducerEpochException;
import org.apache.kafka.common.errors.OutOfOrderSequenceException;
import org.apache.kafka.common.errors.ProducerFencedException;
import org.apache.kafka.common.errors.RebalanceInProgressException;
import org.apache.kafka.common.errors.TimeoutException;
import org.apache.kafka.common.errors.UnknownServerException;
import org.apache.kafka.common.serialization.*;

public class Load {
    static final int PARTITIONS = 3;
    static String servers;
    static boolean hasNewGroups;
    static boolean isTiered;
    static Admin admin;
    static volatile boolean feeding = true;
    static volatile boolean paying = true;
    static volatile boolean working = true;
    static final List<Thread> feeders = new ArrayList<>();
    static final List<Pump> pumps = new ArrayList<>();
    static final List<Group> groups = new ArrayList<>();
    static final Map<String, Open> opened = new HashMap<>();
    static final Map<TopicPartition, Ledger> ledgers = new ConcurrentHashMap<>();
    static final AtomicLong acknowledged = new AtomicLong();
    static final AtomicLong longestSilence = new AtomicLong();
    /** What must not happen, and how often it did. */
    static final Map<String, Integer> findings = new TreeMap<>();
    /** What may happen now and then, and how often it did. */
    static final Map<String, Integer> remarks = new TreeMap<>();

    /** What a partition must hold. */
    static final class Ledger {
        /** Acknowledged, and of no transaction or a committed one. */
        final TreeMap<Long, String> visible = new TreeMap<>();
        /** Acknowledged, and aborted. */
        final TreeMap<Long, String> aborted = new TreeMap<>();
        /** Sent; nobody knows what became of it. */
        final Set<String> unknown = new HashSet<>();
    }

    static Ledger ledger(TopicPartition at) {
        return ledgers.computeIfAbsent(at, x -> new Ledger());
    }

    static void finding(String what) {
        count(findings, what);
    }

    static void remark(String what) {
        count(remarks, what);
    }

    /** A producer that has failed reports the broker's error only as the cause. */
    static String withCause(Throwable e) {
        return e.getCause() == null ? e.toString() : e + ": " + e.getCause();
    }

    static void count(Map<String, Integer> counts, String what) {
        // Offsets and the like would make each of them another.
        String line = what.replace('\n', ' ');
        System.err.println(System.currentTimeMillis() + " " + (counts == findings ? "FINDING " : "remark ") + line);
        synchronized (counts) {
            counts.merge(line.length() > 400 ? line.substring(0, 400) : line, 1, Integer::sum);
        }
    }

    public static void main(String[] args) throws Exception {
        servers = args[0];
        hasNewGroups = args[1].equals("all");
        if (args.length > 2) {
            try (var file = new java.io.FileReader(args[2])) {
                login.load(file);
            }
        }
        admin = Admin.create(base());
        BufferedReader in = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = in.readLine()) != null; ) {
            try {
                run(line.trim().split(" "));
                System.out.println("ok");
            } catch (Throwable e) {
                Throwable cause = e instanceof ExecutionException ? e.getCause() : e;
                StackTraceElement[] at = cause.getStackTrace();
                System.out.println("failed: " + String.valueOf(cause).replace('\n', ' ')
                    + (at.length > 0 ? " at " + at[0] : ""));
            }
            System.out.flush();
        }
        Runtime.getRuntime().halt(0);
    }

    static void run(String[] words) throws Exception {
        switch (words[0]) {
            case "topics" -> {
                isTiered = words.length > 1;
                if (isTiered) {
                    Rereader.enableTiering();
                }
                topics();
            }
            case "stop-payers" -> Rereader.stopPayers();
            case "reread" -> Rereader.awaitPass();
            case "start" -> {
                beCareless();
                start();
            }
            case "open" -> opened.put(words[1], new Open(words[1]));
            case "close" -> opened.remove(words[1]).close(words[2].equals("commit"));
            case "facts" -> Operator.facts();
            case "guard" -> Operator.guard();
            case "acls" -> Operator.acls(words.length > 1);
            case "settle" -> Operator.settle(Integer.parseInt(words[1]));
            case "change" -> Operator.change(words[1]);
            case "loose" -> loose(Integer.parseInt(words[1]));
            case "elect" -> Operator.elect();
            case "coordinate-at-third" -> Operator.coordinateAtThird();
            case "more-payers" -> {
                for (int i = 2; i < 12; i++) {
                    feed(new Payer("payer-" + i, i % 2));
                }
            }
            case "controller" -> say(String.valueOf(admin.describeMetadataQuorum().quorumInfo().get().leaderId()));
            case "leaders" -> Operator.leaders();
            case "moves" -> Operator.moves();
            case "status" -> say(acknowledged.get() + " " + longestSilence.getAndSet(0) / 1_000_000);
            case "findings" -> tell(findings);
            case "remarks" -> tell(remarks);
            case "finish" -> finish();
            case "verify" -> Verify.all();
            default -> throw new IllegalArgumentException(words[0]);
        }
    }

    static void say(String line) {
        System.out.println("| " + line);
    }

    static void tell(Map<String, Integer> counts) {
        synchronized (counts) {
            counts.forEach((what, times) -> say(times + " × " + what));
        }
    }

    /** By what clients log in, if they have to. */
    static final Properties login = new Properties();

    static Properties base() {
        Properties p = new Properties();
        p.putAll(login);
        p.put("bootstrap.servers", servers);
        p.put("request.timeout.ms", "15000");
        p.put("default.api.timeout.ms", "60000");
        p.put("reconnect.backoff.max.ms", "500");
        return p;
    }

    static KafkaProducer<String, String> producer(String codec, String transactionalId) {
        Properties p = base();
        p.put("acks", "all");
        p.put("compression.type", codec);
        p.put("linger.ms", "5");
        p.put("delivery.timeout.ms", "240000");
        p.put("max.block.ms", "240000");
        if (transactionalId != null) {
            p.put("transactional.id", transactionalId);
            p.put("transaction.timeout.ms", "600000");
        }
        return new KafkaProducer<>(p, new StringSerializer(), new StringSerializer());
    }

    static KafkaConsumer<String, String> consumer(String group, String protocol, String isolation) {
        return consumer(group, protocol, isolation, null);
    }

    static KafkaConsumer<String, String> consumer(String group, String protocol, String isolation, String instance) {
        Properties p = base();
        if (instance != null) {
            p.put("group.instance.id", instance);
        }
        if (group != null) {
            p.put("group.id", group);
            p.put("group.protocol", protocol);
            if (protocol.equals("classic")) {
                p.put("session.timeout.ms", "30000");
                p.put("heartbeat.interval.ms", "1000");
            }
        }
        p.put("enable.auto.commit", "false");
        p.put("auto.offset.reset", group == null ? "none" : "earliest");
        p.put("isolation.level", isolation);
        p.put("max.poll.records", "200");
        return new KafkaConsumer<>(p, new StringDeserializer(), new StringDeserializer());
    }

    static final Map<String, Map<String, String>> TOPICS = new TreeMap<>(Map.of(
        "plain", Map.of("min.insync.replicas", "2", "segment.bytes", "1048576"),
        "packed", Map.of("min.insync.replicas", "2", "compression.type", "zstd", "retention.ms", "86400000"),
        "input", Map.of("min.insync.replicas", "2"),
        "output-classic", Map.of("min.insync.replicas", "2"),
        "output-consumer", Map.of("min.insync.replicas", "2"),
        "paid", Map.of("min.insync.replicas", "2"),
        "opened", Map.of("min.insync.replicas", "2"),
        "latest", Map.of("min.insync.replicas", "2", "cleanup.policy", "compact", "segment.ms", "4000",
            "min.cleanable.dirty.ratio", "0.01"),
        "loose", Map.of("min.insync.replicas", "1"),
        "kept", Map.of("min.insync.replicas", "2", "max.message.bytes", "900000")));

    static void topics() throws Exception {
        List<NewTopic> topics = new ArrayList<>();
        TOPICS.forEach((name, configs) -> topics.add(new NewTopic(name, PARTITIONS, (short) 3).configs(configs)));
        topics.add(new NewTopic("moves", 2, (short) 2).configs(Map.of("min.insync.replicas", "1")));
        admin.createTopics(topics).all().get();
        Operator.keep();
    }

    static List<String> protocols() {
        return hasNewGroups ? List.of("classic", "consumer") : List.of("classic");
    }

    static void start() {
        // With tiered storage the records are fewer and larger, which fills the segments with less processor time.
        feed(new Flow("plain", "none", isTiered ? 20 : 150, false));
        feed(new Flow("packed", "zstd", isTiered ? 10 : 60, false));
        feed(new Flow("input", "none", isTiered ? 1 : 40, false));
        if (!isTiered) {
            feed(new Flow("moves", "none", 20, false));
            feed(new Flow("latest", "gzip", 40, true));
        }
        feed(new Payer("payer-0", 0));
        feed(new Payer("payer-1", 1));
        Rereader.all.forEach(Thread::start);
        for (String protocol : protocols()) {
            Pump pump = new Pump(protocol);
            pumps.add(pump);
            pump.start();
            groups.add(new Group("readers-" + protocol, protocol, protocol));
        }
        if (hasNewGroups) {
            // A group on its way from one protocol to the other.
            groups.add(new Group("readers-both", "classic", "consumer"));
        }
    }

    static void feed(Thread thread) {
        feeders.add(thread);
        thread.setDaemon(true);
        thread.start();
    }

    /** Numbered records by an idempotent producer, all the time. */
    static class Flow extends Thread {
        final String topic;
        final String codec;
        final int perSecond;
        final boolean isKeyed;
        final Semaphore underWay = new Semaphore(400);
        long last = System.nanoTime();

        Flow(String topic, String codec, int perSecond, boolean isKeyed) {
            super("flow " + topic);
            this.topic = topic;
            this.codec = codec;
            this.perSecond = perSecond;
            this.isKeyed = isKeyed;
        }

        @Override
        public void run() {
            int partitions = topic.equals("moves") ? 2 : PARTITIONS;
            String filler = "-".repeat(isTiered ? 2000 : 100);
            try (KafkaProducer<String, String> producer = producer(codec, null)) {
                for (long i = 0; feeding; i++) {
                    underWay.acquire();
                    TopicPartition at = new TopicPartition(topic, (int) (i % partitions));
                    String key = isKeyed ? "k" + i % 61 : null;
                    String value = isKeyed && i % 23 == 0 ? null : topic + " " + i / partitions + " " + filler;
                    producer.send(new ProducerRecord<>(topic, at.partition(), key, value), (there, e) -> {
                        underWay.release();
                        answered(at, isKeyed ? key + "=" + value : value, there, e);
                    });
                    Thread.sleep(1_000 / perSecond);
                }
                producer.flush();
            } catch (Throwable e) {
                finding(getName() + " ended: " + e);
            }
        }

        void answered(TopicPartition at, String value, RecordMetadata there, Exception e) {
            Ledger ledger = ledger(at);
            synchronized (ledger) {
                if (e != null) {
                    ledger.unknown.add(value);
                    finding(getName() + ": " + e);
                    return;
                }
                if (!ledger.visible.isEmpty() && there.offset() <= ledger.visible.lastKey()) {
                    finding(at + ": acknowledged out of order");
                }
                ledger.visible.put(there.offset(), value);
            }
            acknowledged.incrementAndGet();
            long now = System.nanoTime();
            longestSilence.accumulateAndGet(now - last, Math::max);
            last = now;
        }
    }

    /** What was sent in a transaction, until its end is known. */
    static final class Sent {
        final Map<TopicPartition, TreeMap<Long, String>> answered = new HashMap<>();
        final Map<String, TopicPartition> open = new HashMap<>();

        synchronized void send(KafkaProducer<String, String> producer, TopicPartition at, String value) {
            open.put(value, at);
            producer.send(new ProducerRecord<>(at.topic(), at.partition(), null, value), (there, e) -> {
                synchronized (this) {
                    if (e == null) {
                        open.remove(value);
                        answered.computeIfAbsent(at, x -> new TreeMap<>()).put(there.offset(), value);
                    }
                }
            });
        }

        synchronized void ended(Boolean isCommitted) {
            answered.forEach((at, records) -> {
                Ledger ledger = ledger(at);
                synchronized (ledger) {
                    if (isCommitted == null) {
                        ledger.unknown.addAll(records.values());
                    } else {
                        (isCommitted ? ledger.visible : ledger.aborted).putAll(records);
                    }
                }
                acknowledged.addAndGet(records.size());
            });
            open.forEach((value, at) -> {
                Ledger ledger = ledger(at);
                synchronized (ledger) {
                    ledger.unknown.add(value);
                }
            });
        }
    }

    /** It may be asked again after a time-out, until its answer is known. */
    static void commit(KafkaProducer<String, String> producer, String who) {
        for (int i = 0; ; i++) {
            try {
                producer.commitTransaction();
                return;
            } catch (TimeoutException e) {
                remark(who + " commits again: " + e.getClass().getSimpleName());
                if (i == 5) {
                    throw e;
                }
            }
        }
    }

    /** Transactions over two partitions each, every fourth given up. */
    static class Payer extends Thread {
        final String id;
        final int first;
        long number;

        Payer(String id, int first) {
            super(id);
            this.id = id;
            this.first = first;
        }

        @Override
        public void run() {
            while (feeding && paying) {
                try (KafkaProducer<String, String> producer = producer("none", id)) {
                    producer.initTransactions();
                    while (feeding && paying) {
                        one(producer);
                        Thread.sleep(isTiered ? 300 : 100);
                    }
                } catch (Throwable e) {
                    finding(id + " begins anew: " + withCause(e));
                }
            }
        }

        void one(KafkaProducer<String, String> producer) {
            Sent sent = new Sent();
            Boolean outcome = null;
            try {
                producer.beginTransaction();
                for (int i = 0; i < 6; i++, number++) {
                    sent.send(producer, new TopicPartition("paid", first + i % 2), id + " " + number);
                }
                producer.flush();
                if (number / 6 % 4 == 0) {
                    producer.abortTransaction();
                    outcome = false;
                } else {
                    commit(producer, id);
                    outcome = true;
                }
            } catch (ProducerFencedException | InvalidProducerEpochException | OutOfOrderSequenceException e) {
                throw e;
            } catch (KafkaException e) {
                // The protocol lets a coordinator say this; then a client gives up one transaction and goes on.
                finding(id + " gives a transaction up: " + withCause(e));
                producer.abortTransaction();
                outcome = false;
            } finally {
                sent.ended(outcome);
            }
        }
    }

    /** One transaction that stays open while a node changes hands. */
    static class Open {
        final String id;
        final KafkaProducer<String, String> producer;
        final Sent sent = new Sent();
        final TopicPartition read = new TopicPartition("input", 0);
        final String group;
        final long mark = System.nanoTime() % 1_000_000;

        Open(String name) {
            id = "opened-" + name;
            group = "opened-group-" + name;
            producer = producer("none", id);
            producer.initTransactions();
            producer.beginTransaction();
            for (int i = 0; i < 2 * PARTITIONS; i++) {
                sent.send(producer, new TopicPartition("opened", i % PARTITIONS), id + " " + mark + " " + i);
            }
            producer.flush();
            producer.sendOffsetsToTransaction(Map.of(read, new OffsetAndMetadata(mark)), new ConsumerGroupMetadata(group));
        }

        /** It goes on, and ends. */
        void close(boolean isCommitted) throws Exception {
            Boolean outcome = null;
            try (producer) {
                for (int i = 2 * PARTITIONS; i < 3 * PARTITIONS; i++) {
                    sent.send(producer, new TopicPartition("opened", i % PARTITIONS), id + " " + mark + " " + i);
                }
                producer.flush();
                if (isCommitted) {
                    commit(producer, id);
                } else {
                    producer.abortTransaction();
                }
                outcome = isCommitted;
            } finally {
                sent.ended(outcome);
            }
            // The transaction's end is on its way to the group's coordinator.
            OffsetAndMetadata there = null;
            for (int i = 0; i < 50; i++) {
                there = admin.listConsumerGroupOffsets(group).partitionsToOffsetAndMetadata().get().get(read);
                if (!isCommitted || there != null && there.offset() == mark) {
                    break;
                }
                Thread.sleep(100);
            }
            if (isCommitted != (there != null && there.offset() == mark)) {
                finding("the offset of a transaction that " + (isCommitted ? "committed" : "aborted") + " is " + there);
            }
        }
    }

    /** Reads, writes the same elsewhere, and commits both in transactions. */
    static class Pump extends Thread {
        final String protocol;
        final Map<Integer, Long> done = new ConcurrentHashMap<>();
        int turn;

        Pump(String protocol) {
            super("pump-" + protocol);
            this.protocol = protocol;
            setDaemon(true);
        }

        @Override
        public void run() {
            while (working) {
                try (KafkaConsumer<String, String> consumer = consumer(getName(), protocol, "read_committed");
                     KafkaProducer<String, String> producer = producer("none", getName())) {
                    producer.initTransactions();
                    consumer.subscribe(List.of("input"));
                    while (working) {
                        step(consumer, producer);
                    }
                } catch (Throwable e) {
                    finding(getName() + " begins anew: " + e);
                }
            }
        }

        void step(KafkaConsumer<String, String> consumer, KafkaProducer<String, String> producer) {
            ConsumerRecords<String, String> records = consumer.poll(Duration.ofMillis(300));
            if (records.isEmpty()) {
                return;
            }
            Map<TopicPartition, OffsetAndMetadata> offsets = new HashMap<>();
            boolean isDone = false;
            try {
                producer.beginTransaction();
                for (ConsumerRecord<String, String> r : records) {
                    producer.send(new ProducerRecord<>("output-" + protocol, r.partition(), r.key(), r.value()));
                    offsets.put(new TopicPartition(r.topic(), r.partition()), new OffsetAndMetadata(r.offset() + 1));
                }
                producer.sendOffsetsToTransaction(offsets, consumer.groupMetadata());
                if (++turn % 5 == 0) {
                    producer.abortTransaction();
                } else {
                    commit(producer, getName());
                    isDone = true;
                }
            } catch (ProducerFencedException | InvalidProducerEpochException | OutOfOrderSequenceException e) {
                throw e;
            } catch (CommitFailedException e) {
                remark(getName() + " was rebalanced: " + e.getClass().getSimpleName());
                producer.abortTransaction();
            } catch (KafkaException e) {
                finding(getName() + " gives a transaction up: " + e);
                producer.abortTransaction();
            }
            if (isDone) {
                offsets.forEach((at, to) -> done.put(at.partition(), to.offset()));
                return;
            }
            Map<TopicPartition, OffsetAndMetadata> stands = consumer.committed(records.partitions());
            for (TopicPartition at : records.partitions()) {
                OffsetAndMetadata to = stands.get(at);
                consumer.seek(at, to == null ? 0 : to.offset());
            }
        }
    }

    /** Two members that read everything and say so; static ones if both are of the classic protocol. */
    static class Group {
        final String name;
        final List<String> protocols;
        final List<Reader> members = new ArrayList<>();
        /** Per partition: what comes next, and the highest position whose commit was acknowledged. */
        final Map<TopicPartition, Long> next = new ConcurrentHashMap<>();
        final Map<TopicPartition, Long> committed = new ConcurrentHashMap<>();
        final AtomicLong again = new AtomicLong();

        Group(String name, String... protocols) {
            this.name = name;
            this.protocols = List.of(protocols);
            for (int i = 0; i < 2; i++) {
                Reader reader = new Reader(this, i);
                members.add(reader);
                reader.start();
            }
        }
    }

    static class Reader extends Thread implements ConsumerRebalanceListener {
        final Group group;
        final String protocol;
        final boolean isStatic;
        KafkaConsumer<String, String> consumer;
        final Map<TopicPartition, Long> mine = new HashMap<>();
        int assignments;

        Reader(Group group, int number) {
            super(group.name + "-" + number);
            this.group = group;
            protocol = group.protocols.get(number);
            isStatic = !group.protocols.contains("consumer");
            setDaemon(true);
        }

        @Override
        public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
            if (!partitions.isEmpty() && ++assignments > 3) {
                remark(group.name + " is assigned anew");
            }
            for (TopicPartition at : partitions) {
                long position = consumer.position(at);
                mine.put(at, position);
                if (position < group.committed.getOrDefault(at, 0L)) {
                    finding(group.name + " " + at + " goes back behind what was committed: " + position + " < "
                        + group.committed.get(at));
                }
                if (position > group.next.getOrDefault(at, 0L)) {
                    finding(group.name + " " + at + " leaves records out before " + position);
                }
            }
        }

        @Override
        public void onPartitionsRevoked(Collection<TopicPartition> partitions) {
            partitions.forEach(mine::remove);
        }

        @Override
        public void onPartitionsLost(Collection<TopicPartition> partitions) {
            remark(group.name + " loses its partitions");
            partitions.forEach(mine::remove);
        }

        @Override
        public void run() {
            while (working) {
                try (KafkaConsumer<String, String> c =
                         consumer(group.name, protocol, "read_uncommitted", isStatic ? getName() : null)) {
                    consumer = c;
                    mine.clear();
                    if (protocol.equals("consumer")) {
                        c.subscribe(new SubscriptionPattern("plain|pack.*"), this);
                    } else {
                        c.subscribe(List.of("plain", "packed"), this);
                    }
                    while (working) {
                        c.poll(Duration.ofMillis(200)).forEach(this::take);
                        commitMine();
                    }
                } catch (UnknownServerException e) {
                    // What a JVM's coordinator answers to a member of the new protocol that comes while a classic group
                    // chooses its protocol (NoSuchElementException in ConsumerGroup.fromClassicGroup). Zwirn tells no
                    // member of a group this.
                    remark(getName() + " begins anew: " + e);
                } catch (Throwable e) {
                    finding(getName() + " begins anew: " + e);
                }
            }
        }

        void take(ConsumerRecord<String, String> record) {
            TopicPartition at = new TopicPartition(record.topic(), record.partition());
            long expected = mine.getOrDefault(at, -1L);
            if (record.offset() != expected) {
                finding(group.name + " " + at + " reads " + record.offset() + " where " + expected + " comes next");
            }
            if (record.offset() < group.next.getOrDefault(at, 0L)) {
                group.again.incrementAndGet();
            }
            mine.put(at, record.offset() + 1);
            group.next.merge(at, record.offset() + 1, Math::max);
        }

        void commitMine() {
            if (mine.isEmpty()) {
                return;
            }
            Map<TopicPartition, Long> now = new HashMap<>(mine);
            Map<TopicPartition, OffsetAndMetadata> offsets = new HashMap<>();
            now.forEach((at, to) -> offsets.put(at, new OffsetAndMetadata(to)));
            try {
                consumer.commitSync(offsets, Duration.ofSeconds(60));
                now.forEach((at, to) -> group.committed.merge(at, to, Math::max));
            } catch (CommitFailedException | RebalanceInProgressException e) {
                remark(group.name + " commits too late: " + e.getClass().getSimpleName());
            } catch (TimeoutException e) {
                finding(group.name + " cannot commit within a minute: " + e);
            }
        }
    }

    /** Of records that nobody promised to keep; it knows where to send them before the others are silent. */
    static KafkaProducer<String, String> careless;

    static void beCareless() throws Exception {
        Properties p = base();
        p.put("acks", "1");
        p.put("enable.idempotence", "false");
        p.put("retries", "0");
        p.put("delivery.timeout.ms", "16000");
        p.put("max.block.ms", "500");
        careless = new KafkaProducer<>(p, new StringSerializer(), new StringSerializer());
    }

    static void loose(int count) throws Exception {
        AtomicLong taken = new AtomicLong();
        for (int i = 0; i < count; i++) {
            careless.send(new ProducerRecord<>("loose", i % PARTITIONS, null, "loose " + i), (there, e) -> {
                if (e == null) {
                    taken.incrementAndGet();
                }
            });
        }
        Thread.sleep(700);
        say(String.valueOf(taken.get()));
    }

    /** No more is written; what is written is read by all who read. */
    static void finish() throws Exception {
        feeding = false;
        for (Thread thread : feeders) {
            thread.join(300_000);
            if (thread.isAlive()) {
                finding(thread.getName() + " does not come to its end");
            }
        }
        long limit = System.nanoTime() + 90_000_000_000L;
        String behind = "";
        while ((behind = behind()) != null && System.nanoTime() < limit) {
            Thread.sleep(100);
        }
        if (behind != null) {
            finding("not read to the end within 90 s: " + behind);
        }
        working = false;
        for (Pump pump : pumps) {
            pump.join(60_000);
        }
        for (Group group : groups) {
            for (Reader reader : group.members) {
                reader.join(60_000);
            }
        }
    }

    static String behind() {
        for (Map.Entry<TopicPartition, Ledger> entry : ledgers.entrySet()) {
            TopicPartition at = entry.getKey();
            Ledger ledger = entry.getValue();
            long end;
            synchronized (ledger) {
                end = ledger.visible.isEmpty() ? 0 : ledger.visible.lastKey() + 1;
            }
            for (Pump pump : pumps) {
                if (at.topic().equals("input") && pump.done.getOrDefault(at.partition(), 0L) < end) {
                    return pump.getName() + " " + at + " " + pump.done.get(at.partition()) + " of " + end;
                }
            }
            for (Group group : groups) {
                boolean isRead = at.topic().equals("plain") || at.topic().equals("packed");
                if (isRead && group.committed.getOrDefault(at, 0L) < end) {
                    return group.name + " " + at + " " + group.committed.get(at) + " of " + end;
                }
            }
        }
        return null;
    }

}
