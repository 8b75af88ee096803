// One instance of the application of Streams.java in a streams group, for tests that start and kill instances. It answers
// each line of its standard input with "ok" or "failed: why". See acceptance/src/clients/streams.rs.

import java.io.*;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.atomic.*;
import java.util.stream.IntStream;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.streams.KafkaStreams;

public class StreamsInstance {
    /** The rounds that were produced. A round has one record for each task. */
    static final AtomicLong ROUNDS = new AtomicLong();
    /** For each task, the number of counts that a read_committed consumer has received. */
    static AtomicLongArray counted;

    static void serve(Ledger ledger) throws Exception {
        KafkaStreams streams = Streams.start(ledger, ledger.name, Streams.member(ledger, Integer.parseInt(ledger.args.get("number"))));
        BufferedReader questions = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = questions.readLine()) != null; ) {
            String[] words = line.split(" ");
            try {
                switch (words[0]) {
                    case "load" -> startLoad(ledger, Integer.parseInt(words[1]));
                    case "works" -> awaitNextRound();
                    case "runs" -> awaitTasks(streams, Integer.parseInt(words[1]), Integer.parseInt(words[2]));
                    case "close" -> streams.close();
                    default -> throw new IllegalArgumentException(line);
                }
                System.out.println("ok");
            } catch (Throwable e) {
                e.printStackTrace();
                System.out.println("failed: " + e + (e.getCause() == null ? "" : ": " + e.getCause()));
            }
        }
    }

    static void awaitTasks(KafkaStreams streams, int active, int standby) throws Exception {
        Ledger.eventually("the instance has its tasks", () -> {
            var threads = streams.metadataForLocalThreads();
            return Streams.runs(streams) && threads.stream().mapToInt(t -> t.activeTasks().size()).sum() == active
                && threads.stream().mapToInt(t -> t.standbyTasks().size()).sum() == standby;
        });
    }

    /** Produces ten rounds a second, and checks that each task's counts arrive once and in order. */
    static void startLoad(Ledger ledger, int tasks) {
        counted = new AtomicLongArray(tasks);
        background(() -> {
            Producer<String, String> producer = ledger.producer(Map.of());
            while (true) {
                for (int task = 0; task < tasks; task++) {
                    producer.send(new ProducerRecord<>(ledger.name + "-in", task, String.valueOf(task), ""));
                }
                ROUNDS.incrementAndGet();
                Thread.sleep(100);
            }
        });
        background(() -> {
            Consumer<String, String> consumer = ledger.consumer(Map.of("isolation.level", "read_committed", "auto.offset.reset", "earliest"));
            consumer.assign(IntStream.range(0, tasks).mapToObj(p -> new TopicPartition(ledger.name + "-out", p)).toList());
            while (true) {
                for (ConsumerRecord<String, String> record : consumer.poll(Duration.ofMillis(100))) {
                    long next = counted.getAndIncrement(Integer.parseInt(record.key()));
                    Ledger.same("the next count", record.key() + ":" + next, record.value());
                }
            }
        });
    }

    /** Returns when every task has committed the result of a record that was produced after this call. */
    static void awaitNextRound() throws Exception {
        long wanted = ROUNDS.get() + 2;
        while (IntStream.range(0, counted.length()).anyMatch(task -> counted.get(task) < wanted)) {
            Streams.throwIfFailed();
            Thread.sleep(5);
        }
    }

    static void background(Ledger.Deed work) {
        new Thread(() -> {
            try {
                work.run();
            } catch (Throwable e) {
                Streams.FAILURES.add(e);
            }
        }).start();
    }
}
