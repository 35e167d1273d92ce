package programs;

import static programs.Checks.assertEquals;
import static programs.Checks.eventually;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.TreeSet;
import java.util.regex.Pattern;
import java.util.stream.IntStream;

import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;

/** Runs Kafka's tools for share groups (KIP-932). */
final class ShareGroups {
    private final Cluster cluster;
    private final ToolRunner tool = new ToolRunner();

    ShareGroups(Cluster cluster) {
        this.cluster = cluster;
    }

    void run() throws Exception {
        cluster.create("jobs", 1, "retention.ms=-1");
        cluster.create("other", 1, "");
        try (var producer = cluster.producer("")) {
            Cluster.write(producer, IntStream.range(0, 5).mapToObj(number ->
                new ProducerRecord<String, String>("jobs", 0, Cluster.FIXED_TIMESTAMP_MS + number, null, "job-" + number)).toList());
        }
        for (String group : List.of("workers", "console", "perf")) {
            run("configs", "--group " + group + " --alter --add-config share.auto.offset.reset=earliest,share.session.timeout.ms=50000");
        }
        run("configs", "--group workers --alter --add-config share.session.timeout.ms=1000");
        run("configs", "--group workers --alter --add-config share.heartbeat.interval.ms=20000");
        cluster.settle();
        run("configs", "--group workers --describe");
        withMember();
        withoutMembers();
        clients();
    }

    private void withMember() throws Exception {
        Map<String, Object> settings = Map.of("bootstrap.servers", cluster.bootstrap, "group.id", "workers", "client.id", "worker");
        try (var member = new KafkaShareConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            member.subscribe(List.of("jobs"));
            List<Long> offsets = new ArrayList<>();
            eventually(() -> {
                member.poll(Duration.ofMillis(200)).forEach(record -> offsets.add(record.offset()));
                assertEquals(List.of(0L, 1L, 2L, 3L, 4L), offsets, "the delivered offsets");
            });
            member.commitSync();
            run("groups", "--list");
            run("groups", "--list --share");
            run("consumer-groups", "--list");
            run("consumer-groups", "--describe --group workers");
            for (String line : List.of("--list", "--list --state", "--list --state empty")) {
                run("share-groups", line);
            }
            for (String view : List.of(" --members", " --state")) {
                run("share-groups", "--describe --group workers" + view);
            }
            run("share-groups", "--reset-offsets --group workers --topic jobs --to-earliest --execute");
            run("share-groups", "--delete-offsets --group workers --topic jobs");
            run("share-groups", "--delete --group workers");
        }
    }

    private void withoutMembers() throws Exception {
        run("share-groups", "--describe --group workers --state");
        run("share-groups", "--describe --group workers --members");
        for (String target : List.of("--topic jobs --to-earliest --execute", "--topic jobs --to-latest --dry-run",
                "--all-topics --to-datetime 2023-11-14T22:13:20.003Z --execute", "--topic jobs:0 --to-latest --execute")) {
            run("share-groups", "--reset-offsets --group workers " + target);
            run("share-groups", "--describe --group workers");
        }
        run("share-groups", "--reset-offsets --group new --topic jobs --to-earliest --execute");
        run("share-groups", "--describe --group new --offsets --verbose");
        run("share-groups", "--delete-offsets --group workers --topic jobs");
        run("share-groups", "--delete-offsets --group workers --topic other");
        run("share-groups", "--describe --group workers");
        run("share-groups", "--delete --group workers --group new");
        run("share-groups", "--list");
        run("share-groups", "--describe --group workers");
        run("share-groups", "--delete --group workers");
    }

    private void clients() throws Exception {
        Transcript.recordStep("console-share-consumer",
            client("consumer.ConsoleShareConsumer", "--topic jobs --group console --max-messages 5"));
        // The other columns depend on timing.
        Transcript.recordStep("share-consumer-perf-test",
            client("ShareConsumerPerformance", "--topic jobs --group perf --num-records 5 --timeout 60000 --hide-header")
                .stream().map(line -> "records: " + line.split(", ")[5]).toList());
        Transcript.recordStep("verifiable-share-consumer",
            client("VerifiableShareConsumer", "--topic jobs --group-id verifiable --max-messages 5 --offset-reset-strategy earliest"
                + " --acknowledgement-mode sync").stream().map(ShareGroups::normalizeEvent).toList());
    }

    /** Removes the timestamp from an event of the verifiable consumer, and sorts its offsets, which are a set. */
    private static String normalizeEvent(String event) {
        return Pattern.compile("(?<=\\[)[\\d,]+(?=])").matcher(event.replaceAll("\"timestamp\":\\d+,?", ""))
            .replaceAll(offsets -> String.join(",", new TreeSet<>(List.of(offsets.group().split(",")))));
    }

    /** Runs a client in its own JVM, and returns what it prints. */
    private List<String> client(String name, String line) throws Exception {
        String command = "java -XX:TieredStopAtLevel=1 org.apache.kafka.tools." + name + " --bootstrap-server " + cluster.bootstrap + " " + line;
        ProcessBuilder builder = new ProcessBuilder(command.split(" ")).redirectError(ProcessBuilder.Redirect.DISCARD);
        builder.environment().put("CLASSPATH", System.getProperty("java.class.path"));
        return builder.start().inputReader().lines().toList();
    }

    private void run(String name, String line) throws Exception {
        List<String> printed = tool.run(name, List.of(("--bootstrap-server " + cluster.bootstrap + " " + line).split(" ")));
        Transcript.recordStep(name + " " + line,
            printed.stream().map(item -> item.replaceAll("^(workers +)[\\w-]{22} ", "$1MEMBER ")).toList());
    }
}
