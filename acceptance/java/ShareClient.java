// The client of the story in which a share group moves between Apache Kafka and Zwirn. It has one share consumer on one
// thread, so it knows the order of all deliveries and acknowledgements.
// Commands come on standard input, one per line; each is answered with lines that begin with "| " and then "ok" or
// "failed: why".
//
// Run from source: java -cp 'libs/*' ShareClient.java host:port,…

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.Callable;
import java.util.concurrent.Future;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;
import org.apache.kafka.common.ElectionType;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

public class ShareClient {
    static final String GROUP = "workers", QUEUE = "jobs", DEAD_LETTERS = "dlq.jobs";
    static final Duration POLL = Duration.ofMillis(200);

    static Admin admin;
    static KafkaProducer<String, String> producer;
    static KafkaShareConsumer<String, String> consumer;
    static KafkaConsumer<String, String> reader;

    /** The offsets that still have to be delivered. */
    static final SortedSet<Long> open = new TreeSet<>();
    /** The offsets whose acceptance or rejection a broker has confirmed, and the rejected ones among them. */
    static final Set<Long> finished = new HashSet<>(), rejected = new HashSet<>();
    /** The offsets that were released once. */
    static final Set<Long> released = new HashSet<>();
    /** The records that were left in flight. */
    static final List<ConsumerRecord<String, String>> held = new ArrayList<>();
    static int deliveries;

    static void await(String what, Callable<Boolean> condition) throws Exception {
        long end = System.nanoTime() + Duration.ofSeconds(100).toNanos();
        while (!condition.call()) {
            if (System.nanoTime() > end) throw new IllegalStateException("waited in vain for " + what + "; open offsets: " + open);
            Thread.sleep(20);
        }
    }

    static void setUp() throws Exception {
        Map<Integer, List<Integer>> replicas = Map.of(0, List.of(2, 1));
        NewTopic letters = new NewTopic(DEAD_LETTERS, replicas).configs(Map.of("errors.deadletterqueue.group.enable", "true"));
        admin.createTopics(List.of(new NewTopic(QUEUE, replicas), letters)).all().get();
        Map<String, String> settings = Map.of(
            "share.auto.offset.reset", "earliest",
            "errors.deadletterqueue.topic.name", DEAD_LETTERS,
            "errors.deadletterqueue.copy.record.enable", "true");
        List<AlterConfigOp> changes = settings.entrySet().stream()
            .map(e -> new AlterConfigOp(new ConfigEntry(e.getKey(), e.getValue()), AlterConfigOp.OpType.SET)).toList();
        admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.GROUP, GROUP), changes)).all().get();
        consumer.subscribe(List.of(QUEUE));
        await("the internal topics", () -> consumer.poll(POLL).isEmpty()
            && admin.listTopics(new ListTopicsOptions().listInternal(true)).names().get().contains("__share_group_state"));
        // A coordinator that takes over a half-initialized group waits 30 s before it tries again.
        await("an assignment", () -> consumer.poll(POLL).isEmpty()
            && admin.describeShareGroups(List.of(GROUP)).all().get().get(GROUP).members().stream()
                .anyMatch(member -> !member.assignment().topicPartitions().isEmpty()));
    }

    static void lead(int broker, String topic) throws Exception {
        TopicPartition partition = new TopicPartition(topic, 0);
        admin.alterPartitionReassignments(Map.of(partition, Optional.of(new NewPartitionReassignment(List.of(broker, 3 - broker))))).all().get();
        await("broker " + broker + " to lead " + topic, () -> {
            admin.electLeaders(ElectionType.PREFERRED, Set.of(partition)).partitions().get();
            var state = admin.describeTopics(List.of(topic)).allTopicNames().get().get(topic).partitions().get(0);
            return state.leader() != null && state.leader().id() == broker && state.isr().size() == 2;
        });
    }

    /** Polls once. With `holds`, every third record stays in flight. Returns whether there were records. */
    static boolean process(boolean holds) {
        ConsumerRecords<String, String> records = consumer.poll(POLL);
        Map<Long, AcknowledgeType> finishing = new HashMap<>();
        for (ConsumerRecord<String, String> record : records) {
            long offset = record.offset();
            deliveries++;
            if (finished.contains(offset)) throw new IllegalStateException("offset " + offset + " is delivered after its acknowledgement");
            if (holds && offset % 3 == 0) {
                held.add(record);
            } else if (offset % 10 == 1 && released.add(offset)) {
                consumer.acknowledge(record, AcknowledgeType.RELEASE);
            } else {
                finishing.put(offset, offset % 10 == 5 ? AcknowledgeType.REJECT : AcknowledgeType.ACCEPT);
                consumer.acknowledge(record, finishing.get(offset));
            }
        }
        // An acknowledgement that fails may still take effect, so its record may come again or not.
        open.removeAll(finishing.keySet());
        var results = consumer.commitSync();
        if (!results.isEmpty() && results.values().stream().allMatch(Optional::isEmpty)) {
            finished.addAll(finishing.keySet());
            finishing.forEach((offset, type) -> { if (type == AcknowledgeType.REJECT) rejected.add(offset); });
        }
        return !records.isEmpty();
    }

    /** Finishes all records, which includes those that were in flight. */
    static void drain() throws Exception {
        held.forEach(record -> consumer.acknowledge(record, AcknowledgeType.RELEASE));
        held.clear();
        await("all records", () -> { process(false); return open.isEmpty(); });
    }

    static void work() throws Exception {
        drain();
        List<Future<RecordMetadata>> sent = new ArrayList<>();
        for (int i = 0; i < 100; i++) sent.add(producer.send(new ProducerRecord<>(QUEUE, "job")));
        for (var result : sent) open.add(result.get().offset());
        await("records to hold", () -> process(true) && !held.isEmpty());
    }

    static void finish() throws Exception {
        drain();
        await("a lag of 0", () -> {
            process(false);
            var offsets = admin.listShareGroupOffsets(Map.of(GROUP, new ListShareGroupOffsetsSpec())).partitionsToOffsetInfo(GROUP).get();
            var position = offsets.get(new TopicPartition(QUEUE, 0));
            return position != null && position.lag().equals(Optional.of(0L));
        });
        Set<Long> missing = new TreeSet<>(rejected);
        reader.assign(List.of(new TopicPartition(DEAD_LETTERS, 0)));
        await("the dead letters", () -> {
            for (ConsumerRecord<String, String> letter : reader.poll(POLL)) {
                long offset = Long.parseLong(new String(letter.headers().lastHeader("__dlq.errors.offset").value()));
                // Apache Kafka omits the value if it loses the partition's leadership before it has read the record.
                boolean isCopy = letter.value() == null || letter.value().equals("job");
                if (offset % 10 != 5 || !isCopy) throw new IllegalStateException("a wrong dead letter: " + letter);
                missing.remove(offset);
            }
            return missing.isEmpty();
        });
        if (rejected.isEmpty()) throw new IllegalStateException("no rejection was confirmed");
        System.out.println("| " + deliveries + " deliveries, " + finished.size() + " confirmed, " + rejected.size() + " dead letters");
    }

    public static void main(String[] args) throws Exception {
        admin = Admin.create(Map.of("bootstrap.servers", args[0]));
        producer = new KafkaProducer<>(Map.of("bootstrap.servers", args[0]), new StringSerializer(), new StringSerializer());
        consumer = new KafkaShareConsumer<>(
            Map.of("bootstrap.servers", args[0], "group.id", GROUP, "share.acknowledgement.mode", "explicit"),
            new StringDeserializer(), new StringDeserializer());
        reader = new KafkaConsumer<>(
            Map.of("bootstrap.servers", args[0], "auto.offset.reset", "earliest"), new StringDeserializer(), new StringDeserializer());
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            String[] words = line.split(" ");
            try {
                switch (words[0]) {
                    case "set-up" -> setUp();
                    case "lead" -> { for (int i = 2; i < words.length; i++) lead(Integer.parseInt(words[1]), words[i]); }
                    case "work" -> work();
                    case "finish" -> finish();
                    default -> throw new IllegalArgumentException("no such command");
                }
                System.out.println("ok");
            } catch (Exception e) {
                e.printStackTrace();
                System.out.println("failed: " + e);
            }
        }
        Runtime.getRuntime().halt(0);
    }
}
