import com.rabbitmq.client.*;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.locks.LockSupport;
import java.util.function.LongConsumer;
import java.util.stream.IntStream;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.*;

/**
 * Runs the Kafka and AMQP workloads of a capacity profile with the Java clients of Kafka and RabbitMQ.
 *
 * <p>A line of standard input starts a load. It consists of NAME=VALUE pairs: the fields of a workload in
 * comparing/profile_workloads.py, and port, topic, rate and certificate. The load prints "warmed up" once it runs, and
 * continues until the next line. It then prints one line of JSON, which has the latency until the acknowledgement if
 * the rate is not 0. Any error ends the process.
 */
public class SteadyLoad {
    private static final int PREFETCH = 500;
    /** AMQP publishers stay at most this far ahead of the consumers, so that no backlog builds up. */
    private static final int AHEAD_MAX = 5000;
    /** Latencies are recorded from this time on, when all connections are open. */
    private static final long SETTLING_NANOS = 300_000_000;

    private interface Task {
        void run() throws Exception;
    }

    private final Map<String, String> options = new HashMap<>();
    private final List<Task> tasks = new ArrayList<>();
    private final List<Task> cleanups = new ArrayList<>();
    private final List<Long> latenciesNanos = Collections.synchronizedList(new ArrayList<>());
    private final String topic;
    private final int rate;
    private final byte[] value;
    private volatile long startedNanos;
    private volatile boolean isStopping;

    private SteadyLoad(String line) {
        for (String word : line.trim().split(" +")) options.put(word.split("=")[0], word.split("=", 2)[1]);
        topic = options.get("topic");
        rate = number("rate");
        value = new byte[number("record_bytes")];
        new Random(0).nextBytes(value);
    }

    public static void main(String[] args) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> exit(error));
        var input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            var load = new SteadyLoad(line);
            if (load.options.get("protocol").equals("amqp")) load.connectAmqp();
            else load.connectKafka();
            load.runUntil(input::readLine);
            System.gc();
            System.out.println(load.results());
        }
    }

    private int number(String name) {
        return Integer.parseInt(options.get(name));
    }

    private void runUntil(Task end) throws Exception {
        startedNanos = System.nanoTime();
        List<Thread> threads = tasks.stream().map(task -> new Thread(() -> attempt(task))).toList();
        threads.forEach(Thread::start);
        System.out.println("warmed up");
        end.run();
        isStopping = true;
        threads.forEach(Thread::interrupt);
        for (Thread thread : threads) thread.join();
        cleanups.parallelStream().forEach(this::attempt);
    }

    private void attempt(Task task) {
        try {
            task.run();
        } catch (Exception error) {
            fail(error);
        }
    }

    /** Calls {@code send} with the due time of each record of one producer. The gaps are random. */
    private void produce(LongConsumer send) {
        double due = 0, meanGapNanos = 1e9 * number("producers") / rate;
        while (!isStopping) {
            if (rate > 0) {
                due += ThreadLocalRandom.current().nextExponential() * meanGapNanos;
                for (long wait; !isStopping && (wait = startedNanos + (long) due - System.nanoTime()) > 0; ) {
                    LockSupport.parkNanos(wait);
                }
            }
            send.accept(startedNanos + (long) due);
        }
    }

    private void recordLatency(long dueNanos) {
        if (dueNanos - startedNanos > SETTLING_NANOS && !isStopping) latenciesNanos.add(System.nanoTime() - dueNanos);
    }

    private Map<String, Object> kafkaSettings(Map<String, Object> own) {
        var settings = new HashMap<>(own);
        settings.put("bootstrap.servers", "127.0.0.1:" + number("port"));
        if (number("tls") > 0) {
            settings.put("security.protocol", "SSL");
            settings.put("ssl.truststore.type", "PEM");
            settings.put("ssl.truststore.location", options.get("certificate"));
        }
        return settings;
    }

    private void connectKafka() {
        for (int group = 0; group < number("fan_out"); group++) {
            for (int member = 0; member < number("consumers"); member++) connectConsumer(member);
        }
        for (int group = 0; group < number("queue_groups"); group++) {
            for (int member = 0; member < number("consumers"); member++) connectShareConsumer(topic + "-" + group);
        }
        var settings = kafkaSettings(Map.of(
                "batch.size", number("batch_bytes"),
                "linger.ms", number("linger_ms"),
                "max.in.flight.requests.per.connection", number("in_flight")));
        boolean isKeyed = number("keyed") > 0;
        for (int index = 0; index < number("producers"); index++) {
            var producer = new KafkaProducer<>(settings, new IntegerSerializer(), new ByteArraySerializer());
            producer.partitionsFor(topic);
            cleanups.add(() -> producer.close(Duration.ZERO));
            tasks.add(() -> produce(due -> {
                Integer key = isKeyed ? ThreadLocalRandom.current().nextInt() : null;
                producer.send(new ProducerRecord<>(topic, key, value), (metadata, error) -> {
                    if (error != null) fail(error);
                    else recordLatency(due);
                });
            }));
        }
    }

    private void connectConsumer(int member) {
        var settings = kafkaSettings(Map.of());
        var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer());
        consumer.assign(IntStream.range(0, number("partitions"))
                .filter(partition -> partition % number("consumers") == member)
                .mapToObj(partition -> new TopicPartition(topic, partition))
                .toList());
        consumer.assignment().forEach(consumer::position);
        cleanups.add(() -> consumer.close(CloseOptions.timeout(Duration.ZERO)));
        tasks.add(() -> {
            while (!isStopping) consumer.poll(Duration.ofSeconds(1));
        });
    }

    private void connectShareConsumer(String group) {
        var settings = kafkaSettings(Map.of("group.id", group));
        var consumer = new KafkaShareConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer());
        consumer.subscribe(List.of(topic));
        consumer.poll(Duration.ofMillis(200));
        cleanups.add(() -> consumer.close(Duration.ofMillis(100)));
        tasks.add(() -> {
            while (!isStopping) consumer.poll(Duration.ofSeconds(1));
        });
    }

    private Channel amqpChannel() throws Exception {
        var factory = new ConnectionFactory();
        factory.setHost("127.0.0.1");
        factory.setPort(number("port"));
        factory.setAutomaticRecoveryEnabled(false);
        Connection connection = factory.newConnection();
        cleanups.add(() -> connection.abort(1000));
        connection.addShutdownListener(this::fail);
        return connection.createChannel();
    }

    /** Each queue has one consumer, which acknowledges every message. Each message goes to a random queue. */
    private void connectAmqp() throws Exception {
        var ahead = new Semaphore(AHEAD_MAX);
        List<String> queues = IntStream.range(0, number("partitions")).mapToObj(index -> topic + "-" + index).toList();
        for (String queue : queues) {
            Channel channel = amqpChannel();
            channel.queueDeclare(queue, true, false, false, Map.of("x-queue-type", "quorum"));
            channel.basicQos(PREFETCH);
            DeliverCallback onDelivery = (tag, delivery) -> {
                attempt(() -> channel.basicAck(delivery.getEnvelope().getDeliveryTag(), false));
                ahead.release();
            };
            channel.basicConsume(queue, false, onDelivery, tag -> fail(new IllegalStateException("consumer canceled")));
        }
        for (int index = 0; index < number("producers"); index++) {
            Channel channel = amqpChannel();
            var window = new Semaphore(number("in_flight"));
            var dueByTag = new ConcurrentSkipListMap<Long, Long>();
            ConfirmCallback onConfirm = (tag, isMultiple) -> {
                for (Long confirmed : dueByTag.subMap(isMultiple ? 0 : tag, true, tag, true).keySet()) {
                    recordLatency(dueByTag.remove(confirmed));
                    window.release();
                }
            };
            channel.confirmSelect();
            channel.addConfirmListener(onConfirm, (tag, isMultiple) -> fail(new IllegalStateException("nacked")));
            tasks.add(() -> produce(due -> attempt(() -> {
                window.acquire();
                ahead.acquire();
                dueByTag.put(channel.getNextPublishSeqNo(), due);
                String queue = queues.get(ThreadLocalRandom.current().nextInt(queues.size()));
                channel.basicPublish("", queue, MessageProperties.MINIMAL_PERSISTENT_BASIC, value);
            })));
        }
    }

    private String results() {
        long[] sorted = latenciesNanos.stream().mapToLong(Long::longValue).sorted().toArray();
        if (sorted.length == 0) return "{}";
        double p50 = sorted[sorted.length / 2] / 1e6, p99 = sorted[(int) (sorted.length * 0.99)] / 1e6;
        return String.format(Locale.ROOT, "{\"p50_ms\":%.3f,\"p99_ms\":%.3f}", p50, p99);
    }

    /** Ends the process, unless the error comes from stopping the load. */
    private void fail(Throwable error) {
        if (!isStopping) exit(error);
    }

    private static void exit(Throwable error) {
        System.out.println(error);
        Runtime.getRuntime().halt(1);
    }
}
