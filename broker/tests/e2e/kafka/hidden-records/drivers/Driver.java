import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** The driver for the Java client. See ../suite.py for the interface. */
public final class Driver {
    private static final String CLIENT_ID = System.getenv("CLIENT_ID");
    private static volatile boolean stopping;

    public static void main(String[] args) throws InterruptedException {
        Map<String, Object> config = new HashMap<>(Map.of("bootstrap.servers", System.getenv("BOOTSTRAP"), "client.id", CLIENT_ID));
        if (System.getenv("CA_FILE") != null) {
            config.putAll(Map.of("security.protocol", "SASL_SSL", "ssl.truststore.type", "PEM",
                "ssl.truststore.location", System.getenv("CA_FILE"), "sasl.mechanism", "SCRAM-SHA-512", "sasl.jaas.config",
                "org.apache.kafka.common.security.scram.ScramLoginModule required username=suite password=secret;"));
        }
        List<String> arguments = List.of(args).subList(1, args.length);
        if (args[0].equals("consume")) {
            consume(config, arguments);
        } else {
            produce(config, arguments.get(0), arguments.subList(1, arguments.size()));
        }
    }

    private static void consume(Map<String, Object> config, List<String> topics) {
        config.putAll(Map.of("group.id", CLIENT_ID, "auto.offset.reset", "earliest", "auto.commit.interval.ms", 1000,
            "isolation.level", System.getenv("ISOLATION"), "client.rack", System.getenv("RACK")));
        CompletableFuture<Void> closed = new CompletableFuture<>();
        Runtime.getRuntime().addShutdownHook(new Thread(() -> {
            stopping = true;
            closed.join();
        }));
        try (var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(topics);
            while (!stopping) {
                for (var record : consumer.poll(Duration.ofMillis(200))) {
                    System.out.println(record.topic() + " " + record.offset() + " " + record.key());
                }
            }
        } finally {
            closed.complete(null);
        }
    }

    private static void produce(Map<String, Object> config, String topic, List<String> delays) throws InterruptedException {
        try (var producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer())) {
            for (int index = 0; index < delays.size(); index++) {
                var record = new ProducerRecord<>(topic, CLIENT_ID + "-" + index, "value");
                record.headers().add("x-delay", delays.get(index).getBytes(UTF_8));
                try {
                    producer.send(record).get();
                    System.out.println("ok");
                } catch (ExecutionException error) {
                    System.out.println("error " + error.getCause());
                }
            }
        }
    }
}
