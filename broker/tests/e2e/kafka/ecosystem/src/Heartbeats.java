package programs;

import static programs.Checks.eventually;
import static programs.Checks.assertTrue;
import static programs.Transcript.recordStep;

import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.Uuid;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.message.*;
import org.apache.kafka.common.protocol.Errors;
import org.apache.kafka.common.requests.*;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.coordinator.group.GroupCoordinatorRecordSerde;

/**
 * Exercises the consumer group protocol (KIP-848) request by request, and decodes the resulting coordinator
 * records with Kafka's classes.
 */
final class Heartbeats {
    private final Cluster cluster;
    private final Map<String, Uuid> ids = new TreeMap<>();
    private String group;

    Heartbeats(Cluster cluster) {
        this.cluster = cluster;
    }

    void run() throws Exception {
        for (var topic : Map.of("four", 4, "seven", 7, "one", 1).entrySet()) {
            cluster.create(topic.getKey(), topic.getValue(), "");
            ids.put(topic.getKey(), cluster.admin.describeTopics(List.of(topic.getKey())).allTopicNames().get().get(topic.getKey()).topicId());
        }
        useGroup("raw");
        invalidRequests();
        reassignment();
        staticMembers();
        classicMember();
        useGroup("matched");
        send(join("a").setSubscribedTopicRegex("\\Qfo\\E.*|ne"));
        eventually(() -> assertTrue(described().groupEpoch() == 2, "not matched"));
        recordHeartbeat("regex subscription", heartbeat("a", 1));
        records();
        ranges();
    }

    /**
     * Switches to a new group whose target assignment is computed immediately, so that no response depends on
     * timing.
     */
    private void useGroup(String name) throws Exception {
        group = name;
        var noDelay = new AlterConfigOp(new ConfigEntry("consumer.assignment.interval.ms", "0"), AlterConfigOp.OpType.SET);
        var longInterval = new AlterConfigOp(new ConfigEntry("consumer.heartbeat.interval.ms", "7000"), AlterConfigOp.OpType.SET);
        cluster.admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.GROUP, name), List.of(noDelay, longInterval))).all().get();
        cluster.settle();
        cluster.admin.listConsumerGroupOffsets(name).all().get();
    }

    private void invalidRequests() throws Exception {
        recordHeartbeat("no subscription", join("a").setSubscribedTopicNames(null));
        recordHeartbeat("no member id", join("", "four"));
        recordHeartbeat("no rebalance timeout", join("a", "four").setRebalanceTimeoutMs(-1));
        recordHeartbeat("joins with partitions", owning(join("a", "four"), 0));
        recordHeartbeat("unknown assignor", join("a", "four").setServerAssignor("none"));
        recordHeartbeat("invalid regex", join("a").setSubscribedTopicRegex("["));
        recordHeartbeat("epoch -3", heartbeat("a", -3));
        recordHeartbeat("epoch -2 without an instance", heartbeat("a", -2));
        recordHeartbeat("no such group", heartbeat("a", 1));
        describe();
    }

    private void reassignment() throws Exception {
        recordHeartbeat("a joins", join("a", "four").setRackId("r"));
        recordHeartbeat("a owns all partitions", owning(heartbeat("a", 2), 0, 1, 2, 3));
        recordStep("interval", send(heartbeat("a", 2)).heartbeatIntervalMs());
        recordHeartbeat("unknown member", heartbeat("x", 2));
        recordHeartbeat("epoch too high", heartbeat("a", 3));
        recordHeartbeat("b joins", join("b", "four").setInstanceId("i"));
        recordStep("interval of a waiting member", send(heartbeat("b", 3)).heartbeatIntervalMs());
        recordHeartbeat("a is asked to revoke", heartbeat("a", 2));
        recordHeartbeat("b waits", heartbeat("b", 3));
        describe();
        records();
        commit("a", 2, 0, 9);
        recordHeartbeat("a revokes", owning(heartbeat("a", 2), 2, 3));
        recordHeartbeat("a retries with the previous epoch", owning(join("a", "four").setMemberEpoch(2), 2, 3));
        recordHeartbeat("previous epoch with unowned partitions", owning(heartbeat("a", 2), 1, 2));
        recordHeartbeat("epoch too low", owning(heartbeat("a", 1), 2, 3));
        recordHeartbeat("b receives the partitions", heartbeat("b", 3));
        for (String member : List.of("a", "b", "x", "")) {
            for (int epoch : List.of(-1, 2, 3, 4)) {
                commit(member, epoch, 0, 9);
                commit(member, epoch, 3, 9);
                var groupRequest = new OffsetFetchRequestData.OffsetFetchRequestGroup().setGroupId(group).setMemberId(member.isEmpty() ? null : member).setMemberEpoch(epoch);
                var request = OffsetFetchRequest.Builder.forTopicNames(new OffsetFetchRequestData().setGroups(List.of(groupRequest)), false);
                recordStep("fetch by '" + member + "' at " + epoch, Errors.forCode(((OffsetFetchResponse) cluster.call(request.build((short) 9))).data().groups().get(0).errorCode()));
            }
        }
        commit("a", 3, 3, 8);
        recordStep("as a classic group", cluster.call(new DescribeGroupsRequest.Builder(new DescribeGroupsRequestData().setGroups(List.of(group))).build()).data());
    }

    private void staticMembers() throws Exception {
        recordHeartbeat("instance in use", join("c", "four").setInstanceId("i"));
        recordHeartbeat("instance id of another member", heartbeat("a", 3).setInstanceId("i"));
        recordHeartbeat("b leaves temporarily", heartbeat("b", -2).setInstanceId("i"));
        describe();
        recordHeartbeat("c takes over", join("c", "four").setInstanceId("i"));
        recordHeartbeat("b is fenced", heartbeat("b", 3).setInstanceId("i"));
        recordHeartbeat("a leaves", heartbeat("a", -1));
        describe();
        recordHeartbeat("c receives all partitions", heartbeat("c", 3));
    }

    private void classicMember() throws Exception {
        var protocols = new JoinGroupRequestData.JoinGroupRequestProtocolCollection();
        protocols.add(new JoinGroupRequestData.JoinGroupRequestProtocol().setName("range").setMetadata(HexFormat.of().parseHex("00000000000100036f6e65ffffffff")));
        var join = new JoinGroupRequestData().setGroupId(group).setMemberId("d").setSessionTimeoutMs(60_000).setRebalanceTimeoutMs(60_000).setProtocols(protocols);
        recordStep("a non-consumer joins", cluster.call(new JoinGroupRequest.Builder(join.setProtocolType("connect")).build()).errorCounts());
        recordStep("a classic member joins", cluster.call(new JoinGroupRequest.Builder(join.setProtocolType("consumer")).build()).data());
        for (int generation : List.of(4, 5)) {
            var sync = new SyncGroupRequestData().setGroupId(group).setMemberId("d").setGenerationId(generation).setProtocolType("consumer").setProtocolName("range");
            recordStep("it syncs at " + generation, cluster.call(new SyncGroupRequest.Builder(sync).build()).data());
            commit("d", generation, 0, 8);
        }
        describe();
        records();
    }

    private void ranges() throws Exception {
        Random random = new Random(848);
        for (int round = 0; round < 8; round++) {
            useGroup("range-" + round);
            for (int member = 0; member < 2 + round; member++) {
                String[] topics = ids.keySet().stream().filter(name -> random.nextInt(3) > 0).toArray(String[]::new);
                send(join("m" + random.nextInt(10_000), topics).setInstanceId(random.nextInt(3) == 0 ? "i" + random.nextInt(10_000) : null));
            }
            recordStep(group, described().members().stream().map(item -> item.memberId() + item.targetAssignment().topicPartitions().stream()
                .map(topic -> topic.topicName() + new TreeSet<>(topic.partitions())).sorted().toList()).sorted().toList());
        }
    }

    private ConsumerGroupHeartbeatRequestData heartbeat(String member, int epoch) {
        return new ConsumerGroupHeartbeatRequestData().setGroupId(group).setMemberId(member).setMemberEpoch(epoch);
    }

    private ConsumerGroupHeartbeatRequestData join(String member, String... topics) {
        return heartbeat(member, 0).setRebalanceTimeoutMs(60_000).setSubscribedTopicNames(List.of(topics)).setTopicPartitions(List.of()).setServerAssignor("range");
    }

    private ConsumerGroupHeartbeatRequestData owning(ConsumerGroupHeartbeatRequestData request, Integer... partitions) {
        return request.setTopicPartitions(List.of(new ConsumerGroupHeartbeatRequestData.TopicPartitions().setTopicId(ids.get("four")).setPartitions(List.of(partitions))));
    }

    private ConsumerGroupHeartbeatResponseData send(ConsumerGroupHeartbeatRequestData request) throws Exception {
        return ((ConsumerGroupHeartbeatResponse) cluster.call(new ConsumerGroupHeartbeatRequest.Builder(request).build())).data();
    }

    private void recordHeartbeat(String step, ConsumerGroupHeartbeatRequestData request) throws Exception {
        var response = send(request);
        recordStep(step, response.errorCode() != 0 ? Errors.forCode(response.errorCode()) : normalize(response.memberId() + " at " + response.memberEpoch() + ": " + response.assignment()));
    }

    private void commit(String member, int epoch, int partition, int version) throws Exception {
        var topic = new OffsetCommitRequestData.OffsetCommitRequestTopic().setName("four")
            .setPartitions(List.of(new OffsetCommitRequestData.OffsetCommitRequestPartition().setPartitionIndex(partition)));
        var request = new OffsetCommitRequestData().setGroupId(group).setMemberId(member).setGenerationIdOrMemberEpoch(epoch).setTopics(List.of(topic));
        recordStep("commit v%d of %d by '%s' at %d".formatted(version, partition, member, epoch),
            cluster.call(OffsetCommitRequest.Builder.forTopicNames(request).build((short) version)).errorCounts().keySet());
    }

    private ConsumerGroupDescribeResponseData.DescribedGroup described() throws Exception {
        var request = new ConsumerGroupDescribeRequestData().setGroupIds(List.of(group)).setIncludeAuthorizedOperations(true);
        return ((ConsumerGroupDescribeResponse) cluster.call(new ConsumerGroupDescribeRequest.Builder(request).build())).data().groups().get(0);
    }

    private void describe() throws Exception {
        var description = described();
        List<String> lines = new ArrayList<>(description.members().stream().map(this::normalize).sorted().toList());
        lines.add(0, description.setMembers(List.of()).toString());
        recordStep("describe", lines);
    }

    /** Records the latest value of each of the group's keys in __consumer_offsets. */
    private void records() throws Exception {
        var serde = new GroupCoordinatorRecordSerde();
        Map<String, String> live = new TreeMap<>();
        try (var reader = new KafkaConsumer<>(Map.<String, Object>of("bootstrap.servers", cluster.bootstrap, "auto.offset.reset", "earliest", "fetch.max.wait.ms", 20),
                new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            var ends = reader.endOffsets(cluster.partitions("__consumer_offsets"));
            reader.assign(ends.keySet());
            while (ends.keySet().stream().anyMatch(item -> reader.position(item) < ends.get(item))) {
                for (var bytes : reader.poll(Duration.ofMillis(50))) {
                    var record = serde.deserialize(ByteBuffer.wrap(bytes.key()), bytes.value() == null ? null : ByteBuffer.wrap(bytes.value()));
                    live.compute(record.key().toString(), (key, before) -> record.value() == null ? null : normalize(record.value().message()));
                }
            }
        }
        live.keySet().removeIf(key -> !key.contains("groupId='" + group + "'"));
        recordStep("records", live);
    }

    /** Formats a message with topic names instead of IDs, and with placeholders for values that vary. */
    private String normalize(Object message) {
        String text = message.toString().replaceAll("(imestamp|Hash|version)=-?\\d+", "$1=N");
        for (var topic : ids.entrySet()) {
            text = text.replace(topic.getValue().toString(), topic.getKey());
        }
        return text;
    }
}
