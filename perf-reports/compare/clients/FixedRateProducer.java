// The equivalent of fixed_rate_producer.py for the Java client.
// Usage: FixedRateProducer.java BOOTSTRAP TOPIC PARTITIONS RATE [SETTING=VALUE...]

import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Properties;
import java.util.concurrent.atomic.AtomicReference;
import java.util.concurrent.locks.LockSupport;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArraySerializer;

public class FixedRateProducer {
    /** Time for JIT compilation before latencies are recorded. */
    static final int WARM_UP_SECONDS = 3;
    static volatile boolean stopping;

    public static void main(String[] arguments) {
        String topic = arguments[1];
        int partitions = Integer.parseInt(arguments[2]), rate = Integer.parseInt(arguments[3]);
        Properties settings = new Properties();
        settings.put("bootstrap.servers", arguments[0]);
        for (int i = 4; i < arguments.length; i++) {
            settings.put(arguments[i].split("=")[0], arguments[i].split("=")[1]);
        }
        Thread main = Thread.currentThread();
        Runtime.getRuntime().addShutdownHook(new Thread(() -> {
            stopping = true;
            while (main.isAlive()) LockSupport.parkNanos(10_000_000);
        }));
        var producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer());
        List<Long> latencies = Collections.synchronizedList(new ArrayList<>());
        AtomicReference<Exception> failure = new AtomicReference<>();
        byte[] value = new byte[1024];
        for (boolean measuring : new boolean[] {false, true}) {
            long started = System.nanoTime();
            for (long number = 0; measuring ? !stopping : number < Math.max(partitions, WARM_UP_SECONDS * rate); number++) {
                long due = started + number * 1_000_000_000L / rate;
                while (System.nanoTime() < due) LockSupport.parkNanos(due - System.nanoTime());
                producer.send(new ProducerRecord<>(topic, (int) (number % partitions), null, value), (metadata, error) -> {
                    if (error != null) failure.set(error);
                    else if (measuring) latencies.add(System.nanoTime() - due);
                });
            }
            producer.flush();
            if (!measuring) System.out.println("ready");
        }
        if (failure.get() != null) {
            System.err.println("failed to produce records: " + failure.get());
            Runtime.getRuntime().halt(1);
        }
        Collections.sort(latencies);
        double p99 = latencies.get((int) (latencies.size() * 99L / 100)) / 1e6, max = latencies.get(latencies.size() - 1) / 1e6;
        System.out.println("{\"p99_ms\": " + p99 + ", \"max_ms\": " + max + "}");
        Runtime.getRuntime().halt(0);
    }
}
