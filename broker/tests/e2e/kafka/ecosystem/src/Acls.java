package programs;

import java.time.Duration;
import java.util.*;

import org.apache.kafka.clients.producer.ProducerRecord;

/**
 * Runs kafka-acls against a broker with an authorizer, and Java clients with the permissions that it grants.
 */
final class Acls {
    private final Cluster cluster;
    private final ToolRunner tool = new ToolRunner();

    Acls(Cluster cluster) {
        this.cluster = cluster;
    }

    void run() throws Exception {
        runEach("--list", "");
        produceAndConsume();
        runEach("--add --allow-principal User:ann", "--producer --topic orders");
        produceAndConsume();
        runEach("--add --allow-principal User:ann", "--consumer --topic orders --group billing");
        produceAndConsume();
        runEach("--add", "--deny-principal User:* --deny-host 127.0.0.2 --operation All --topic *");
        produceAndConsume();
        runEach("--add", "--deny-principal User:* --deny-host 127.0.0.1 --operation Read --topic ord --resource-pattern-type prefixed");
        produceAndConsume();
        runEach("--add --allow-principal", "User:ann --operation Read --topic orders", "User:CN=till,O=shop --operation Alter --cluster",
            "User:bob --producer --idempotent --topic orders --transactional-id pay", "Group:staff --allow-host till.example --group *",
            "User:bob --operation Describe --delegation-token one", "User:bob --operation CreateTokens --user-principal User:ann");
        runEach("--list", "", "--topic orders", "--topic none", "--topic *", "--cluster", "--principal User:bob", "--group billing --transactional-id pay");
        runEach("--list --resource-pattern-type", "match --topic orders", "any --topic ord", "prefixed --topic orders", "match --group other");
        for (String filter : List.of("--allow-principal User:ann --operation Write --topic orders", "--allow-principal User:ann --operation All --topic orders",
            "--deny-principal User:* --topic *", "--topic orders --resource-pattern-type match", "--cluster --group *")) {
            runEach("--remove --force", filter);
            runEach("--list", "");
        }
        produceAndConsume();
    }

    private void produceAndConsume() throws Exception {
        String saslConfig = "bootstrap.servers=127.0.0.1:" + Main.property("sasl.port") + " security.protocol=SASL_PLAINTEXT sasl.mechanism=PLAIN "
            + "sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule\trequired\tusername=ann\tpassword=secret;";
        try (var producer = cluster.producer(saslConfig); var consumer = cluster.consumer(saslConfig + " group.id=billing")) {
            // Fetch metadata first. Otherwise two requests race, and either one may be denied first.
            Transcript.recordCall("ann produces", () -> {
                producer.partitionsFor("orders");
                return producer.send(new ProducerRecord<>("orders", "one")).get().offset();
            });
            Transcript.recordCall("ann consumes", () -> {
                consumer.partitionsFor("orders");
                consumer.subscribe(List.of("orders"));
                return consumer.poll(Duration.ofSeconds(60)).iterator().next().value();
            });
        }
    }

    /**
     * Runs the command once with each suffix. The tool prints unordered sets, so each ACL is recorded with
     * its resource and the lines are sorted.
     */
    private void runEach(String command, String... suffixes) throws Exception {
        for (String suffix : suffixes) {
            String args = (command + " " + suffix).strip();
            List<String> lines = new ArrayList<>();
            String heading = "";
            for (String line : tool.run("acls", List.of(("--bootstrap-server " + cluster.bootstrap + " " + args).split(" ")))) {
                if (line.strip().startsWith("(")) {
                    lines.remove(heading);
                    lines.add(heading + " " + line.strip());
                } else {
                    lines.add(heading = line);
                }
            }
            Transcript.recordStep("acls " + args, lines.stream().sorted().toList());
            cluster.settle();
        }
    }
}
