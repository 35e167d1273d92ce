package programs;

import static programs.Checks.*;

import java.nio.file.*;
import java.util.*;
import java.util.stream.Stream;

import org.apache.kafka.clients.admin.OffsetSpec;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.utils.Utils;

/**
 * Runs a Kafka Streams word count on RocksDB. The at-least-once run is killed only after it has committed
 * everything, so its counts must be exact.
 */
final class Streams {
    private static final String CHANGELOG = "count-words-changelog", REPARTITION = "count-words-repartition";

    private final Cluster cluster;
    private final Map<String, Long> model = new TreeMap<>();
    private final Random random = new Random(1);
    private ChildJvm application;
    private long wordCount;

    Streams(Cluster cluster) {
        this.cluster = cluster;
    }

    void run() throws Exception {
        cluster.create("text", 2, "");
        cluster.create("counts", 1, "");
        check("words are counted in a RocksDB store", () -> {
            application = new ChildJvm("count-1", WordCount.class.getName(), cluster.bootstrap);
            write("early", 1000);
            awaitCounts();
            try (Stream<Path> files = Files.walk(Path.of("state"))) {
                assertEquals(2L, files.filter(file -> file.endsWith("rocksdb/words/CURRENT")).count(), "stores");
            }
            recordInternalTopics();
        });
        check("consumed records are purged from the repartition topic", () -> eventually(() ->
            assertTrue(cluster.offset(new TopicPartition(REPARTITION, 0), OffsetSpec.earliest()) > 0, "nothing is deleted")));
        check("the changelog is compacted", () -> {
            cluster.alter(CHANGELOG, "segment.ms=1000 " + Cluster.EAGER_COMPACTION);
            eventually(() -> {
                // Later appends roll the segments, after which the early words are only in compacted
                // segments.
                write("late", 20);
                assertEquals(500L, cluster.read(CHANGELOG).stream().filter(item -> item.key().startsWith("early")).count(), "records of early words");
            });
            awaitCounts();
            application.assertNoErrorsLogged();
        });
        check("after a kill and loss of local state, the store is restored from the compacted changelog", () -> {
            application.kill();
            Utils.delete(Path.of("state").toFile());
            long written = wordCount;
            write("early", 500);
            application = new ChildJvm("count-2", WordCount.class.getName(), cluster.bootstrap);
            awaitCounts();
            long restored = restoredRecords(application);
            assertTrue(restored >= model.size() && restored <= written - 19_500, restored + " restored of " + written + " written");
            application.assertNoErrorsLogged();
        });
    }

    /**
     * Kills the application and the broker at arbitrary points. With exactly_once_v2, each word's committed
     * count must still increase by exactly one per record.
     */
    void runExactlyOnce() throws Exception {
        cluster.create("text", 2, "");
        cluster.create("counts", 1, "");
        TopicPartition out = new TopicPartition("counts", 0);
        for (int incarnation = 0; incarnation < 4; incarnation++) {
            application = new ChildJvm("count-" + incarnation, WordCount.class.getName(), cluster.bootstrap, "exactly_once_v2");
            for (boolean isBroker : List.of(true, false)) {
                check((isBroker ? "the broker" : "the application") + " is killed while words are counted", () -> {
                    long before = cluster.offset(out, OffsetSpec.latest());
                    write("word", 1000);
                    eventually(() -> assertTrue(cluster.offset(out, OffsetSpec.latest()) > before + 100, "nothing is counted"));
                    if (isBroker) {
                        cluster.killAndRestart();
                    } else {
                        application.kill();
                    }
                });
            }
            cluster.alter(CHANGELOG, "segment.ms=1000 " + Cluster.EAGER_COMPACTION);
        }
        check("each word was counted once", () -> {
            application = new ChildJvm("count-last", WordCount.class.getName(), cluster.bootstrap, "exactly_once_v2");
            awaitExactlyOnceCounts();
        });
    }

    /** Waits for the final counts, and asserts that each committed count is one above the previous one. */
    void awaitExactlyOnceCounts() throws Exception {
        Map<String, Long> counts = new TreeMap<>();
        try (var reader = cluster.consumer("isolation.level=read_committed max.poll.records=1000000")) {
            reader.assign(List.of(new TopicPartition("counts", 0)));
            eventually(() -> {
                for (var item : reader.poll(java.time.Duration.ofSeconds(1))) {
                    assertInvariant(counts.merge(item.key(), 1L, Long::sum) == Long.parseLong(item.value()), "count out of sequence: " + item);
                }
                assertEquals(model, counts, "counts");
            });
        }
        OUT.println("     " + (cluster.read("counts").size() - wordCount) + " counts were aborted");
        Transcript.recordStep("words", wordCount);
    }

    void recordInternalTopics() throws Exception {
        for (String topic : List.of(CHANGELOG, REPARTITION)) {
            Transcript.recordStep(topic, cluster.partitions(topic).size() + " partitions, " + cluster.setting(topic, "cleanup.policy"));
        }
    }

    /** Returns the number of changelog records that the application has restored into active tasks. */
    static long restoredRecords(ChildJvm application) throws Exception {
        return application.lines().stream().filter(line -> line.startsWith("restored "))
            .mapToLong(line -> Long.parseLong(line.split(" ")[1])).sum();
    }

    /** Writes lines of 20 words each, drawn from a vocabulary of 500. */
    void write(String kind, int lineCount) throws Exception {
        List<ProducerRecord<String, String>> lines = new ArrayList<>();
        for (int index = 0; index < lineCount; index++) {
            List<String> args = random.ints(20, 0, 500).mapToObj(number -> kind + number).toList();
            args.forEach(word -> model.merge(word, 1L, Long::sum));
            wordCount += args.size();
            lines.add(new ProducerRecord<>("text", index % 2, null, String.join(" ", args)));
        }
        try (KafkaProducer<String, String> producer = cluster.producer("")) {
            Cluster.write(producer, lines);
        }
    }

    void awaitCounts() throws Exception {
        eventually(() -> assertTrue(cluster.offset(new TopicPartition("counts", 0), OffsetSpec.latest()) >= wordCount, "counts are missing"));
        Map<String, Long> counts = new TreeMap<>();
        cluster.read("counts").forEach(item -> counts.put(item.key(), Long.parseLong(item.value())));
        assertEquals(model, counts, "counts");
        for (String topic : List.of("text", REPARTITION)) {
            for (TopicPartition partition : cluster.partitions(topic)) {
                eventually(() -> assertEquals(cluster.offset(partition, OffsetSpec.latest()), cluster.committed("count", partition), "committed of " + partition));
            }
        }
    }
}
