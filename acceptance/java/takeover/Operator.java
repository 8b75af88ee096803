// What an operator does during a takeover, and what he looks at: the facts that must be the same whoever answers.

import java.time.Duration;
import java.util.*;
import java.util.concurrent.ExecutionException;
import java.util.function.Predicate;
import java.util.stream.Collectors;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;
import org.apache.kafka.common.ElectionType;
import org.apache.kafka.common.Node;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.acl.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.errors.ElectionNotNeededException;
import org.apache.kafka.common.quota.*;
import org.apache.kafka.common.resource.PatternType;
import org.apache.kafka.common.resource.ResourcePattern;
import org.apache.kafka.common.resource.ResourceType;
import org.apache.kafka.common.security.auth.KafkaPrincipal;
import org.apache.kafka.common.security.token.delegation.DelegationToken;

class Operator {
    static final Admin admin = Load.admin;

    /** What nobody touches afterwards, and what must be the same in the end. */
    static void keep() throws Exception {
        admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.BROKER, ""),
            List.of(new AlterConfigOp(new ConfigEntry("message.max.bytes", "1048588"), AlterConfigOp.OpType.SET)))).all().get();
        admin.alterUserScramCredentials(List.of(new UserScramCredentialUpsertion("alice",
            new ScramCredentialInfo(ScramMechanism.SCRAM_SHA_256, 4096), "secret"))).all().get();
        admin.alterClientQuotas(List.of(new ClientQuotaAlteration(
            new ClientQuotaEntity(Map.of("client-id", "heavy")),
            List.of(new ClientQuotaAlteration.Op("producer_byte_rate", 4e6))))).all().get();
        TopicPartition at = new TopicPartition("kept", 0);
        for (String end : List.of("commit", "abort")) {
            try (KafkaProducer<String, String> p = Load.producer("lz4", "kept-" + end)) {
                p.initTransactions();
                p.beginTransaction();
                RecordMetadata there = p.send(new ProducerRecord<>("kept", 0, end, "kept " + end)).get();
                if (end.equals("commit")) {
                    p.commitTransaction();
                    Load.ledger(at).visible.put(there.offset(), "kept " + end);
                } else {
                    p.abortTransaction();
                    Load.ledger(at).aborted.put(there.offset(), "kept " + end);
                }
            }
        }
        for (String protocol : Load.protocols()) {
            try (KafkaConsumer<String, String> c = Load.consumer("kept-" + protocol, protocol, "read_committed")) {
                c.subscribe(List.of("kept"));
                for (int i = 0; i < 300 && c.assignment().isEmpty(); i++) {
                    c.poll(Duration.ofMillis(100));
                }
                c.commitSync(Map.of(at, new OffsetAndMetadata(1, Optional.of(0), "by " + protocol)));
            }
        }
    }

    /** What must be the same whoever answers. */
    static void facts() throws Exception {
        Load.say("cluster " + admin.describeCluster().clusterId().get());
        Set<String> names = new TreeSet<>(Load.TOPICS.keySet());
        admin.describeTopics(names).allTopicNames().get().values().stream().map(t -> "topic " + t.name() + " "
            + t.topicId() + " " + t.partitions().stream().map(p -> p.replicas().stream().map(Node::idString)
            .collect(Collectors.joining(","))).collect(Collectors.joining(" "))).sorted().forEach(Load::say);
        List<ConfigResource> resources = new ArrayList<>(List.of(new ConfigResource(ConfigResource.Type.BROKER, "")));
        names.forEach(name -> resources.add(new ConfigResource(ConfigResource.Type.TOPIC, name)));
        admin.describeConfigs(resources).all().get().forEach((resource, config) -> config.entries().stream()
            .filter(e -> e.source() != ConfigEntry.ConfigSource.DEFAULT_CONFIG)
            .map(e -> "config " + resource.name() + " " + e.name() + "=" + e.value() + " " + e.source())
            .sorted().forEach(Load::say));
        new TreeMap<>(admin.describeFeatures().featureMetadata().get().finalizedFeatures())
            .forEach((name, level) -> Load.say("feature " + name + " " + level));
        admin.describeMetadataQuorum().quorumInfo().get().voters().stream()
            .map(v -> "voter " + v.replicaId() + " " + v.replicaDirectoryId()).sorted().forEach(Load::say);
        Load.say("scram " + new TreeMap<>(admin.describeUserScramCredentials().all().get()));
        Load.say("quotas " + admin.describeClientQuotas(ClientQuotaFilter.all()).entities().get());
        for (String id : List.of("kept-commit", "kept-abort")) {
            TransactionDescription t = admin.describeTransactions(List.of(id)).description(id).get();
            Load.say("transaction " + id + " " + t.state() + " " + t.producerId() + " " + t.producerEpoch() + " "
                + t.transactionTimeoutMs() + " " + t.topicPartitions());
        }
        TopicPartition at = new TopicPartition("kept", 0);
        admin.describeProducers(List.of(at)).partitionResult(at).get().activeProducers().stream()
            .map(p -> "producer " + p).sorted().forEach(Load::say);
        for (String protocol : Load.protocols()) {
            String group = "kept-" + protocol;
            ConsumerGroupDescription d = admin.describeConsumerGroups(List.of(group)).describedGroups().get(group).get();
            Load.say("group " + group + " " + d.type() + " " + d.groupState() + " "
                + admin.listConsumerGroupOffsets(group).partitionsToOffsetAndMetadata().get());
        }
        if (token != null) {
            guarded();
        }
    }

    /** A token that stays open until the end; nobody renews it. */
    static DelegationToken token;

    static void guard() throws Exception {
        token = admin.createDelegationToken(new CreateDelegationTokenOptions()
            .renewers(List.of(new KafkaPrincipal("User", "alice")))).delegationToken().get();
        acls(true);
    }

    /** What a secured cluster knows, and whether each broker lets the token's holder in. */
    static void guarded() throws Exception {
        admin.describeAcls(AclBindingFilter.ANY).values().get().stream().map(acl -> "acl " + acl).sorted()
            .forEach(Load::say);
        admin.describeDelegationToken().delegationTokens().get().forEach(t -> Load.say("token " + t.tokenInfo() + " "
            + t.hmacAsBase64String()));
        for (Node node : admin.describeCluster().nodes().get()) {
            Properties p = Load.base();
            p.put("bootstrap.servers", node.host() + ":" + node.port());
            p.put("sasl.jaas.config", "org.apache.kafka.common.security.scram.ScramLoginModule required username=\""
                + token.tokenInfo().tokenId() + "\" password=\"" + token.hmacAsBase64String() + "\" tokenauth=\"true\";");
            try (Admin holder = Admin.create(p)) {
                Load.say("by token at " + node.id() + ": " + holder.listTopics().names().get().contains("kept"));
            }
        }
    }

    static void acls(boolean isToMake) throws Exception {
        if (isToMake) {
            List<AclBinding> acls = new ArrayList<>();
            for (int i = 0; i < 5; i++) {
                acls.add(new AclBinding(
                    new ResourcePattern(
                        ResourceType.TOPIC, "of-" + i,
                        i % 2 == 0 ? PatternType.LITERAL
                            : PatternType.PREFIXED),
                    new AccessControlEntry("User:u" + i, "*",
                        AclOperation.READ,
                        AclPermissionType.ALLOW)));
            }
            admin.createAcls(acls).all().get();
        }
        List<String> lines = new ArrayList<>();
        for (int i = 0; i < 50 && lines.size() < 5; i++) {
            lines = admin.describeAcls(AclBindingFilter.ANY).values().get().stream()
                .map(String::valueOf).sorted().collect(Collectors.toList());
            Thread.sleep(100);
        }
        lines.forEach(Load::say);
    }

    /** So many brokers live, every ISR is whole, and nobody lags behind in the quorum. */
    static void settle(int brokers) throws Exception {
        long limit = System.nanoTime() + 120_000_000_000L;
        String bad = "";
        int good = 0;
        while (System.nanoTime() < limit) {
            try {
                bad = unsettled(brokers);
            } catch (ExecutionException e) {
                bad = String.valueOf(e.getCause());
            }
            good = bad == null ? good + 1 : 0;
            // Whoever answered first may not have heard of the latest yet.
            if (good == 2) {
                return;
            }
            Thread.sleep(200);
        }
        throw new IllegalStateException("not whole within two minutes: " + bad);
    }

    static String unsettled(int brokers) throws Exception {
        int alive = admin.describeCluster().nodes().get().size();
        if (alive != brokers) {
            return alive + " of " + brokers + " brokers";
        }
        Set<String> names = admin.listTopics(new ListTopicsOptions().listInternal(true)).names().get();
        for (TopicDescription t : admin.describeTopics(names).allTopicNames().get().values()) {
            for (var p : t.partitions()) {
                if (p.isr().size() != p.replicas().size() || p.leader() == null || p.leader().isEmpty()) {
                    return t.name() + "-" + p.partition() + " leader " + p.leader() + " isr " + p.isr();
                }
            }
        }
        if (!admin.listPartitionReassignments().reassignments().get().isEmpty()) {
            return "a reassignment is under way";
        }
        QuorumInfo first = admin.describeMetadataQuorum().quorumInfo().get();
        long end = first.voters().stream().filter(v -> v.replicaId() == first.leaderId()).findFirst().get().logEndOffset();
        Thread.sleep(300);
        QuorumInfo q = admin.describeMetadataQuorum().quorumInfo().get();
        Set<Integer> live = admin.describeCluster().nodes().get().stream().map(Node::id).collect(Collectors.toSet());
        Predicate<QuorumInfo.ReplicaState> lags = r -> r.logEndOffset() < end;
        return q.voters().stream().filter(lags).map(r -> "voter " + r.replicaId() + " lags").findFirst()
            .or(() -> q.observers().stream().filter(r -> live.contains(r.replicaId())).filter(lags)
                .map(r -> "observer " + r.replicaId() + " lags").findFirst()).orElse(null);
    }

    /** Records of many kinds for the metadata log. */
    static void change(String round) throws Exception {
        List<String> names = List.of("made-" + round + "-0", "made-" + round + "-1", "made-" + round + "-2");
        admin.createTopics(names.stream().map(n -> new NewTopic(n, 2, (short) 3)).toList()).all().get();
        admin.createPartitions(Map.of(names.get(0), NewPartitions.increaseTo(3))).all().get();
        for (int i = 0; i < 10; i++) {
            admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.TOPIC, names.get(0)),
                List.of(new AlterConfigOp(new ConfigEntry("retention.ms", "9000" + i), AlterConfigOp.OpType.SET)))).all().get();
        }
        admin.deleteTopics(names).all().get();
    }

    static void elect() throws Exception {
        admin.electLeaders(ElectionType.PREFERRED, null).partitions().get().forEach((at, e) -> {
            if (e.isPresent() && !(e.get() instanceof ElectionNotNeededException)) {
                Load.remark("no preferred leader: " + e.get());
            }
        });
    }

    /** Makes the last of three brokers the coordinator of all transactions. */
    static void coordinateAtThird() throws Exception {
        Map<TopicPartition, Optional<NewPartitionReassignment>> orders = new HashMap<>();
        for (int i = 0; i < Load.PARTITIONS; i++) {
            orders.put(new TopicPartition("__transaction_state", i),
                Optional.of(new NewPartitionReassignment(List.of(3, 1, 2))));
        }
        admin.alterPartitionReassignments(orders).all().get();
        admin.electLeaders(ElectionType.PREFERRED, orders.keySet()).partitions().get();
    }

    static void leaders() throws Exception {
        Load.say(admin.describeTopics(List.of("plain")).allTopicNames().get().get("plain").partitions().stream()
            .map(p -> p.leader() == null ? "none" : p.leader().idString()).collect(Collectors.joining(" ")));
    }

    /** Where the replicas of the topic that moves are: "1,2 2,3". */
    static void moves() throws Exception {
        Load.say(admin.describeTopics(List.of("moves")).allTopicNames().get().get("moves").partitions().stream()
            .map(p -> p.replicas().stream().map(Node::idString).collect(Collectors.joining(","))).collect(
                Collectors.joining(" ")));
    }
}
