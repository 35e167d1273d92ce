import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.atomic.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.serialization.*;

/**
 * Runs Kafka's Java producers or consumers with their default settings and 1 KiB records without keys.
 *
 * <p>Each line of standard input is one load, so that a single warmed-up JVM serves many measurements:
 *
 * <pre>
 * produce|consume|tail BROKERS TOPIC CLIENTS RECORDS [key=value ...]
 * latency BROKERS TOPIC RECORDS RECORDS_PER_SECOND</pre>
 *
 * The clients share RECORDS. Consumers form one new group, and need at least one partition each. "tail" runs CLIENTS
 * producers and as many consumers at once, until all records are consumed. A load prints "warmed up" once its clients
 * have connected, and one line of JSON when it ends. Any error ends the process.
 */
public class DefaultClients {
    private static final int RECORD_BYTES = 1024;

    private final Properties settings = new Properties();
    private final boolean hasProducers;
    private final boolean hasConsumers;
    private final String topic;
    private final int clients;
    private final long records;
    private final AtomicLong completed = new AtomicLong();
    private final AtomicLong bytes = new AtomicLong();
    private final DoubleAdder requests = new DoubleAdder();
    private final Map<Integer, Integer> generationByConsumer = new ConcurrentHashMap<>();
    private final CyclicBarrier start;
    private volatile long startedNanos;
    private volatile long endedNanos;

    private interface Task {
        void run() throws Exception;
    }

    private DefaultClients(String[] words) {
        settings.put("bootstrap.servers", words[1]);
        hasProducers = !words[0].equals("consume");
        hasConsumers = !words[0].equals("produce");
        topic = words[2];
        clients = Integer.parseInt(words[3]);
        records = Long.parseLong(words[4]);
        for (String setting : Arrays.copyOfRange(words, 5, words.length)) {
            String[] pair = setting.split("=", 2);
            settings.put(pair[0], pair[1]);
        }
        start = new CyclicBarrier(hasProducers && hasConsumers ? 2 * clients : clients, () -> {
            System.out.println("warmed up");
            startedNanos = System.nanoTime();
        });
    }

    public static void main(String[] args) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> fail(error));
        var input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            String[] words = line.trim().split(" +");
            if (words[0].equals("latency")) {
                System.out.println(latency(words[1], words[2], Integer.parseInt(words[3]), Integer.parseInt(words[4])));
            } else {
                new DefaultClients(words).run();
            }
        }
    }

    private static String latency(String brokers, String topic, int records, int recordsPerSecond) throws Exception {
        var load = new FixedRate(records);
        Map<String, Object> address = Map.of("bootstrap.servers", brokers);
        Map<String, Object> group = Map.of("bootstrap.servers", brokers, "group.id", UUID.randomUUID().toString());
        try (var consumer = new KafkaConsumer<>(group, new ByteArrayDeserializer(), new ByteArrayDeserializer());
                var producer = new KafkaProducer<>(address, new ByteArraySerializer(), new ByteArraySerializer())) {
            producer.partitionsFor(topic);
            consumer.subscribe(List.of(topic));
            while (consumer.assignment().isEmpty()) consumer.poll(Duration.ofMillis(20));
            consumer.assignment().forEach(consumer::position);
            var sender = new Thread(() -> load.send(recordsPerSecond, RECORD_BYTES, value -> {
                producer.send(new ProducerRecord<>(topic, value), (metadata, error) -> {
                    if (error != null) fail(error);
                });
            }));
            sender.start();
            while (!load.isComplete()) {
                for (var record : consumer.poll(Duration.ofMillis(100))) load.receive(record.value());
            }
            String results = load.results();
            sender.join();
            return results;
        }
    }

    private void run() throws InterruptedException {
        if (hasConsumers) {
            settings.put("group.id", UUID.randomUUID().toString());
            settings.put("auto.offset.reset", "earliest");
        }
        var tasks = new ArrayList<Task>();
        for (int i = 0; i < clients; i++) {
            int index = i;
            if (hasProducers) tasks.add(() -> produce(index));
            if (hasConsumers) tasks.add(() -> consume(index));
        }
        var threads = new ArrayList<Thread>();
        for (Task task : tasks) {
            threads.add(new Thread(() -> {
                try {
                    task.run();
                } catch (Throwable error) {
                    fail(error);
                }
            }));
        }
        threads.forEach(Thread::start);
        for (Thread thread : threads) thread.join();
        double seconds = (endedNanos - startedNanos) / 1e9;
        String template = "{\"records\":%d,\"bytes\":%d,\"requests\":%.0f,\"seconds\":%.6f}";
        System.out.println(String.format(Locale.ROOT, template, records, bytes.get(), requests.sum(), seconds));
    }

    private void produce(int index) throws Exception {
        byte[] value = new byte[RECORD_BYTES];
        new Random(index).nextBytes(value);
        Callback onAcknowledged = (metadata, error) -> {
            if (error != null) fail(error);
            if (!hasConsumers) complete(1, RECORD_BYTES);
        };
        try (var producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer())) {
            producer.partitionsFor(topic);
            start.await();
            for (long i = index; i < records; i += clients) {
                producer.send(new ProducerRecord<>(topic, value), onAcknowledged);
            }
            producer.flush();
            countRequests(producer.metrics(), "producer-metrics", "request-total");
        }
    }

    private void consume(int index) throws Exception {
        try (var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            // Fetching starts once all members are in the same generation, so that no rebalance is timed.
            consumer.subscribe(List.of(topic), new ConsumerRebalanceListener() {
                public void onPartitionsRevoked(Collection<TopicPartition> partitions) {}

                public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
                    consumer.pause(partitions);
                    generationByConsumer.put(index, consumer.groupMetadata().generationId());
                }
            });
            while (generationByConsumer.size() < clients || new HashSet<>(generationByConsumer.values()).size() > 1) {
                consumer.poll(Duration.ofMillis(20));
            }
            consumer.assignment().forEach(consumer::position);
            start.await();
            consumer.resume(consumer.assignment());
            while (completed.get() < records) {
                var batch = consumer.poll(Duration.ofMillis(100));
                long valueBytes = 0;
                for (var record : batch) valueBytes += record.value().length;
                complete(batch.count(), valueBytes);
            }
            countRequests(consumer.metrics(), "consumer-fetch-manager-metrics", "fetch-total");
        }
    }

    private void complete(int count, long valueBytes) {
        bytes.addAndGet(valueBytes);
        long before = completed.getAndAdd(count);
        if (before < records && before + count >= records) endedNanos = System.nanoTime();
    }

    private void countRequests(Map<MetricName, ? extends Metric> metrics, String group, String name) {
        metrics.forEach((key, metric) -> {
            if (key.group().equals(group) && key.name().equals(name)) requests.add((Double) metric.metricValue());
        });
    }

    private static void fail(Throwable error) {
        System.out.println(error);
        Runtime.getRuntime().halt(1);
    }
}
