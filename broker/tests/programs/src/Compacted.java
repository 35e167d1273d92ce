package programs;

import static programs.Checks.*;
import static programs.Cluster.LONG_AGO;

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

/** The same records to each broker; what compaction leaves is held against a model, and its digest against Kafka's. */
final class Compacted {
    private static final List<String> CODECS = List.of("none", "gzip", "snappy", "lz4", "zstd");
    private static final String COMPACT = "cleanup.policy=compact " + Cluster.EAGER;

    private record Kept(long offset, long timestamp, String key, String value, List<Header> headers) {
        static Kept of(ConsumerRecord<String, String> read) {
            return new Kept(read.offset(), read.timestamp(), read.key(), read.value(), List.of(read.headers().toArray()));
        }
    }

    /** A partition, and all that was ever written to it. */
    private final class Log {
        final TopicPartition partition;
        final TreeMap<Long, Kept> written = new TreeMap<>();
        final Random random;
        long firstTimestamp = LONG_AGO;

        Log(String topic, int index) {
            partition = new TopicPartition(topic, index);
            random = new Random(partition.toString().hashCode());
        }

        /** Keys that come often, rarely and once; tombstones, empty values, an empty key; times that go back and forth. */
        void write(KafkaProducer<String, String> producer, int count) throws Exception {
            List<ProducerRecord<String, String>> records = new ArrayList<>();
            for (int number = written.size(); number < written.size() + count; number++) {
                int chance = random.nextInt(100);
                String key = chance < 2 ? "once-" + number : chance < 3 ? "" : "key-" + random.nextInt(chance < 60 ? 10 : 300);
                chance = random.nextInt(100);
                String value = chance < 15 ? null : chance < 20 ? "" : ("value-" + number).repeat(1 + random.nextInt(60));
                List<Header> headers = number % 3 == 0 ? List.of(new RecordHeader("number", ("" + number).getBytes())) : List.of();
                long timestamp = firstTimestamp + 10L * number - random.nextInt(50);
                records.add(new ProducerRecord<>(partition.topic(), partition.partition(), timestamp, key, value, headers));
            }
            write(producer, records);
        }

        void write(KafkaProducer<String, String> producer, List<ProducerRecord<String, String>> records) throws Exception {
            Iterator<Long> offsets = Cluster.write(producer, records).iterator();
            for (ProducerRecord<String, String> each : records) {
                long offset = offsets.next();
                written.put(offset, new Kept(offset, each.timestamp(), each.key(), each.value(), List.of(each.headers().toArray())));
            }
        }

        /** The last record of each key, if it is of those that stay. */
        List<Kept> last(Predicate<Kept> stays) {
            Map<String, Kept> byKey = new HashMap<>();
            written.values().forEach(each -> byKey.put(each.key, each));
            byKey.remove(null);
            return byKey.values().stream().filter(stays).sorted(Comparator.comparing(Kept::offset)).toList();
        }

        /** Also in the middle of a pass: nothing but what was written, in order, and the table that it adds up to. */
        List<Kept> read() {
            List<Kept> read = cluster.read(partition, -1).stream().filter(each -> each.key() != null).map(Kept::of).toList();
            Map<String, Kept> table = new HashMap<>();
            long before = -1;
            for (Kept each : read) {
                always(each.offset > before && each.equals(written.get(each.offset)), partition + " has " + each + " after " + before);
                before = each.offset;
                table.put(each.key, each);
            }
            for (Kept last : last(each -> true)) {
                Kept found = table.get(last.key);
                always(last.equals(found) || last.value == null && found == null, partition + " has " + found + " in place of " + last);
            }
            return read;
        }

        void becomes(Predicate<Kept> stays) throws Exception {
            eventually(() -> same(last(stays), read(), partition.toString()));
            List<Kept> left = read();
            String text = left.stream().map(each -> each.offset + " " + each.key + " " + each.value).collect(Collectors.joining("\n"));
            Transcript.say("what is left of " + partition, String.format("%d of %d records, %d tombstones, digest %08x, log start %d",
                left.size(), written.size(), left.stream().filter(each -> each.value == null).count(), text.hashCode(),
                cluster.offset(partition, OffsetSpec.earliest())));
        }
    }

    private final Cluster cluster;
    /** Idempotent, one for each codec. */
    private final List<KafkaProducer<String, String>> producers;
    /** One for each codec, and one with all of them. */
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
        // Never dirty enough, and its segment never full.
        cluster.create("overdue", 1, "cleanup.policy=compact min.cleanable.dirty.ratio=1 max.compaction.lag.ms=1000");
        Log overdue = new Log("overdue", 0);
        overdue.firstTimestamp = young.firstTimestamp;
        overdue.write(producers.get(0), 1000);

        check("the last record of each key stays, with offset, time and headers, in each codec", this::round);
        check("a second pass joins what is new to what was clean", this::round);
        check("offsets and times that are gone lead to the next record", this::seek);
        check("records without a key are refused, and their batch with them", this::withoutKey);
        check("tombstones go after delete.retention.ms, and no value comes back", this::tombstones);
        check("a topic that becomes compacted loses old values, and its start can be deleted", this::switched);
        check("records younger than min.compaction.lag.ms stay, and go without it", () -> {
            same(List.copyOf(young.written.values()), young.read(), "young");
            cluster.alter("young", "min.compaction.lag.ms=0");
            young.becomes(each -> true);
        });
        check("records older than max.compaction.lag.ms are compacted, whatever ratio and segment say", () -> {
            eventually(() -> {
                Cluster.write(producers.get(0), List.of(new ProducerRecord<>("overdue", Cluster.FILLER, "closes the segment")));
                same(overdue.last(each -> true), overdue.read(), "overdue");
            });
            overdue.becomes(each -> true);
        });
        check("a producer whose records are all gone goes on, also after a kill", this::afterKill);
    }

    private void round() throws Exception {
        for (int index = 0; index < CODECS.size(); index++) {
            table.get(index).write(producers.get(index), index == 0 ? 6000 : 2000);
            table.get(CODECS.size()).write(producers.get(index), 400);
        }
        for (Log log : table) {
            cluster.seal(log.partition);
        }
        for (Log log : table) {
            log.becomes(each -> true);
        }
    }

    private void seek() throws Exception {
        for (Log log : List.of(table.get(0), table.get(CODECS.size()))) {
            List<Kept> left = log.last(each -> true);
            for (long offset : List.of(0L, 777L, 1999L, 3500L)) {
                Kept next = left.stream().filter(each -> each.offset >= offset).findFirst().orElseThrow();
                same(next, Kept.of(cluster.read(log.partition, offset).get(0)), "the first from " + offset);
                long time = log.written.get(offset).timestamp;
                Kept later = left.stream().filter(each -> each.timestamp >= time).findFirst().orElseThrow();
                same(later.offset, cluster.offset(log.partition, OffsetSpec.forTimestamp(time)), log.partition + " at " + time);
            }
        }
    }

    private void withoutKey() throws Exception {
        cluster.create("keyless", 1, COMPACT);
        for (String codec : List.of("none", "zstd")) {
            try (KafkaProducer<String, String> producer = cluster.producer("linger.ms=60000 compression.type=" + codec)) {
                List<Future<RecordMetadata>> sent = new ArrayList<>();
                for (String key : Arrays.asList("a", null, "b")) {
                    sent.add(producer.send(new ProducerRecord<>("keyless", 0, key, "refused")));
                }
                producer.flush();
                List<String> answers = new ArrayList<>();
                for (Future<RecordMetadata> each : sent) {
                    try {
                        answers.add("taken at " + each.get().offset());
                    } catch (ExecutionException refusal) {
                        answers.add(Transcript.refusal(refusal));
                    }
                }
                Transcript.say("a batch of a, no key, b; codec " + codec, answers);
                Cluster.write(producer, List.of(new ProducerRecord<>("keyless", "c", codec)));
            }
        }
        same(List.of("0 none", "1 zstd"), cluster.read("keyless").stream().map(each -> each.offset() + " " + each.value()).toList(), "the log");
        Transcript.ask("delete records of a compacted topic", () ->
            cluster.admin.deleteRecords(Map.of(new TopicPartition("keyless", 0), RecordsToDelete.beforeOffset(1))).all().get());
    }

    private void tombstones() throws Exception {
        cluster.create("forgetful", 1, COMPACT + " delete.retention.ms=100");
        Log log = new Log("forgetful", 0);
        for (KafkaProducer<String, String> producer : producers) {
            log.write(producer, 1000);
        }
        eventually(() -> {
            // Kafka looks at a log again only when more of it is dirty.
            cluster.seal(log.partition);
            same(log.last(each -> each.value != null), log.read(), "without tombstones");
        });
        log.becomes(each -> each.value != null);
    }

    private void switched() throws Exception {
        cluster.create("switched", 1, "retention.ms=-1 compression.type=lz4 " + Cluster.EAGER);
        Log log = new Log("switched", 0);
        log.write(producers.get(0), List.of(new ProducerRecord<>("switched", 0, LONG_AGO, null, "no key")));
        log.write(producers.get(1), 2000);
        cluster.seal(log.partition);
        same(log.written.size(), cluster.read("switched").size(), "records before");
        cluster.alter("switched", "cleanup.policy=compact,delete");
        log.becomes(each -> true);
        Transcript.say("records without a key that are left", cluster.read("switched").stream().filter(each -> each.key() == null).count());
        cluster.admin.deleteRecords(Map.of(log.partition, RecordsToDelete.beforeOffset(1000))).all().get();
        log.written.headMap(1000L).clear();
        log.becomes(each -> true);
    }

    private void afterKill() throws Exception {
        cluster.create("overwritten", 1, COMPACT);
        Log log = new Log("overwritten", 0);
        for (int index = 0; index < 2; index++) {
            log.write(producers.get(index), List.of(new ProducerRecord<>("overwritten", 0, LONG_AGO, "key", "of " + index)));
        }
        cluster.seal(log.partition);
        log.becomes(each -> true);
        cluster.killAndStart();
        for (Log each : table) {
            each.becomes(record -> true);
        }
        log.write(producers.get(0), List.of(new ProducerRecord<>("overwritten", 0, LONG_AGO, "key", "again")));
        cluster.seal(log.partition);
        log.becomes(each -> true);
    }
}
