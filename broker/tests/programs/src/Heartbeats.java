package programs;

import static programs.Checks.eventually;
import static programs.Checks.that;
import static programs.Transcript.say;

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

/** The consumer group protocol request by request, and the records that it leaves, as Kafka's own classes read them. */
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
        begin("raw");
        refusals();
        handOver();
        staticMembers();
        classicMember();
        begin("matched");
        send(join("a").setSubscribedTopicRegex("\\Qfo\\E.*|ne"));
        eventually(() -> that(described().groupEpoch() == 2, "not matched"));
        beat("by an expression", at("a", 1));
        records();
        ranges();
    }

    /** Targets are made at once, so that no answer depends on time. */
    private void begin(String name) throws Exception {
        group = name;
        var atOnce = new AlterConfigOp(new ConfigEntry("consumer.assignment.interval.ms", "0"), AlterConfigOp.OpType.SET);
        var seldom = new AlterConfigOp(new ConfigEntry("consumer.heartbeat.interval.ms", "7000"), AlterConfigOp.OpType.SET);
        cluster.admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.GROUP, name), List.of(atOnce, seldom))).all().get();
        cluster.settle();
        cluster.admin.listConsumerGroupOffsets(name).all().get();
    }

    private void refusals() throws Exception {
        beat("no subscription", join("a").setSubscribedTopicNames(null));
        beat("no member id", join("", "four"));
        beat("no rebalance time-out", join("a", "four").setRebalanceTimeoutMs(-1));
        beat("joins with partitions", owning(join("a", "four"), 0));
        beat("unknown assignor", join("a", "four").setServerAssignor("none"));
        beat("wrong expression", join("a").setSubscribedTopicRegex("["));
        beat("epoch -3", at("a", -3));
        beat("epoch -2 without an instance", at("a", -2));
        beat("no such group", at("a", 1));
        describe();
    }

    private void handOver() throws Exception {
        beat("a joins", join("a", "four").setRackId("r"));
        beat("a has all", owning(at("a", 2), 0, 1, 2, 3));
        say("interval", send(at("a", 2)).heartbeatIntervalMs());
        beat("unknown member", at("x", 2));
        beat("epoch too high", at("a", 3));
        beat("b joins", join("b", "four").setInstanceId("i"));
        say("interval of one that waits", send(at("b", 3)).heartbeatIntervalMs());
        beat("a is told", at("a", 2));
        beat("b waits", at("b", 3));
        describe();
        records();
        commit("a", 2, 0, 9);
        beat("a gives up", owning(at("a", 2), 2, 3));
        beat("a has missed that answer", owning(join("a", "four").setMemberEpoch(2), 2, 3));
        beat("the same with what is not its own", owning(at("a", 2), 1, 2));
        beat("epoch too low", owning(at("a", 1), 2, 3));
        beat("b gets them", at("b", 3));
        for (String member : List.of("a", "b", "x", "")) {
            for (int epoch : List.of(-1, 2, 3, 4)) {
                commit(member, epoch, 0, 9);
                commit(member, epoch, 3, 9);
                var asked = new OffsetFetchRequestData.OffsetFetchRequestGroup().setGroupId(group).setMemberId(member.isEmpty() ? null : member).setMemberEpoch(epoch);
                var request = OffsetFetchRequest.Builder.forTopicNames(new OffsetFetchRequestData().setGroups(List.of(asked)), false);
                say("fetch by '" + member + "' at " + epoch, Errors.forCode(((OffsetFetchResponse) cluster.call(request.build((short) 9))).data().groups().get(0).errorCode()));
            }
        }
        commit("a", 3, 3, 8);
        say("as a classic group", cluster.call(new DescribeGroupsRequest.Builder(new DescribeGroupsRequestData().setGroups(List.of(group))).build()).data());
    }

    private void staticMembers() throws Exception {
        beat("instance in use", join("c", "four").setInstanceId("i"));
        beat("instance of another", at("a", 3).setInstanceId("i"));
        beat("b is away", at("b", -2).setInstanceId("i"));
        describe();
        beat("c takes over", join("c", "four").setInstanceId("i"));
        beat("b is back", at("b", 3).setInstanceId("i"));
        beat("a leaves", at("a", -1));
        describe();
        beat("c gets all", at("c", 3));
    }

    private void classicMember() throws Exception {
        var protocols = new JoinGroupRequestData.JoinGroupRequestProtocolCollection();
        protocols.add(new JoinGroupRequestData.JoinGroupRequestProtocol().setName("range").setMetadata(HexFormat.of().parseHex("00000000000100036f6e65ffffffff")));
        var join = new JoinGroupRequestData().setGroupId(group).setMemberId("d").setSessionTimeoutMs(60_000).setRebalanceTimeoutMs(60_000).setProtocols(protocols);
        say("no consumer joins", cluster.call(new JoinGroupRequest.Builder(join.setProtocolType("connect")).build()).errorCounts());
        say("a classic member joins", cluster.call(new JoinGroupRequest.Builder(join.setProtocolType("consumer")).build()).data());
        for (int generation : List.of(4, 5)) {
            var sync = new SyncGroupRequestData().setGroupId(group).setMemberId("d").setGenerationId(generation).setProtocolType("consumer").setProtocolName("range");
            say("it syncs at " + generation, cluster.call(new SyncGroupRequest.Builder(sync).build()).data());
            commit("d", generation, 0, 8);
        }
        describe();
        records();
    }

    private void ranges() throws Exception {
        Random random = new Random(848);
        for (int round = 0; round < 8; round++) {
            begin("range-" + round);
            for (int member = 0; member < 2 + round; member++) {
                String[] topics = ids.keySet().stream().filter(name -> random.nextInt(3) > 0).toArray(String[]::new);
                send(join("m" + random.nextInt(10_000), topics).setInstanceId(random.nextInt(3) == 0 ? "i" + random.nextInt(10_000) : null));
            }
            say(group, described().members().stream().map(each -> each.memberId() + each.targetAssignment().topicPartitions().stream()
                .map(topic -> topic.topicName() + new TreeSet<>(topic.partitions())).sorted().toList()).sorted().toList());
        }
    }

    private ConsumerGroupHeartbeatRequestData at(String member, int epoch) {
        return new ConsumerGroupHeartbeatRequestData().setGroupId(group).setMemberId(member).setMemberEpoch(epoch);
    }

    private ConsumerGroupHeartbeatRequestData join(String member, String... topics) {
        return at(member, 0).setRebalanceTimeoutMs(60_000).setSubscribedTopicNames(List.of(topics)).setTopicPartitions(List.of()).setServerAssignor("range");
    }

    private ConsumerGroupHeartbeatRequestData owning(ConsumerGroupHeartbeatRequestData request, Integer... partitions) {
        return request.setTopicPartitions(List.of(new ConsumerGroupHeartbeatRequestData.TopicPartitions().setTopicId(ids.get("four")).setPartitions(List.of(partitions))));
    }

    private ConsumerGroupHeartbeatResponseData send(ConsumerGroupHeartbeatRequestData request) throws Exception {
        return ((ConsumerGroupHeartbeatResponse) cluster.call(new ConsumerGroupHeartbeatRequest.Builder(request).build())).data();
    }

    private void beat(String step, ConsumerGroupHeartbeatRequestData request) throws Exception {
        var answer = send(request);
        say(step, answer.errorCode() != 0 ? Errors.forCode(answer.errorCode()) : named(answer.memberId() + " at " + answer.memberEpoch() + ": " + answer.assignment()));
    }

    private void commit(String member, int epoch, int partition, int version) throws Exception {
        var topic = new OffsetCommitRequestData.OffsetCommitRequestTopic().setName("four")
            .setPartitions(List.of(new OffsetCommitRequestData.OffsetCommitRequestPartition().setPartitionIndex(partition)));
        var request = new OffsetCommitRequestData().setGroupId(group).setMemberId(member).setGenerationIdOrMemberEpoch(epoch).setTopics(List.of(topic));
        say("commit v%d of %d by '%s' at %d".formatted(version, partition, member, epoch),
            cluster.call(OffsetCommitRequest.Builder.forTopicNames(request).build((short) version)).errorCounts().keySet());
    }

    private ConsumerGroupDescribeResponseData.DescribedGroup described() throws Exception {
        var request = new ConsumerGroupDescribeRequestData().setGroupIds(List.of(group)).setIncludeAuthorizedOperations(true);
        return ((ConsumerGroupDescribeResponse) cluster.call(new ConsumerGroupDescribeRequest.Builder(request).build())).data().groups().get(0);
    }

    private void describe() throws Exception {
        var told = described();
        List<String> lines = new ArrayList<>(told.members().stream().map(this::named).sorted().toList());
        lines.add(0, told.setMembers(List.of()).toString());
        say("describe", lines);
    }

    /** The last of each key. */
    private void records() throws Exception {
        var serde = new GroupCoordinatorRecordSerde();
        Map<String, String> live = new TreeMap<>();
        try (var reader = new KafkaConsumer<>(Map.<String, Object>of("bootstrap.servers", cluster.bootstrap, "auto.offset.reset", "earliest", "fetch.max.wait.ms", 20),
                new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            var ends = reader.endOffsets(cluster.partitions("__consumer_offsets"));
            reader.assign(ends.keySet());
            while (ends.keySet().stream().anyMatch(each -> reader.position(each) < ends.get(each))) {
                for (var bytes : reader.poll(Duration.ofMillis(50))) {
                    var record = serde.deserialize(ByteBuffer.wrap(bytes.key()), bytes.value() == null ? null : ByteBuffer.wrap(bytes.value()));
                    live.compute(record.key().toString(), (key, before) -> record.value() == null ? null : named(record.value().message()));
                }
            }
        }
        live.keySet().removeIf(key -> !key.contains("groupId='" + group + "'"));
        say("records", live);
    }

    private String named(Object told) {
        String text = told.toString().replaceAll("(imestamp|Hash|version)=-?\\d+", "$1=N");
        for (var topic : ids.entrySet()) {
            text = text.replace(topic.getValue().toString(), topic.getKey());
        }
        return text;
    }
}
