import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.serialization.StringDeserializer;

/** Runs share consumers and prints what happens to them: see ../README.md. */
public class ShareQueue {
    static volatile boolean stopping;

    public static void main(String[] args) throws Exception {
        Map<String, String> given = new HashMap<>();
        for (String arg : args) given.put(arg.split("=", 2)[0], arg.split("=", 2)[1]);
        var build = new Properties();
        build.load(ShareQueue.class.getResourceAsStream("/kafka/kafka-version.properties"));
        System.out.println("version " + build.getProperty("version"));
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
        List<Thread> threads = new ArrayList<>();
        for (int i = 0; i < Integer.parseInt(given.get("consumers")); i++) {
            int number = i;
            threads.add(new Thread(() -> consume(given, number)));
        }
        threads.forEach(Thread::start);
        System.in.readAllBytes();
        stopping = true;
        for (Thread thread : threads) thread.join();
    }

    static void consume(Map<String, String> given, int number) {
        boolean explicit = number % 2 == 0;
        Map<String, Object> config = Map.of("bootstrap.servers", given.get("bootstrap"), "group.id", given.get("group"),
            "share.acknowledgement.mode", explicit ? "explicit" : "implicit", "max.poll.records", 20);
        try (var consumer = new KafkaShareConsumer<>(config, new StringDeserializer(), new StringDeserializer())) {
            consumer.setAcknowledgementCommitCallback((offsets, error) -> offsets.forEach((partition, all) -> all.forEach(
                offset -> System.out.println((error == null ? "confirmed " : "failed ") + number + " " + partition.partition() + " " + offset))));
            consumer.subscribe(List.of(given.get("topic")));
            while (!stopping) {
                var records = consumer.poll(Duration.ofMillis(200));
                for (var record : records) {
                    int count = record.deliveryCount().orElseThrow();
                    var type = explicit ? choose(record.offset(), count) : AcknowledgeType.ACCEPT;
                    System.out.println("delivered " + number + " " + record.partition() + " " + record.offset() + " " + count + " " + type + " " + record.value());
                    if (explicit) consumer.acknowledge(record, type);
                }
                if (explicit && !records.isEmpty()) consumer.commitSync();
            }
        }
    }

    static AcknowledgeType choose(long offset, int count) {
        if (offset % 7 == 3 && count == 1) return AcknowledgeType.RELEASE;
        return offset % 11 == 5 ? AcknowledgeType.REJECT : AcknowledgeType.ACCEPT;
    }
}
