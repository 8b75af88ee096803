// Repeats a small operation with the Java clients, and reports the start and the end of each.

import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.ProducerFencedException;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

final class Beats {
    static final long PAUSE_MS = 10;

    final Map<String, String> args;
    final String topic;
    final int partitions;

    Beats(Map<String, String> args) {
        this.args = args;
        topic = args.get("topic");
        partitions = Integer.parseInt(args.get("partitions"));
    }

    /** Until the process is killed. */
    static void play(Map<String, String> args) throws Exception {
        Beats beats = new Beats(args);
        switch (args.get("deed")) {
            case "produce" -> beats.produce();
            case "consume" -> beats.consume();
            case "commit" -> beats.commit();
            default -> beats.transact();
        }
    }

    static void say(long started, Exception error) {
        String line = (error == null ? "beat " : "lost ") + started + " " + System.currentTimeMillis();
        System.out.println(error == null ? line : line + " " + error);
    }

    /** Returns the client's defaults with the changes in the argument `settings`. */
    Map<String, Object> config() {
        Map<String, Object> config = new HashMap<>(Map.of("bootstrap.servers", args.get("bootstrap")));
        for (String setting : args.getOrDefault("settings", "").split(",")) {
            if (!setting.isEmpty()) config.put(setting.split("=")[0], setting.split("=")[1]);
        }
        return config;
    }

    KafkaProducer<String, String> producer(Map<String, Object> config) {
        return new KafkaProducer<>(config, new StringSerializer(), new StringSerializer());
    }

    ProducerRecord<String, String> record(int i) {
        return new ProducerRecord<>(topic, i % partitions, null, "beat");
    }

    void produce() throws Exception {
        KafkaProducer<String, String> producer = producer(config());
        for (int i = 0; ; i++, Thread.sleep(PAUSE_MS)) {
            long started = System.currentTimeMillis();
            producer.send(record(i), (metadata, error) -> say(started, error));
        }
    }

    /** An operation lasts from a record's timestamp until its arrival. */
    void consume() {
        KafkaConsumer<String, String> consumer = new KafkaConsumer<>(config(), new StringDeserializer(), new StringDeserializer());
        consumer.assign(List.of(new TopicPartition(topic, 0)));
        while (true) consumer.poll(Duration.ofMillis(100)).forEach(record -> say(record.timestamp(), null));
    }

    void commit() {
        Map<String, Object> config = Map.of("bootstrap.servers", args.get("bootstrap"), "group.id", args.get("name"),
            "enable.auto.commit", "false");
        KafkaConsumer<String, String> consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(topic));
        while (consumer.assignment().isEmpty()) consumer.poll(Duration.ofMillis(100));
        for (int i = 0; ; i++, consumer.poll(Duration.ofMillis(PAUSE_MS))) {
            long started = System.currentTimeMillis();
            consumer.commitSync(Map.of(new TopicPartition(topic, 0), new OffsetAndMetadata(i)));
            say(started, null);
        }
    }

    void transact() throws Exception {
        Map<String, Object> config = config();
        config.put("transactional.id", args.get("name"));
        KafkaProducer<String, String> producer = producer(config);
        producer.initTransactions();
        for (int i = 0; ; i++, Thread.sleep(PAUSE_MS)) {
            long started = System.currentTimeMillis();
            for (boolean isDone = false; !isDone; ) {
                try {
                    producer.beginTransaction();
                    producer.send(record(i));
                    producer.commitTransaction();
                    isDone = true;
                } catch (ProducerFencedException e) {
                    throw e;
                } catch (KafkaException e) {
                    producer.abortTransaction();
                }
            }
            say(started, null);
        }
    }
}
