package suite;

import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import org.apache.kafka.clients.admin.AlterConfigOp;
import org.apache.kafka.clients.admin.ConfigEntry;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/** Checks share groups (KIP-932): both acknowledgement modes, renewals, record limits and closing. */
final class ShareChecks {
    private static final Map<String, Object> EXPLICIT = Map.of("share.acknowledgement.mode", "explicit");

    private final Cluster cluster;

    ShareChecks(Cluster cluster) {
        this.cluster = cluster;
    }

    void run(Checks checks) {
        checks.check("more share consumers than partitions get every record", this::competing);
        // A restart of a broker releases its locks, so these checks would see other deliveries.
        if (System.getenv("RESTART_SECONDS") == null) {
            checks.check("implicit acknowledgements are reported to the commit callback", this::implicit);
            checks.check("only released records are delivered again", this::explicit);
            checks.check("a renewed record stays with its consumer", this::renew);
            checks.check("record_limit is strict, and closing releases the held records", this::recordLimit);
        }
    }

    /** Creates a topic with records, and a share group with the same name that starts at its beginning. */
    private String queue(String name, int partitions, int count) throws Exception {
        String topic = cluster.topic("share-" + name, partitions);
        var earliest = new AlterConfigOp(new ConfigEntry("share.auto.offset.reset", "earliest"), AlterConfigOp.OpType.SET);
        cluster.admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.GROUP, topic), List.of(earliest)))
            .all().get();
        List<ProducerRecord<byte[], byte[]>> records = new ArrayList<>();
        for (int i = 0; i < count; i++) {
            records.add(new ProducerRecord<>(topic, i % partitions, null, cluster.bytes(200)));
        }
        // With the long linger time, a small number of records forms one batch.
        try (KafkaProducer<byte[], byte[]> producer = cluster.producer(Map.of("linger.ms", 5000))) {
            cluster.send(producer, records);
        }
        return topic;
    }

    private KafkaShareConsumer<byte[], byte[]> member(String queue, Map<String, Object> extra) {
        Map<String, Object> config = cluster.config(Map.of("group.id", queue, "fetch.max.wait.ms", 50));
        config.putAll(extra);
        var consumer = new KafkaShareConsumer<>(config, new ByteArrayDeserializer(), new ByteArrayDeserializer());
        consumer.subscribe(List.of(queue));
        return consumer;
    }

    /** Returns the records of the first poll that has any. */
    private static List<ConsumerRecord<byte[], byte[]>> poll(KafkaShareConsumer<byte[], byte[]> consumer) {
        List<ConsumerRecord<byte[], byte[]>> records = new ArrayList<>();
        long deadline = System.nanoTime() + Cluster.TIMEOUT.toNanos();
        while (records.isEmpty() && System.nanoTime() < deadline) {
            consumer.poll(Duration.ofMillis(100)).forEach(records::add);
        }
        return records;
    }

    /** Describes records as "offset#delivery count". */
    private static String describe(List<ConsumerRecord<byte[], byte[]>> records) {
        return String.join(" ", records.stream().map(r -> r.offset() + "#" + r.deliveryCount().orElseThrow()).toList());
    }

    private static void commit(KafkaShareConsumer<byte[], byte[]> consumer) {
        Checks.assertEquals(List.of(Optional.empty()), List.copyOf(consumer.commitSync().values()), "commit results");
    }

    private void competing() throws Exception {
        int count = 20_000;
        String queue = queue("competing", 2, count);
        Set<String> seen = ConcurrentHashMap.newKeySet();
        // Records that a restarted broker or a reassigned member held can take a lock duration to return.
        long deadline = System.nanoTime() + Duration.ofSeconds(60).toNanos();
        ExecutorService threads = Executors.newCachedThreadPool();
        List<Future<?>> members = new ArrayList<>();
        for (int i = 0; i < 3; i++) {
            members.add(threads.submit(() -> {
                try (var consumer = member(queue, Map.of())) {
                    while (seen.size() < count && System.nanoTime() < deadline) {
                        for (var record : consumer.poll(Duration.ofMillis(100))) {
                            boolean isNew = seen.add(record.partition() + "-" + record.offset());
                            Checks.assertTrue(isNew || System.getenv("RESTART_SECONDS") != null, "duplicate " + record);
                        }
                    }
                    consumer.commitSync();
                }
            }));
        }
        threads.shutdown();
        for (Future<?> member : members) {
            member.get();
        }
        Checks.assertEquals(count, seen.size(), "records consumed");
    }

    private void implicit() throws Exception {
        try (var consumer = member(queue("implicit", 1, 4), Map.of("share.acquire.mode", "record_limit", "max.poll.records", 2))) {
            Set<Long> confirmed = new TreeSet<>();
            consumer.setAcknowledgementCommitCallback((offsets, error) -> {
                if (error == null) {
                    offsets.values().forEach(confirmed::addAll);
                }
            });
            Checks.assertEquals("0#1 1#1", describe(poll(consumer)), "first poll");
            Checks.assertEquals("2#1 3#1", describe(poll(consumer)), "second poll");
            consumer.commitAsync();
            long deadline = System.nanoTime() + Cluster.TIMEOUT.toNanos();
            while (confirmed.size() < 4 && System.nanoTime() < deadline) {
                Checks.assertEquals(0, consumer.poll(Duration.ofMillis(50)).count(), "further records");
            }
            Checks.assertEquals(Set.of(0L, 1L, 2L, 3L), confirmed, "confirmed offsets");
        }
    }

    private void explicit() throws Exception {
        try (var consumer = member(queue("explicit", 1, 3), EXPLICIT)) {
            var records = poll(consumer);
            Checks.assertEquals("0#1 1#1 2#1", describe(records), "first poll");
            consumer.acknowledge(records.get(0), AcknowledgeType.ACCEPT);
            consumer.acknowledge(records.get(1), AcknowledgeType.RELEASE);
            consumer.acknowledge(records.get(2), AcknowledgeType.REJECT);
            commit(consumer);
            Checks.assertEquals("1#2", describe(poll(consumer)), "second poll");
        }
    }

    private void renew() throws Exception {
        try (var consumer = member(queue("renew", 1, 1), EXPLICIT)) {
            consumer.acknowledge(poll(consumer).get(0), AcknowledgeType.RENEW);
            commit(consumer);
            Checks.assertEquals(Optional.of(30_000), consumer.acquisitionLockTimeoutMs(), "lock duration");
            // This renewal is sent with a fetch.
            consumer.acknowledge(poll(consumer).get(0), AcknowledgeType.RENEW);
            var records = poll(consumer);
            Checks.assertEquals("0#1", describe(records), "after two renewals");
            consumer.acknowledge(records.get(0), AcknowledgeType.ACCEPT);
            commit(consumer);
        }
    }

    private void recordLimit() throws Exception {
        String queue = queue("limit", 1, 60);
        Map<String, Object> config = new HashMap<>(EXPLICIT);
        config.putAll(Map.of("share.acquire.mode", "record_limit", "max.poll.records", 3));
        try (var consumer = member(queue, config)) {
            var records = poll(consumer);
            Checks.assertEquals("0#1 1#1 2#1", describe(records), "first consumer");
            consumer.acknowledge(records.get(1), AcknowledgeType.ACCEPT);
        }
        config.put("max.poll.records", 2);
        try (var consumer = member(queue, config)) {
            Checks.assertEquals("0#2 2#2", describe(poll(consumer)), "second consumer");
        }
    }
}
