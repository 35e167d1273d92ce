package programs;

import java.util.Arrays;
import java.util.List;

/** Runs Kafka's verifiable producer and consumer, and kafka-metadata-quorum. */
final class Verifiable {
    private final Cluster cluster;
    private final ToolRunner tool = new ToolRunner();

    Verifiable(Cluster cluster) {
        this.cluster = cluster;
    }

    void run() throws Exception {
        cluster.create("numbers", 1, "");
        client("VerifiableProducer", "--topic numbers --max-messages 5 --acks -1");
        for (String protocol : List.of("classic", "consumer")) {
            client("VerifiableConsumer", "--topic numbers --max-messages 5 --group-id " + protocol + " --group-protocol " + protocol);
        }
        run("metadata-quorum", "describe --status", "(HighWatermark:)\\s+\\d+");
        run("metadata-quorum", "describe --replication", "(\\s)[1-9]\\d*");
    }

    /**
     * Runs a client in its own JVM, because it prints its last lines at JVM exit. Sorts each line's fields,
     * whose order varies.
     */
    private void client(String name, String line) throws Exception {
        String command = "java -XX:TieredStopAtLevel=1 org.apache.kafka.tools." + name + " --bootstrap-server " + cluster.bootstrap + " " + line;
        ProcessBuilder builder = new ProcessBuilder(command.split(" ")).redirectError(ProcessBuilder.Redirect.DISCARD);
        builder.environment().put("CLASSPATH", System.getProperty("java.class.path"));
        Transcript.recordStep(name + " " + line, builder.start().inputReader().lines().map(item -> Arrays.stream(item.split("[]\\[{},]+"))
            .filter(field -> !field.isEmpty() && !field.matches(".*(timestamp|throughput).*")).sorted().toList()).toList());
    }

    /** Runs a tool, and replaces each match of {@code varies} with its first group and a placeholder. */
    private void run(String name, String line, String varies) throws Exception {
        List<String> printed = tool.run(name, List.of(("--bootstrap-server " + cluster.bootstrap + " " + line).split(" ")));
        Transcript.recordStep(name + " " + line, printed.stream().map(item -> item.replaceAll(varies, "$1 N")).toList());
    }
}
