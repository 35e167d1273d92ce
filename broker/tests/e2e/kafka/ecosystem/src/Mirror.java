package programs;

import static programs.Checks.*;

import java.nio.file.*;
import java.time.Duration;
import java.util.*;

import org.apache.kafka.clients.admin.NewPartitions;
import org.apache.kafka.clients.admin.OffsetSpec;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.header.internals.RecordHeader;

/** Runs MirrorMaker 2 in dedicated mode, from a Kafka cluster ("old") into the broker under test ("new"). */
final class Mirror {
    private static final TopicPartition TABLE = new TopicPartition("table", 0), COPY = new TopicPartition("old.table", 0);

    private final Cluster source, target;
    private final KafkaProducer<String, String> producer;
    private ChildJvm mirror;
    private int written;

    Mirror(Cluster source, Cluster target) {
        this.source = source;
        this.target = target;
        producer = source.producer("compression.type=lz4");
    }

    void run() throws Exception {
        Files.writeString(Path.of("mirror.properties"), """
            clusters=old,new
            old.bootstrap.servers=%s
            new.bootstrap.servers=%s
            old->new.enabled=true
            old->new.topics=events,table
            replication.factor=1
            checkpoints.topic.replication.factor=1
            heartbeats.topic.replication.factor=1
            offset-syncs.topic.replication.factor=1
            offset.storage.replication.factor=1
            status.storage.replication.factor=1
            config.storage.replication.factor=1
            offset.lag.max=0
            sync.group.offsets.enabled=true
            sync.group.offsets.interval.seconds=2
            emit.checkpoints.interval.seconds=2
            refresh.groups.interval.seconds=2
            refresh.topics.interval.seconds=2
            sync.topic.configs.interval.seconds=2
            plugin.discovery=service_load
            """.formatted(source.bootstrap, target.bootstrap));
        check("the source has events, a compacted table and groups", this::fill);
        check("records keep their key, timestamp, headers and partition", () -> {
            mirror = new ChildJvm("mirror", "org.apache.kafka.connect.mirror.MirrorMaker", "mirror.properties");
            awaitMirrored("events");
            awaitMirrored("table");
            assertEquals("compact", target.setting("old.table", "cleanup.policy"), "the table's policy");
            assertEquals("86400000", target.setting("old.events", "retention.ms"), "the events' retention");
        });
        check("groups resume from translated offsets", this::groups);
        check("config changes and new partitions are mirrored", () -> {
            source.alter("events", "retention.ms=172800000");
            eventually(() -> assertEquals("172800000", target.setting("old.events", "retention.ms"), "the events' retention"));
            source.admin.createPartitions(Map.of("events", NewPartitions.increaseTo(4))).all().get();
            source.settle();
            try (KafkaProducer<String, String> late = source.producer("")) {
                Cluster.write(late, List.of(new ProducerRecord<>("events", 3, "new", "partition")));
            }
            awaitMirrored("events");
        });
        check("the copy of the table is compacted to the same records", () -> {
            table();
            awaitMirrored("table");
            mirror.assertNoErrorsLogged();
        });
        eventually(() -> assertTrue(target.setting("heartbeats", "cleanup.policy") != null && !target.read("heartbeats").isEmpty(), "no heartbeat"));
        for (String topic : List.of("old.events", "old.table", "old.checkpoints.internal", "heartbeats",
            "mm2-configs.old.internal", "mm2-offsets.old.internal", "mm2-status.old.internal")) {
            Transcript.recordStep(topic, target.partitions(topic).size() + " partitions, " + target.setting(topic, "cleanup.policy"));
        }
    }

    private void fill() throws Exception {
        source.create("events", 3, "retention.ms=86400000");
        source.create("table", 1, "cleanup.policy=compact " + Cluster.EAGER_COMPACTION);
        List<ProducerRecord<String, String>> events = new ArrayList<>();
        for (int number = 0; number < 3000; number++) {
            events.add(new ProducerRecord<>("events", number % 3, System.currentTimeMillis() - number, number % 7 == 0 ? null : "key " + number,
                "event " + number, List.of(new RecordHeader("number", ("" + number).getBytes()))));
        }
        Cluster.write(producer, events);
        table();
        source.commit("through", TABLE, source.offset(TABLE, OffsetSpec.latest()));
        source.commit("midway", new TopicPartition("events", 1), 900);
    }

    /** Writes 200 keys ten times, some as tombstones, and waits until the source has compacted them. */
    private void table() throws Exception {
        List<ProducerRecord<String, String>> records = new ArrayList<>();
        for (int end = written + 2000; written < end; written++) {
            records.add(new ProducerRecord<>("table", "key " + written % 200, written % 7 == 0 ? null : "value " + written));
        }
        Cluster.write(producer, records);
        source.seal(TABLE);
        eventually(() -> assertEquals(200, source.read("table").size(), "records of the source"));
    }

    private void awaitMirrored(String topic) throws Exception {
        for (TopicPartition partition : source.partitions(topic)) {
            List<String> expected = contents(source.read(partition, -1));
            TopicPartition copy = new TopicPartition("old." + topic, partition.partition());
            eventually(() -> {
                assertTrue(target.setting(copy.topic(), "cleanup.policy") != null, "there is no " + copy.topic());
                int count = target.admin.describeTopics(Set.of(copy.topic())).allTopicNames().get().get(copy.topic()).partitions().size();
                assertTrue(copy.partition() < count, "there is no " + copy);
                assertEquals(expected, contents(target.read(copy, -1)), copy.toString());
            });
        }
    }

    private void groups() throws Exception {
        // The copy has 200 records and two fillers, whereas the source's end offset is 2002.
        eventually(() -> assertEquals(202L, target.committed("through", COPY), "the offset of a group that has read all"));
        TopicPartition events = new TopicPartition("old.events", 1);
        eventually(() -> assertTrue(target.committed("midway", events) > 0, "no offset of a group that is midway"));
        // MirrorMaker keeps few offset syncs, so a group may read some records again, but must not miss any.
        long offset = target.committed("midway", events);
        assertTrue(offset <= 900, "a group would miss records: " + offset);
        try (KafkaConsumer<String, String> consumer = target.consumer("group.id=midway max.poll.records=1")) {
            consumer.assign(List.of(events));
            assertEquals("event " + (3 * offset + 1), consumer.poll(Duration.ofMillis(WAIT_MS_MAX)).iterator().next().value(), "its next record");
        }
    }

    private static List<String> contents(List<ConsumerRecord<String, String>> records) {
        return records.stream().map(item -> item.timestamp() + " " + item.key() + " " + item.value() + " " + item.headers()).toList();
    }
}
