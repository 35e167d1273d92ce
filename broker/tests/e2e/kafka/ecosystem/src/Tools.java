package programs;

import static programs.Checks.*;
import static programs.Cluster.FIXED_TIMESTAMP_MS;

import java.nio.file.*;
import java.util.*;

import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;

/**
 * Runs Kafka's command-line tools on existing and missing resources. The {@code run} script compares the
 * output.
 */
final class Tools {
    private final Cluster cluster;
    private final ToolRunner tool = new ToolRunner();

    Tools(Cluster cluster) {
        this.cluster = cluster;
    }

    void run() throws Exception {
        // Kafka sets this default on a new cluster automatically (KIP-966), and it appears in every topic
        // description.
        runEach("configs --broker-defaults", "--alter --add-config min.insync.replicas=1");
        topics();
        records();
        groups();
        topicConfigs();
        brokerConfigs();
        otherConfigs();
        replicas();
        runEach("topics", "--delete --topic orders", "--list");
        runEach("acls", "--list", "--add --allow-principal User:ann --operation Read --topic orders");
        runEach("features", "describe", "upgrade --feature none.version=1");
        runEach("transactions", "list", "describe --transactional-id none", "find-hanging --broker-id 1");
    }

    private void topics() throws Exception {
        runEach("topics --create", "--topic orders --partitions 2 --replication-factor 1 --config retention.ms=-1", "--topic plain",
            "--topic placed --replica-assignment 1,1", "--topic table --config cleanup.policy=compact --config min.compaction.lag.ms=5",
            "--topic with.dot", "--topic with_dot", "--topic orders", "--topic orders --if-not-exists", "--topic no/slash",
            "--topic wide --replication-factor 2", "--topic far --replica-assignment 7", "--topic odd --config retention.ms=soon",
            "--topic odd --config cleanup.policy=shred", "--topic odd --config min.compaction.lag.ms=9 --config max.compaction.lag.ms=5");
        runEach("topics --alter", "--topic orders --partitions 3", "--topic orders --partitions 3", "--topic orders --partitions 1",
            "--topic placed --partitions 3 --replica-assignment 1,1,1", "--topic none --partitions 2", "--topic none --partitions 2 --if-exists");
        runEach("topics --delete", "--topic with.*", "--topic none", "--topic none --if-exists");
        runEach("topics --list", "", "--topic p.*", "--exclude-internal");
        runEach("topics --describe", "--topic orders", "--topic placed --partition-size-limit-per-response 1", "--topic table", "--topic none",
            "--under-replicated-partitions", "--unavailable-partitions", "--under-min-isr-partitions", "--at-min-isr-partitions --topic orders",
            "--topics-with-overrides --topic orders|plain");
        String id = cluster.admin.describeTopics(Set.of("plain")).allTopicNames().get().get("plain").topicId().toString();
        Transcript.recordStep("topics --describe --topic-id ID", tool.run("topics", List.of("--bootstrap-server", cluster.bootstrap, "--describe", "--topic-id", id)));
    }

    private void records() throws Exception {
        try (KafkaProducer<String, String> producer = cluster.producer("linger.ms=60000")) {
            List<ProducerRecord<String, String>> records = new ArrayList<>();
            for (int number = 0; number < 60; number++) {
                records.add(new ProducerRecord<>("orders", number % 2, FIXED_TIMESTAMP_MS + 1000 * (number == 40 ? 99 : number), "key", "order " + number));
            }
            Cluster.write(producer, records);
        }
        runEach("log-dirs --describe", "--topic-list orders", "--topic-list plain --broker-list 1", "--topic-list none", "--broker-list 7");
        for (String offsets : List.of("orders 0 5", "orders 0 2", "orders 1 999", "orders 2 -1", "table 0 0")) {
            Object[] args = offsets.split(" ");
            Files.writeString(Path.of(offsets.replace(' ', '_')), "{\"version\":1,\"partitions\":[{\"topic\":\"%s\",\"partition\":%s,\"offset\":%s}]}".formatted(args));
            runEach("delete-records", "--offset-json-file " + offsets.replace(' ', '_'));
        }
        runEach("get-offsets --topic orders --time", "latest", "earliest", "max-timestamp", "earliest-local", "latest-tiered",
            "earliest-pending-upload", "" + (FIXED_TIMESTAMP_MS + 20_500), "1", "" + (FIXED_TIMESTAMP_MS + 999_000));
        runEach("get-offsets", "--exclude-internal-topics", "--topic orders --partitions 0,2", "--topic-partitions orders:1-,pla.*:0", "--topic none");
    }

    private void groups() throws Exception {
        TopicPartition first = new TopicPartition("orders", 0);
        cluster.commit("idle", first, 10);
        cluster.commit("idle", new TopicPartition("plain", 0), 0);
        try (KafkaConsumer<String, String> member = cluster.member("busy", "orders")) {
            member.commitSync(Map.of(first, new OffsetAndMetadata(7), new TopicPartition("plain", 0), new OffsetAndMetadata(0)));
            runEachSorted("consumer-groups --list", "", "--state", "--state stable", "--type", "--type classic", "--type consumer");
            runEachSorted("groups --list", "", "--consumer", "--share");
            runEach("consumer-groups --describe", "--group busy", "--group busy --offsets --verbose", "--group busy --members", "--group busy --members --verbose",
                "--group busy --state", "--group busy --state --verbose", "--group idle", "--group idle --state", "--all-groups", "--group none");
            runEach("consumer-groups --group busy", "--reset-offsets --topic orders --to-earliest --execute", "--delete-offsets --topic orders:0",
                "--delete-offsets --topic plain", "--delete", "--describe");
        }
        runEach("consumer-groups --validate-regex", "ord.*");
        Files.writeString(Path.of("offsets.csv"), "orders,0,12\norders,1,13\n");
        runEach("consumer-groups --group idle --reset-offsets", "--topic orders --to-earliest --dry-run", "--topic orders --to-latest --execute",
            "--topic orders:0 --shift-by -4 --execute", "--topic orders:0,1 --to-offset 2 --execute", "--topic orders --to-current --dry-run",
            "--topic orders --to-datetime 2023-11-14T22:13:40.000Z --execute", "--topic orders --by-duration PT1H --dry-run",
            "--all-topics --to-earliest --export --dry-run", "--from-file offsets.csv --execute");
        assertEquals(12L, cluster.committed("idle", first), "the offset after the resets");
        runEach("consumer-groups", "--group fresh --reset-offsets --topic orders --to-latest --execute", "--all-groups --reset-offsets --topic plain --to-earliest --dry-run",
            "--group idle --delete-offsets --topic orders:1", "--group idle --delete-offsets --topic plain", "--group idle --delete-offsets --topic none",
            "--group idle --delete-offsets --topic orders:9", "--group none --delete-offsets --topic orders", "--group idle --describe",
            "--group idle --delete", "--group none --delete", "--all-groups --delete", "--list");
        runEach("topics", "--list", "--describe --topic __consumer_offsets");
    }

    private void topicConfigs() throws Exception {
        Files.writeString(Path.of("topic.properties"), "segment.ms=3600000\n");
        runEach("configs --entity-type topics --entity-name plain", "--describe", "--alter --add-config retention.ms=1000000,cleanup.policy=[compact,delete]",
            "--alter --add-config-file topic.properties", "--describe", "--alter --delete-config retention.ms,cleanup.policy", "--alter --delete-config retention.bytes",
            "--alter --add-config none=1", "--alter --add-config segment.bytes=1", "--alter --add-config min.cleanable.dirty.ratio=2", "--describe --all");
        runEach("configs", "--topic none --describe", "--topic none --alter --add-config retention.ms=1", "--topic table --describe");
    }

    private void brokerConfigs() throws Exception {
        runEach("configs --entity-type brokers --entity-default", "--describe", "--alter --add-config log.retention.ms=7200000,message.max.bytes=2000000",
            "--alter --add-config log.cleaner.backoff.ms=300", "--alter --add-config max.connections.per.ip=500", "--describe");
        runEach("configs --entity-type brokers --entity-name 1", "--alter --add-config log.retention.ms=3600000", "--alter --add-config max.connections=900",
            "--alter --add-config log.dirs=/elsewhere", "--alter --add-config message.max.bytes=many", "--describe",
            "--alter --delete-config log.retention.ms,max.connections", "--describe");
        runEach("configs", "--broker-defaults --alter --delete-config log.retention.ms,message.max.bytes,log.cleaner.backoff.ms,max.connections.per.ip",
            "--entity-type brokers --describe", "--broker 7 --describe");
        // Kafka has hundreds of broker configs, mostly internal. Compare only the ones that programs read.
        List<String> all = tool.run("configs", List.of("--bootstrap-server", cluster.bootstrap, "--broker", "1", "--describe", "--all"));
        Transcript.recordStep("configs --broker 1 --describe --all, some lines", all.stream().filter(line -> line.matches("All .*|exit .*| *(node.id|broker.id|num.partitions"
            + "|auto.create.topics.enable|delete.topic.enable|default.replication.factor|min.insync.replicas|message.max.bytes|log.cleanup.policy"
            + "|log.retention.(ms|hours|bytes)|log.segment.bytes|log.cleaner.(backoff.ms|min.cleanable.ratio|delete.retention.ms)|offsets.retention.minutes)=.*")).toList());
    }

    private void otherConfigs() throws Exception {
        for (String entity : List.of("--client shop", "--client-defaults", "--user ann", "--user-defaults", "--user ann --client shop")) {
            runEach("configs " + entity, "--alter --add-config producer_byte_rate=1000000,consumer_byte_rate=2000000", "--describe", "--alter --delete-config producer_byte_rate");
        }
        runEach("configs", "--user bob --alter --add-config request_percentage=50", "--user bob --alter --add-config controller_mutation_rate=10",
            "--client shop --alter --add-config producer_byte_rate=-1", "--ip 10.0.0.1 --alter --add-config connection_creation_rate=10", "--user none --describe");
        runEachSorted("configs --describe --entity-type", "clients", "users", "users --entity-type clients", "ips", "client-metrics");
        runEach("configs --user carl", "--alter --add-config SCRAM-SHA-256=[iterations=4096,password=secret]", "--describe",
            "--alter --delete-config SCRAM-SHA-256", "--alter --delete-config SCRAM-SHA-512");
        runEach("configs --entity-type groups --entity-name shop", "--describe", "--alter --add-config consumer.session.timeout.ms=50000", "--describe",
            "--alter --add-config consumer.session.timeout.ms=1", "--alter --add-config none=1", "--describe --all");
        runEach("configs --entity-type groups", "--describe", "--entity-name shop --alter --delete-config consumer.session.timeout.ms", "--describe");
    }

    private void replicas() throws Exception {
        Files.writeString(Path.of("election.json"), "{\"partitions\":[{\"topic\":\"orders\",\"partition\":1}]}");
        for (String type : List.of("preferred", "unclean")) {
            runEach("leader-election --election-type " + type, "--topic orders --partition 0", "--all-topic-partitions", "--path-to-json-file election.json",
                "--topic none --partition 0", "--topic orders --partition 9");
        }
        String plan = "{\"version\":1,\"partitions\":[{\"topic\":\"%s\",\"partition\":0,\"replicas\":[%s],\"log_dirs\":[\"%s\"]}]}";
        Files.writeString(Path.of("topics.json"), "{\"version\":1,\"topics\":[{\"topic\":\"plain\"}]}");
        Files.writeString(Path.of("same.json"), plan.formatted("orders", 1, "any"));
        Files.writeString(Path.of("far.json"), plan.formatted("orders", 7, "any"));
        Files.writeString(Path.of("none.json"), plan.formatted("none", 1, "any"));
        Files.writeString(Path.of("here.json"), plan.formatted("orders", 1, Main.property("log.dir")));
        Files.writeString(Path.of("elsewhere.json"), plan.formatted("orders", 1, "/elsewhere"));
        runEach("reassign-partitions", "--list", "--generate --topics-to-move-json-file topics.json --broker-list 1");
        runEach("reassign-partitions --reassignment-json-file", "same.json --execute", "same.json --verify", "same.json --cancel", "far.json --execute",
            "none.json --execute", "here.json --execute", "here.json --verify", "elsewhere.json --execute --timeout 1",
            "same.json --execute --throttle 1000000 --replica-alter-log-dirs-throttle 1000000");
        runEach("configs --describe", "--broker 1", "--topic orders");
        runEach("reassign-partitions", "--reassignment-json-file same.json --verify", "--list");
        runEach("configs --describe", "--broker 1", "--topic orders");
    }

    /** Runs a tool command once with each suffix, and records the output. */
    private void runEach(String command, String... suffixes) throws Exception {
        for (String suffix : suffixes) {
            String line = (command + " " + suffix).strip();
            Transcript.recordStep(line, lines(line));
            if (line.matches(".*--(create|alter|delete|execute|verify|cancel)\\b.*")) {
                cluster.settle();
            }
        }
    }

    /** Like {@link #runEach}, but sorts the output, for lists whose order is unspecified. */
    private void runEachSorted(String command, String... suffixes) throws Exception {
        for (String suffix : suffixes) {
            String line = (command + " " + suffix).strip();
            Transcript.recordStep(line, lines(line).stream().sorted().toList());
        }
    }

    private List<String> lines(String line) throws Exception {
        List<String> args = new ArrayList<>(List.of(line.split(" ")));
        String name = args.remove(0);
        args.addAll(0, List.of("--bootstrap-server", cluster.bootstrap));
        return tool.run(name, args);
    }
}
