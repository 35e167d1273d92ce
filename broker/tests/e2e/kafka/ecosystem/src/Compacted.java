package programs;

import static programs.Checks.*;
import static programs.Cluster.FIXED_TIMESTAMP_MS;

import java.util.*;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.function.Predicate;
import java.util.stream.Collectors;

import org.apache.kafka.clients.admin.OffsetSpec;
import org.apache.kafka.clients.admin.RecordsToDelete;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.header.Header;
import org.apache.kafka.common.header.internals.RecordHeader;

/**
 * Compacts a fixed set of records. Checks the result against a model, and records its digest for comparison.
 */
final class Compacted {
    private static final List<String> CODECS = List.of("none", "gzip", "snappy", "lz4", "zstd");
    private static final String COMPACT = "cleanup.policy=compact " + Cluster.EAGER_COMPACTION;

    private record StoredRecord(long offset, long timestamp, String key, String value, List<Header> headers) {
        static StoredRecord of(ConsumerRecord<String, String> read) {
            return new StoredRecord(read.offset(), read.timestamp(), read.key(), read.value(), List.of(read.headers().toArray()));
        }
    }

    /** A partition and a model of every record written to it. */
    private final class Log {
        final TopicPartition partition;
        final TreeMap<Long, StoredRecord> written = new TreeMap<>();
        final Random random;
        long firstTimestamp = FIXED_TIMESTAMP_MS;

        Log(String topic, int index) {
            partition = new TopicPartition(topic, index);
            random = new Random(partition.toString().hashCode());
        }

        /**
         * Writes frequent, rare and unique keys, tombstones, empty keys and values, and out-of-order
         * timestamps.
         */
        void write(KafkaProducer<String, String> producer, int count) throws Exception {
            List<ProducerRecord<String, String>> records = new ArrayList<>();
            for (int number = written.size(); number < written.size() + count; number++) {
                int roll = random.nextInt(100);
                String key = roll < 2 ? "once-" + number : roll < 3 ? "" : "key-" + random.nextInt(roll < 60 ? 10 : 300);
                roll = random.nextInt(100);
                String value = roll < 15 ? null : roll < 20 ? "" : ("value-" + number).repeat(1 + random.nextInt(60));
                List<Header> headers = number % 3 == 0 ? List.of(new RecordHeader("number", ("" + number).getBytes())) : List.of();
                long timestamp = firstTimestamp + 10L * number - random.nextInt(50);
                records.add(new ProducerRecord<>(partition.topic(), partition.partition(), timestamp, key, value, headers));
            }
            write(producer, records);
        }

        void write(KafkaProducer<String, String> producer, List<ProducerRecord<String, String>> records) throws Exception {
            Iterator<Long> offsets = Cluster.write(producer, records).iterator();
            for (ProducerRecord<String, String> item : records) {
                long offset = offsets.next();
                written.put(offset, new StoredRecord(offset, item.timestamp(), item.key(), item.value(), List.of(item.headers().toArray())));
            }
        }

        /** Returns the latest record of each key, if it satisfies {@code retained}. */
        List<StoredRecord> last(Predicate<StoredRecord> retained) {
            Map<String, StoredRecord> byKey = new HashMap<>();
            written.values().forEach(item -> byKey.put(item.key, item));
            byKey.remove(null);
            return byKey.values().stream().filter(retained).sorted(Comparator.comparing(StoredRecord::offset)).toList();
        }

        /**
         * Reads the partition and checks what must hold even during compaction: it has only records that were
         * written, in order, and they yield the latest value of every key.
         */
        List<StoredRecord> read() {
            List<StoredRecord> read = cluster.read(partition, -1).stream().filter(item -> item.key() != null).map(StoredRecord::of).toList();
            Map<String, StoredRecord> table = new HashMap<>();
            long before = -1;
            for (StoredRecord item : read) {
                assertInvariant(item.offset > before && item.equals(written.get(item.offset)), partition + " has " + item + " after " + before);
                before = item.offset;
                table.put(item.key, item);
            }
            for (StoredRecord last : last(item -> true)) {
                StoredRecord found = table.get(last.key);
                assertInvariant(last.equals(found) || last.value == null && found == null, partition + " has " + found + " instead of " + last);
            }
            return read;
        }

        /**
         * Waits until the partition has only the latest records that satisfy {@code retained}, and records a
         * digest.
         */
        void awaitCompaction(Predicate<StoredRecord> retained) throws Exception {
            eventually(() -> assertEquals(last(retained), read(), partition.toString()));
            List<StoredRecord> remaining = read();
            String text = remaining.stream().map(item -> item.offset + " " + item.key + " " + item.value).collect(Collectors.joining("\n"));
            Transcript.recordStep("compacted contents of " + partition, String.format("%d of %d records, %d tombstones, digest %08x, log start %d",
                remaining.size(), written.size(), remaining.stream().filter(item -> item.value == null).count(), text.hashCode(),
                cluster.offset(partition, OffsetSpec.earliest())));
        }
    }

    private final Cluster cluster;
    /** One idempotent producer per codec. */
    private final List<KafkaProducer<String, String>> producers;
    /** One partition per codec, plus one that mixes all codecs. */
    private final List<Log> table = new ArrayList<>();

    Compacted(Cluster cluster) {
        this.cluster = cluster;
        producers = CODECS.stream().map(codec -> cluster.producer("enable.idempotence=true linger.ms=1000 compression.type=" + codec)).toList();
    }

    void run() throws Exception {
        cluster.create("table", CODECS.size() + 1, COMPACT);
        for (int index = 0; index <= CODECS.size(); index++) {
            table.add(new Log("table", index));
        }
        cluster.create("young", 1, COMPACT + " min.compaction.lag.ms=3600000");
        Log young = new Log("young", 0);
        young.firstTimestamp = System.currentTimeMillis() - 60_000;
        young.write(producers.get(0), 1000);
        cluster.seal(young.partition);
        // This topic never reaches its dirty ratio and never fills a segment.
        cluster.create("overdue", 1, "cleanup.policy=compact min.cleanable.dirty.ratio=1 max.compaction.lag.ms=1000");
        Log overdue = new Log("overdue", 0);
        overdue.firstTimestamp = young.firstTimestamp;
        overdue.write(producers.get(0), 1000);

        check("the latest record of each key keeps its offset, timestamp and headers, with every codec", this::writeAndCompact);
        check("a second pass merges new records with the compacted ones", this::writeAndCompact);
        check("seeking to a removed offset or timestamp returns the next record", this::seek);
        check("a batch with a keyless record is rejected entirely", this::withoutKey);
        check("tombstones are removed after delete.retention.ms, and deleted values do not reappear", this::tombstones);
        check("enabling compaction removes old values, and DeleteRecords still works", this::enableCompaction);
        check("min.compaction.lag.ms protects recent records until it is lowered", () -> {
            assertEquals(List.copyOf(young.written.values()), young.read(), "young");
            cluster.alter("young", "min.compaction.lag.ms=0");
            young.awaitCompaction(item -> true);
        });
        check("max.compaction.lag.ms forces compaction regardless of dirty ratio and segment size", () -> {
            eventually(() -> {
                Cluster.write(producers.get(0), List.of(new ProducerRecord<>("overdue", Cluster.FILLER, "closes the segment")));
                assertEquals(overdue.last(item -> true), overdue.read(), "overdue");
            });
            overdue.awaitCompaction(item -> true);
        });
        check("a producer whose records were all compacted away can continue, even after a broker kill", this::afterKill);
    }

    private void writeAndCompact() throws Exception {
        for (int index = 0; index < CODECS.size(); index++) {
            table.get(index).write(producers.get(index), index == 0 ? 6000 : 2000);
            table.get(CODECS.size()).write(producers.get(index), 400);
        }
        for (Log log : table) {
            cluster.seal(log.partition);
        }
        for (Log log : table) {
            log.awaitCompaction(item -> true);
        }
    }

    private void seek() throws Exception {
        for (Log log : List.of(table.get(0), table.get(CODECS.size()))) {
            List<StoredRecord> remaining = log.last(item -> true);
            for (long offset : List.of(0L, 777L, 1999L, 3500L)) {
                StoredRecord next = remaining.stream().filter(item -> item.offset >= offset).findFirst().orElseThrow();
                assertEquals(next, StoredRecord.of(cluster.read(log.partition, offset).get(0)), "the first record from offset " + offset);
                long time = log.written.get(offset).timestamp;
                StoredRecord later = remaining.stream().filter(item -> item.timestamp >= time).findFirst().orElseThrow();
                assertEquals(later.offset, cluster.offset(log.partition, OffsetSpec.forTimestamp(time)), log.partition + " at " + time);
            }
        }
    }

    private void withoutKey() throws Exception {
        cluster.create("keyless", 1, COMPACT);
        for (String codec : List.of("none", "zstd")) {
            try (KafkaProducer<String, String> producer = cluster.producer("linger.ms=60000 compression.type=" + codec)) {
                List<Future<RecordMetadata>> sent = new ArrayList<>();
                for (String key : Arrays.asList("a", null, "b")) {
                    sent.add(producer.send(new ProducerRecord<>("keyless", 0, key, "rejected")));
                }
                producer.flush();
                List<String> responses = new ArrayList<>();
                for (Future<RecordMetadata> item : sent) {
                    try {
                        responses.add("accepted at " + item.get().offset());
                    } catch (ExecutionException error) {
                        responses.add(Transcript.describeError(error));
                    }
                }
                Transcript.recordStep("a batch of a, no key, b; codec " + codec, responses);
                Cluster.write(producer, List.of(new ProducerRecord<>("keyless", "c", codec)));
            }
        }
        assertEquals(List.of("0 none", "1 zstd"), cluster.read("keyless").stream().map(item -> item.offset() + " " + item.value()).toList(), "the log");
        Transcript.recordCall("delete records of a compacted topic", () ->
            cluster.admin.deleteRecords(Map.of(new TopicPartition("keyless", 0), RecordsToDelete.beforeOffset(1))).all().get());
    }

    private void tombstones() throws Exception {
        cluster.create("forgetful", 1, COMPACT + " delete.retention.ms=100");
        Log log = new Log("forgetful", 0);
        for (KafkaProducer<String, String> producer : producers) {
            log.write(producer, 1000);
        }
        eventually(() -> {
            // Kafka cleans a log again only when it has new dirty segments.
            cluster.seal(log.partition);
            assertEquals(log.last(item -> item.value != null), log.read(), "without tombstones");
        });
        log.awaitCompaction(item -> item.value != null);
    }

    private void enableCompaction() throws Exception {
        cluster.create("switched", 1, "retention.ms=-1 compression.type=lz4 " + Cluster.EAGER_COMPACTION);
        Log log = new Log("switched", 0);
        log.write(producers.get(0), List.of(new ProducerRecord<>("switched", 0, FIXED_TIMESTAMP_MS, null, "no key")));
        log.write(producers.get(1), 2000);
        cluster.seal(log.partition);
        assertEquals(log.written.size(), cluster.read("switched").size(), "records before");
        cluster.alter("switched", "cleanup.policy=compact,delete");
        log.awaitCompaction(item -> true);
        Transcript.recordStep("remaining keyless records", cluster.read("switched").stream().filter(item -> item.key() == null).count());
        cluster.admin.deleteRecords(Map.of(log.partition, RecordsToDelete.beforeOffset(1000))).all().get();
        log.written.headMap(1000L).clear();
        log.awaitCompaction(item -> true);
    }

    private void afterKill() throws Exception {
        cluster.create("overwritten", 1, COMPACT);
        Log log = new Log("overwritten", 0);
        for (int index = 0; index < 2; index++) {
            log.write(producers.get(index), List.of(new ProducerRecord<>("overwritten", 0, FIXED_TIMESTAMP_MS, "key", "of " + index)));
        }
        cluster.seal(log.partition);
        log.awaitCompaction(item -> true);
        cluster.killAndRestart();
        for (Log item : table) {
            item.awaitCompaction(record -> true);
        }
        log.write(producers.get(0), List.of(new ProducerRecord<>("overwritten", 0, FIXED_TIMESTAMP_MS, "key", "again")));
        cluster.seal(log.partition);
        log.awaitCompaction(item -> true);
    }
}
