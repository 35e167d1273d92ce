package programs;

import java.time.Duration;
import java.util.*;

import org.apache.kafka.clients.producer.ProducerRecord;

/** `kafka-acls` against a broker with an authorizer, and Java's clients with the rights that it gives to producers and consumers. */
final class Acls {
    private final Cluster cluster;
    private final Tool tool = new Tool();

    Acls(Cluster cluster) {
        this.cluster = cluster;
    }

    void run() throws Exception {
        each("--list", "");
        clients();
        each("--add --allow-principal User:ann", "--producer --topic orders");
        clients();
        each("--add --allow-principal User:ann", "--consumer --topic orders --group billing");
        clients();
        each("--add", "--deny-principal User:* --deny-host 127.0.0.2 --operation All --topic *");
        clients();
        each("--add", "--deny-principal User:* --deny-host 127.0.0.1 --operation Read --topic ord --resource-pattern-type prefixed");
        clients();
        each("--add --allow-principal", "User:ann --operation Read --topic orders", "User:CN=till,O=shop --operation Alter --cluster",
            "User:bob --producer --idempotent --topic orders --transactional-id pay", "Group:staff --allow-host till.example --group *",
            "User:bob --operation Describe --delegation-token one", "User:bob --operation CreateTokens --user-principal User:ann");
        each("--list", "", "--topic orders", "--topic none", "--topic *", "--cluster", "--principal User:bob", "--group billing --transactional-id pay");
        each("--list --resource-pattern-type", "match --topic orders", "any --topic ord", "prefixed --topic orders", "match --group other");
        for (String filter : List.of("--allow-principal User:ann --operation Write --topic orders", "--allow-principal User:ann --operation All --topic orders",
            "--deny-principal User:* --topic *", "--topic orders --resource-pattern-type match", "--cluster --group *")) {
            each("--remove --force", filter);
            each("--list", "");
        }
        clients();
    }

    private void clients() throws Exception {
        String login = "bootstrap.servers=127.0.0.1:" + Main.told("login.port") + " security.protocol=SASL_PLAINTEXT sasl.mechanism=PLAIN "
            + "sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule\trequired\tusername=ann\tpassword=secret;";
        try (var producer = cluster.producer(login); var consumer = cluster.consumer(login + " group.id=billing")) {
            // Which of its two first requests is refused first is chance.
            Transcript.ask("ann produces", () -> {
                producer.partitionsFor("orders");
                return producer.send(new ProducerRecord<>("orders", "one")).get().offset();
            });
            Transcript.ask("ann consumes", () -> {
                consumer.partitionsFor("orders");
                consumer.subscribe(List.of("orders"));
                return consumer.poll(Duration.ofSeconds(60)).iterator().next().value();
            });
        }
    }

    /** The tool prints sets: each ACL is written down with its resource, and these are sorted. */
    private void each(String command, String... endings) throws Exception {
        for (String ending : endings) {
            String words = (command + " " + ending).strip();
            List<String> lines = new ArrayList<>();
            String heading = "";
            for (String line : tool.run("acls", List.of(("--bootstrap-server " + cluster.bootstrap + " " + words).split(" ")))) {
                if (line.strip().startsWith("(")) {
                    lines.remove(heading);
                    lines.add(heading + " " + line.strip());
                } else {
                    lines.add(heading = line);
                }
            }
            Transcript.say("acls " + words, lines.stream().sorted().toList());
            cluster.settle();
        }
    }
}
