package programs;

import static programs.Checks.*;
import static programs.Cluster.FIXED_TIMESTAMP_MS;
import static programs.Transcript.recordCall;

import java.util.*;
import java.util.concurrent.Callable;
import java.util.function.Function;

import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.acl.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.quota.*;
import org.apache.kafka.common.requests.AlterConfigsRequest;
import org.apache.kafka.common.requests.AlterConfigsResponse;
import org.apache.kafka.common.resource.*;

/**
 * Makes the admin client calls of kafka-ui 1.5 and AKHQ 0.25, with their options. The consoles themselves do
 * not run.
 */
@SuppressWarnings("removal")
final class Consoles {
    private static final TopicPartition FIRST = new TopicPartition("orders", 0), SECOND = new TopicPartition("orders", 1);
    private static final ConfigResource BROKER = new ConfigResource(ConfigResource.Type.BROKER, "1");

    private final Cluster cluster;
    private final Admin admin;

    Consoles(Cluster cluster) {
        this.cluster = cluster;
        admin = cluster.admin;
    }

    void run() throws Exception {
        // Kafka sets this default on a new cluster automatically (KIP-966).
        set(new ConfigResource(ConfigResource.Type.BROKER, ""), "min.insync.replicas", "1");
        brokers();
        topics();
        groups();
        access();
        recordCall("deleteRecords", () -> admin.deleteRecords(Map.of(FIRST, RecordsToDelete.beforeOffset(4))).lowWatermarks().get(FIRST).get().lowWatermark());
        assertEquals(List.of(4L, 5L, 6L, 7L, 8L, 9L), cluster.read(FIRST, -1).stream().map(ConsumerRecord::offset).toList(), "offsets");
        change("deleteTopics", () -> admin.deleteTopics(List.of("orders")).all().get());
        recordCall("listTopics", this::names);
    }

    private void brokers() throws Exception {
        recordCall("describeCluster with authorized operations", () -> {
            DescribeClusterResult result = admin.describeCluster(new DescribeClusterOptions().includeAuthorizedOperations(true));
            return List.of("Cluster ID: " + result.clusterId().get(), "nodes " + result.nodes().get(), "controller " + result.controller().get(),
                "operations " + new TreeSet<>(result.authorizedOperations().get()));
        });
        // kafka-ui derives the broker version from one of these two calls. The version decides whether it
        // shows quotas and uses IncrementalAlterConfigs.
        recordCall("describeFeatures", () -> new TreeMap<>(admin.describeFeatures().featureMetadata().get().finalizedFeatures()));
        recordCall("describeConfigs of the broker: what kafka-ui reads", () -> settings(BROKER, "inter.broker.protocol.version", "delete.topic.enable"));
        recordCall("describeMetadataQuorum", () -> {
            QuorumInfo quorum = admin.describeMetadataQuorum().quorumInfo().get();
            return "leader " + quorum.leaderId() + ", voters " + sorted(quorum.voters(), item -> item.replicaId()) + ", observers " + quorum.observers();
        });
        change("incrementalAlterConfigs of the broker", () -> set(BROKER, "message.max.bytes", "2000000"));
        recordCall("describeConfigs of the broker", () -> settings(BROKER, "message.max.bytes"));
        change("alterConfigs of the broker", () -> replace(BROKER, "log.retention.bytes", "1000000000"));
        recordCall("describeConfigs of the broker", () -> settings(BROKER, "message.max.bytes", "log.retention.bytes"));
    }

    private void topics() throws Exception {
        ConfigResource orders = Cluster.topic("orders");
        change("createTopics", () -> admin.createTopics(List.of(new NewTopic("orders", Optional.of(2), Optional.empty()).configs(Map.of("retention.ms", "-1")))).all().get());
        change("createPartitions", () -> admin.createPartitions(Map.of("orders", NewPartitions.increaseTo(3))).all().get());
        try (KafkaProducer<String, String> producer = cluster.producer("linger.ms=60000")) {
            List<ProducerRecord<String, String>> records = new ArrayList<>();
            for (int number = 0; number < 20; number++) {
                records.add(new ProducerRecord<>("orders", number % 2, FIXED_TIMESTAMP_MS + number, "key", "order " + number));
            }
            Cluster.write(producer, records);
        }
        recordCall("listTopics", this::names);
        recordCall("describeTopics", () -> admin.describeTopics(List.of("orders")).allTopicNames().get().get("orders").partitions());
        recordCall("describeTopics of none", () -> admin.describeTopics(List.of("none")).allTopicNames().get());
        recordCall("describeConfigs of a topic", () -> settings(orders));
        recordCall("describeConfigs of none", () -> settings(Cluster.topic("none")));
        recordCall("listOffsets: earliest, latest, at a time, after all", () -> List.of(cluster.offset(FIRST, OffsetSpec.earliest()), cluster.offset(FIRST, OffsetSpec.latest()),
            cluster.offset(FIRST, OffsetSpec.forTimestamp(FIXED_TIMESTAMP_MS + 5)), cluster.offset(FIRST, OffsetSpec.forTimestamp(FIXED_TIMESTAMP_MS + 50))));
        recordCall("describeLogDirs", this::logDirs);
        recordCall("describeProducers", () -> sorted(admin.describeProducers(List.of(FIRST, SECOND, new TopicPartition("orders", 2))).all().get().entrySet(),
            item -> item.getKey() + " " + sorted(item.getValue().activeProducers(), producer -> "epoch " + producer.producerEpoch() + ", sequence "
                + producer.lastSequence() + ", time " + producer.lastTimestamp() + ", " + producer.coordinatorEpoch() + ", " + producer.currentTransactionStartOffset())));
        change("incrementalAlterConfigs of a topic", () -> set(orders, "cleanup.policy", "compact,delete"));
        recordCall("describeConfigs of a topic", () -> settings(orders, "cleanup.policy", "retention.ms"));
        change("alterConfigs of a topic", () -> replace(orders, "retention.ms", "900000000000"));
        recordCall("describeConfigs of a topic", () -> settings(orders, "cleanup.policy", "retention.ms"));
        for (List<Integer> replicas : List.of(List.of(1), List.of(1, 2))) {
            change("alterPartitionReassignments to " + replicas, () ->
                admin.alterPartitionReassignments(Map.of(FIRST, Optional.of(new NewPartitionReassignment(replicas)))).all().get());
        }
        for (String logDir : List.of(Main.property("log.dir"), "/elsewhere")) {
            change("alterReplicaLogDirs to " + logDir, () -> admin.alterReplicaLogDirs(Map.of(new TopicPartitionReplica("orders", 0, 1), logDir)).all().get());
        }
    }

    private void groups() throws Exception {
        cluster.commit("idle", FIRST, 3);
        cluster.commit("idle", SECOND, 4);
        try (KafkaConsumer<String, String> member = cluster.member("busy", "orders")) {
            member.commitSync(Map.of(FIRST, new OffsetAndMetadata(7, "a note")));
            recordCall("listConsumerGroups", () -> sorted(admin.listConsumerGroups().all().get(), item -> item));
            recordCall("describeConsumerGroups", () -> sorted(admin.describeConsumerGroups(List.of("busy", "idle")).all().get().values(), Consoles::group));
            recordCall("describeConsumerGroups of none", () -> admin.describeConsumerGroups(List.of("none")).all().get());
            recordCall("listConsumerGroupOffsets", () -> offsets(null));
            recordCall("listConsumerGroupOffsets of one partition", () -> offsets(List.of(SECOND)));
            for (String group : List.of("busy", "idle", "none")) {
                recordCall("deleteConsumerGroupOffsets of " + group, () -> admin.deleteConsumerGroupOffsets(group, Set.of(FIRST)).all().get());
            }
            for (String group : List.of("busy", "idle")) {
                recordCall("alterConsumerGroupOffsets of " + group, () -> admin.alterConsumerGroupOffsets(group, Map.of(SECOND, new OffsetAndMetadata(1))).all().get());
            }
            recordCall("listConsumerGroupOffsets", () -> offsets(null));
            for (String group : List.of("busy", "idle", "none")) {
                recordCall("deleteConsumerGroups of " + group, () -> admin.deleteConsumerGroups(List.of(group)).all().get());
            }
            recordCall("listConsumerGroups", () -> sorted(admin.listConsumerGroups().all().get(), item -> item));
        }
    }

    private void access() throws Exception {
        AclBinding binding = new AclBinding(new ResourcePattern(ResourceType.TOPIC, "orders", PatternType.LITERAL),
            new AccessControlEntry("User:ann", "*", AclOperation.READ, AclPermissionType.ALLOW));
        recordCall("describeAcls", () -> admin.describeAcls(AclBindingFilter.ANY).values().get());
        recordCall("createAcls", () -> admin.createAcls(List.of(binding)).all().get());
        recordCall("deleteAcls", () -> admin.deleteAcls(List.of(binding.toFilter())).all().get());
        for (String entity : List.of("client-id=shop", "user=ann", "user=ann client-id=shop", "ip=10.0.0.1")) {
            ClientQuotaAlteration.Op quota = new ClientQuotaAlteration.Op(entity.startsWith("ip") ? "connection_creation_rate" : "producer_byte_rate", 1000.0);
            change("alterClientQuotas of " + entity, () ->
                admin.alterClientQuotas(List.of(new ClientQuotaAlteration(new ClientQuotaEntity(Cluster.settings(entity)), List.of(quota)))).all().get());
        }
        recordCall("describeClientQuotas", () -> sorted(admin.describeClientQuotas(ClientQuotaFilter.all()).entities().get().entrySet(),
            item -> new TreeMap<>(item.getKey().entries()) + " " + item.getValue()));
    }

    private void change(String step, Callable<Object> call) throws Exception {
        recordCall(step, call);
        cluster.settle();
    }

    private List<String> names() throws Exception {
        return sorted(admin.listTopics(new ListTopicsOptions().listInternal(true)).listings().get(), item -> item.name() + (item.isInternal() ? " internal" : ""));
    }

    private List<String> logDirs() throws Exception {
        List<String> lines = new ArrayList<>();
        admin.describeLogDirs(List.of(1)).allDescriptions().get().get(1).forEach((name, logDir) -> {
            lines.add(name + ", error " + logDir.error() + ", sizes reported: " + (logDir.totalBytes().orElse(0) > 0 && logDir.usableBytes().orElse(0) > 0));
            lines.addAll(sorted(logDir.replicaInfos().entrySet(), item -> item));
        });
        return lines;
    }

    private static String group(ConsumerGroupDescription group) {
        return group.groupId() + " " + group.type() + " " + group.groupState() + ", simple " + group.isSimpleConsumerGroup() + ", assignor "
            + group.partitionAssignor() + ", at " + group.coordinator() + ", members " + sorted(group.members(), item -> item.consumerId() + " "
            + item.groupInstanceId() + " " + item.clientId() + " " + item.host() + " " + sorted(item.assignment().topicPartitions(), partition -> partition));
    }

    private List<String> offsets(List<TopicPartition> partitions) throws Exception {
        ListConsumerGroupOffsetsSpec spec = new ListConsumerGroupOffsetsSpec().topicPartitions(partitions);
        return sorted(admin.listConsumerGroupOffsets(Map.of("busy", spec, "idle", spec)).all().get().entrySet(),
            group -> group.getKey() + " " + sorted(group.getValue().entrySet(), item -> item));
    }

    /** Describes the named configs, or all configs if none is named. */
    private List<String> settings(ConfigResource resource, String... names) throws Exception {
        DescribeConfigsOptions options = new DescribeConfigsOptions().includeSynonyms(true).includeDocumentation(true);
        List<ConfigEntry> entries = new ArrayList<>(admin.describeConfigs(List.of(resource), options).all().get().get(resource).entries());
        entries.removeIf(entry -> names.length > 0 && !List.of(names).contains(entry.name()));
        return sorted(entries, entry -> entry.name() + "=" + entry.value() + " " + entry.type() + " " + entry.source()
            + (entry.isReadOnly() ? " read-only" : "") + (entry.isSensitive() ? " sensitive" : "") + (entry.documentation() == null ? " undocumented" : "")
            + " " + entry.synonyms().stream().map(item -> item.source() + ":" + item.name() + "=" + item.value()).toList());
    }

    private Object set(ConfigResource resource, String name, String value) throws Exception {
        return admin.incrementalAlterConfigs(Map.of(resource, List.of(new AlterConfigOp(new ConfigEntry(name, value), AlterConfigOp.OpType.SET)))).all().get();
    }

    /** Sends the legacy AlterConfigs request. The consoles use 3.x clients, but 4.0 removed the method. */
    private Object replace(ConfigResource resource, String name, String value) throws Exception {
        AlterConfigsRequest.Config config = new AlterConfigsRequest.Config(List.of(new AlterConfigsRequest.ConfigEntry(name, value)));
        return ((AlterConfigsResponse) cluster.call(new AlterConfigsRequest.Builder(Map.of(resource, config), false).build((short) 2))).errors().get(resource).error();
    }

    private static <T> List<String> sorted(Collection<T> items, Function<T, Object> text) {
        return items.stream().map(text).map(String::valueOf).sorted().toList();
    }
}
