package programs;

import static programs.Checks.*;

import java.time.Duration;
import java.util.*;

import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.message.*;
import org.apache.kafka.common.protocol.*;
import org.apache.kafka.common.requests.*;

/**
 * Makes the calls of Confluent Schema Registry 8, in the same order. The registry itself does not run.
 *
 * <p>It creates or validates its topic, finds the log end by writing a NOOP, reads back each of its writes,
 * and elects a leader in a group with the protocol type "sr".
 */
final class Registry {
    private static final String TOPIC = "_schemas", GROUP = "schema-registry", NOOP = "{\"keytype\":\"NOOP\",\"magic\":0}";
    private static final TopicPartition PARTITION = new TopicPartition(TOPIC, 0);

    /** The store of one registry process, from startup to shutdown. */
    private final class Store implements AutoCloseable {
        final Map<String, String> table = new TreeMap<>();
        final KafkaProducer<String, String> producer = cluster.producer("acks=-1 enable.idempotence=true");
        final KafkaConsumer<String, String> reader = cluster.consumer("group.id=schema-registry-host-8081 client.id=KafkaStore-reader-_schemas");
        long offset = -1, count;

        Store() throws Exception {
            if (cluster.admin.listTopics().names().get().contains(TOPIC)) {
                assertEquals(1, cluster.admin.describeTopics(Set.of(TOPIC)).allTopicNames().get().get(TOPIC).partitions().size(), "partitions");
                assertEquals("compact", cluster.setting(TOPIC, "cleanup.policy"), "cleanup.policy");
            } else {
                short replicas = (short) Math.min(3, cluster.admin.describeCluster().nodes().get().size());
                cluster.admin.createTopics(Set.of(new NewTopic(TOPIC, 1, replicas).configs(Map.of("cleanup.policy", "compact")))).all().get();
                cluster.settle();
            }
            assertEquals(1, reader.partitionsFor(TOPIC).size(), "partitions");
            reader.assign(List.of(PARTITION));
            reader.seekToBeginning(List.of(PARTITION));
            put(NOOP, null);
        }

        void put(String key, String value) throws Exception {
            long written = producer.send(new ProducerRecord<>(TOPIC, 0, key, value)).get().offset();
            for (long deadline = System.currentTimeMillis() + WAIT_MS_MAX; offset < written; ) {
                assertTrue(System.currentTimeMillis() < deadline, "the reader is at " + offset + ", not at " + written);
                for (ConsumerRecord<String, String> record : reader.poll(Duration.ofMillis(100))) {
                    offset = record.offset();
                    count++;
                    if (!record.key().startsWith(Cluster.FILLER)) {
                        table.compute(record.key(), (ignored, old) -> record.value());
                    }
                }
            }
            model.compute(key, (ignored, old) -> value);
            assertEquals(model, table, "the registry's table");
        }

        @Override
        public void close() {
            producer.close();
            reader.close();
        }
    }

    private final Cluster cluster;
    private final Map<String, String> model = new TreeMap<>();

    Registry(Cluster cluster) {
        this.cluster = cluster;
    }

    void run() throws Exception {
        check("a leader is elected and receives its assignment", this::elect);
        check("schemas are registered, soft-deleted and hard-deleted, and each write is read back", () -> {
            try (Store store = new Store()) {
                for (int id = 0; id < 30; id++) {
                    String key = "{\"keytype\":\"SCHEMA\",\"subject\":\"s" + id % 5 + "\",\"version\":" + (1 + id / 5) + ",\"magic\":1}";
                    String schema = "{\"id\":" + id + ",\"schema\":\"\\\"string\\\"\",\"deleted\":";
                    store.put(key, schema + "false}");
                    store.put("{\"keytype\":\"CONFIG\",\"subject\":null,\"magic\":0}", "{\"compatibilityLevel\":\"L" + id + "\"}");
                    if (id % 2 == 0) {
                        store.put(key, schema + "true}");
                    }
                    if (id % 4 == 0) {
                        store.put(key, null);
                    }
                }
            }
        });
        check("the topic is compacted", () -> {
            cluster.alter(TOPIC, Cluster.EAGER_COMPACTION);
            cluster.seal(PARTITION);
            // 30 schemas or their tombstones, the config record and the NOOP.
            eventually(() -> assertEquals(32, cluster.read(TOPIC).size(), "records"));
            Transcript.recordStep("remaining offsets", cluster.read(TOPIC).stream().map(ConsumerRecord::offset).toList().toString());
        });
        check("a restarted registry loads the same schemas", () -> {
            try (Store store = new Store()) {
                Transcript.recordStep("restart", store.table.size() + " entries from " + store.count + " records, up to " + store.offset);
            }
        });
    }

    private void elect() throws Exception {
        FindCoordinatorRequest find = new FindCoordinatorRequest.Builder(new FindCoordinatorRequestData().setCoordinatorKeys(List.of(GROUP))).build((short) 4);
        eventually(() -> assertEquals(Set.of(Errors.NONE), cluster.call(find).errorCounts().keySet(), "a coordinator"));
        JoinGroupRequestData join = new JoinGroupRequestData().setGroupId(GROUP).setProtocolType("sr").setSessionTimeoutMs(60_000).setRebalanceTimeoutMs(300_000);
        join.protocols().add(new JoinGroupRequestData.JoinGroupRequestProtocol().setName("v0").setMetadata("{\"host\":\"a\"}".getBytes()));
        eventually(() -> {
            JoinGroupResponse first = (JoinGroupResponse) cluster.call(new JoinGroupRequest.Builder(join).build((short) 9));
            assertEquals(Errors.MEMBER_ID_REQUIRED, first.error(), "the first join");
            join.setMemberId(first.data().memberId());
        });
        JoinGroupResponseData joined = (JoinGroupResponseData) cluster.call(new JoinGroupRequest.Builder(join).build((short) 9)).data();
        assertEquals(join.memberId(), joined.leader(), "the leader");
        assertEquals("{\"host\":\"a\"}", new String(joined.members().get(0).metadata()), "the member metadata sent to the leader");
        SyncGroupRequestData sync = new SyncGroupRequestData().setGroupId(GROUP).setMemberId(join.memberId())
            .setGenerationId(joined.generationId()).setProtocolType("sr").setProtocolName("v0");
        sync.assignments().add(new SyncGroupRequestData.SyncGroupRequestAssignment().setMemberId(join.memberId()).setAssignment("a leads".getBytes()));
        assertEquals("a leads", new String(((SyncGroupResponseData) cluster.call(new SyncGroupRequest.Builder(sync).build((short) 5)).data()).assignment()), "the assignment");
        HeartbeatRequestData beat = new HeartbeatRequestData().setGroupId(GROUP).setMemberId(join.memberId()).setGenerationId(joined.generationId());
        assertEquals(Set.of(Errors.NONE), cluster.call(new HeartbeatRequest.Builder(beat).build((short) 4)).errorCounts().keySet(), "a heartbeat");
        Transcript.recordCall("groups", () -> cluster.admin.listGroups().all().get());
    }
}
