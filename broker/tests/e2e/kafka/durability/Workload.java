import java.time.Duration;
import java.util.List;
import java.util.Properties;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** The Java counterpart of workload.py, with the same arguments and output. */
public class Workload {
    public static void main(String[] args) {
        var topic = args[0];
        var settings = new Properties();
        for (var setting : List.of(args).subList(1, args.length)) {
            var parts = setting.split("=", 2);
            settings.put(parts[0], parts[1]);
        }
        var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
        var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(topic));
        for (int number = 0; ; number++) {
            var value = Integer.toString(number);
            producer.send(new ProducerRecord<>(topic, number % 3, null, value), (stored, error) ->
                    System.out.println(error != null
                            ? "error " + error
                            : "acked " + stored.partition() + " " + stored.offset() + " " + value));
            for (var record : consumer.poll(Duration.ofMillis(20))) {
                System.out.println("read " + record.partition() + " " + record.offset() + " " + record.value());
            }
        }
    }
}
