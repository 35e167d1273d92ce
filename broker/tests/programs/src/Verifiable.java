package programs;

import java.util.Arrays;
import java.util.List;

/** Kafka's own clients for tests, and its tool for the quorum. */
final class Verifiable {
    private final Cluster cluster;
    private final Tool tool = new Tool();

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

    /** In a JVM of its own, for it says the last when that ends. The fields of its lines come in any order. */
    private void client(String name, String line) throws Exception {
        String command = "java -XX:TieredStopAtLevel=1 org.apache.kafka.tools." + name + " --bootstrap-server " + cluster.bootstrap + " " + line;
        ProcessBuilder builder = new ProcessBuilder(command.split(" ")).redirectError(ProcessBuilder.Redirect.DISCARD);
        builder.environment().put("CLASSPATH", System.getProperty("java.class.path"));
        Transcript.say(name + " " + line, builder.start().inputReader().lines().map(each -> Arrays.stream(each.split("[]\\[{},]+"))
            .filter(field -> !field.isEmpty() && !field.matches(".*(timestamp|throughput).*")).sorted().toList()).toList());
    }

    /** Of what `varies`, the first group stays. */
    private void run(String name, String line, String varies) throws Exception {
        List<String> printed = tool.run(name, List.of(("--bootstrap-server " + cluster.bootstrap + " " + line).split(" ")));
        Transcript.say(name + " " + line, printed.stream().map(each -> each.replaceAll(varies, "$1 N")).toList());
    }
}
