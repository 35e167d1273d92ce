// As steady.py, with Kafka's own producer: Steady.java BOOTSTRAP TOPIC PARTITIONS RATE [SETTING=VALUE...]

import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Properties;
import java.util.concurrent.atomic.AtomicReference;
import java.util.concurrent.locks.LockSupport;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArraySerializer;

public class Steady {
    /** Not counted: the JVM compiles. */
    static final int WARM_UP_SECONDS = 3;
    static volatile boolean ended;

    public static void main(String[] arguments) {
        String topic = arguments[1];
        int partitions = Integer.parseInt(arguments[2]), rate = Integer.parseInt(arguments[3]);
        Properties settings = new Properties();
        settings.put("bootstrap.servers", arguments[0]);
        for (int place = 4; place < arguments.length; place++) {
            settings.put(arguments[place].split("=")[0], arguments[place].split("=")[1]);
        }
        Thread main = Thread.currentThread();
        Runtime.getRuntime().addShutdownHook(new Thread(() -> {
            ended = true;
            while (main.isAlive()) LockSupport.parkNanos(10_000_000);
        }));
        var producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer());
        List<Long> waits = Collections.synchronizedList(new ArrayList<>());
        AtomicReference<Exception> failure = new AtomicReference<>();
        byte[] value = new byte[1024];
        for (boolean counts : new boolean[] {false, true}) {
            long begun = System.nanoTime();
            for (long number = 0; counts ? !ended : number < Math.max(partitions, WARM_UP_SECONDS * rate); number++) {
                long due = begun + number * 1_000_000_000L / rate;
                while (System.nanoTime() < due) LockSupport.parkNanos(due - System.nanoTime());
                producer.send(new ProducerRecord<>(topic, (int) (number % partitions), null, value), (place, error) -> {
                    if (error != null) failure.set(error);
                    else if (counts) waits.add(System.nanoTime() - due);
                });
            }
            producer.flush();
            if (!counts) System.out.println("ready");
        }
        if (failure.get() != null) {
            System.err.println("records have failed: " + failure.get());
            Runtime.getRuntime().halt(1);
        }
        Collections.sort(waits);
        double p99 = waits.get((int) (waits.size() * 99L / 100)) / 1e6, max = waits.get(waits.size() - 1) / 1e6;
        System.out.println("{\"p99_ms\": " + p99 + ", \"max_ms\": " + max + "}");
        Runtime.getRuntime().halt(0);
    }
}
