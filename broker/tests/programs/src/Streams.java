package programs;

import static programs.Checks.*;

import java.nio.file.*;
import java.util.*;
import java.util.stream.Stream;

import org.apache.kafka.clients.admin.OffsetSpec;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.utils.Utils;

/** A word count on RocksDB, at least once. It is killed when it has committed all, so its counts must be exact. */
final class Streams {
    private static final String CHANGELOG = "count-words-changelog", REPARTITION = "count-words-repartition";

    private final Cluster cluster;
    private final Map<String, Long> model = new TreeMap<>();
    private final Random random = new Random(1);
    private Child application;
    private long wordCount;

    Streams(Cluster cluster) {
        this.cluster = cluster;
    }

    void run() throws Exception {
        cluster.create("text", 2, "");
        cluster.create("counts", 1, "");
        check("words are counted, in a store of RocksDB", () -> {
            application = new Child("count-1", WordCount.class.getName(), cluster.bootstrap);
            write("early", 1000);
            counted();
            try (Stream<Path> files = Files.walk(Path.of("state"))) {
                same(2L, files.filter(file -> file.endsWith("rocksdb/words/CURRENT")).count(), "stores");
            }
            for (String topic : List.of(CHANGELOG, REPARTITION)) {
                Transcript.say(topic, cluster.partitions(topic).size() + " partitions, " + cluster.setting(topic, "cleanup.policy"));
            }
        });
        check("it deletes what it has read of its repartition topic", () -> eventually(() ->
            that(cluster.offset(new TopicPartition(REPARTITION, 0), OffsetSpec.earliest()) > 0, "nothing is deleted")));
        check("its changelog is compacted", () -> {
            cluster.alter(CHANGELOG, "segment.ms=1000 " + Cluster.EAGER);
            eventually(() -> {
                // Segments are closed by what is written after them. Early words are only in compacted ones then.
                write("late", 20);
                same(500L, cluster.read(CHANGELOG).stream().filter(each -> each.key().startsWith("early")).count(), "records of early words");
            });
            counted();
            application.loggedNoError();
        });
        check("killed and without its state, it restores from what is left and counts on", () -> {
            application.kill();
            Utils.delete(Path.of("state").toFile());
            long written = wordCount;
            write("early", 500);
            application = new Child("count-2", WordCount.class.getName(), cluster.bootstrap);
            counted();
            long restored = application.lines().stream().filter(line -> line.startsWith("restored "))
                .mapToLong(line -> Long.parseLong(line.split(" ")[1])).sum();
            that(restored >= model.size() && restored <= written - 19_500, restored + " restored of " + written + " written");
            application.loggedNoError();
        });
    }

    /** With transactions it may be killed at any time, and so may the broker: each word's count rises by one from record to record. */
    void runExactlyOnce() throws Exception {
        cluster.create("text", 2, "");
        cluster.create("counts", 1, "");
        TopicPartition out = new TopicPartition("counts", 0);
        for (int life = 0; life < 4; life++) {
            application = new Child("count-" + life, WordCount.class.getName(), cluster.bootstrap, "exactly_once_v2");
            for (boolean isBroker : List.of(true, false)) {
                check((isBroker ? "the broker" : "the application") + " is killed while words are counted", () -> {
                    long before = cluster.offset(out, OffsetSpec.latest());
                    write("word", 1000);
                    eventually(() -> that(cluster.offset(out, OffsetSpec.latest()) > before + 100, "nothing is counted"));
                    if (isBroker) {
                        cluster.killAndStart();
                    } else {
                        application.kill();
                    }
                });
            }
            cluster.alter(CHANGELOG, "segment.ms=1000 " + Cluster.EAGER);
        }
        check("each word was counted once", () -> {
            application = new Child("count-last", WordCount.class.getName(), cluster.bootstrap, "exactly_once_v2");
            Map<String, Long> counts = new TreeMap<>();
            try (var reader = cluster.consumer("isolation.level=read_committed max.poll.records=1000000")) {
                reader.assign(List.of(out));
                eventually(() -> {
                    for (var each : reader.poll(java.time.Duration.ofSeconds(1))) {
                        always(counts.merge(each.key(), 1L, Long::sum) == Long.parseLong(each.value()), "out of turn: " + each);
                    }
                    same(model, counts, "counts");
                });
            }
            OUT.println("     " + (cluster.read("counts").size() - wordCount) + " counts were aborted");
            Transcript.say("words", wordCount);
        });
    }

    /** Lines of 20 out of 500 words. */
    private void write(String kind, int lineCount) throws Exception {
        List<ProducerRecord<String, String>> lines = new ArrayList<>();
        for (int index = 0; index < lineCount; index++) {
            List<String> words = random.ints(20, 0, 500).mapToObj(number -> kind + number).toList();
            words.forEach(word -> model.merge(word, 1L, Long::sum));
            wordCount += words.size();
            lines.add(new ProducerRecord<>("text", index % 2, null, String.join(" ", words)));
        }
        try (KafkaProducer<String, String> producer = cluster.producer("")) {
            Cluster.write(producer, lines);
        }
    }

    private void counted() throws Exception {
        eventually(() -> that(cluster.offset(new TopicPartition("counts", 0), OffsetSpec.latest()) >= wordCount, "counts are missing"));
        Map<String, Long> counts = new TreeMap<>();
        cluster.read("counts").forEach(each -> counts.put(each.key(), Long.parseLong(each.value())));
        same(model, counts, "counts");
        for (String topic : List.of("text", REPARTITION)) {
            for (TopicPartition partition : cluster.partitions(topic)) {
                eventually(() -> same(cluster.offset(partition, OffsetSpec.latest()), cluster.committed("count", partition), "committed of " + partition));
            }
        }
    }
}
