import com.rabbitmq.client.*;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.locks.LockSupport;
import java.util.stream.IntStream;

/**
 * Runs the AMQP workloads of a capacity profile with RabbitMQ's Java client.
 *
 * <p>A line of standard input starts a load. It consists of NAME=VALUE pairs: the fields of a workload in
 * comparing/profile_workloads.py, and port, topic and rate. The load prints "warmed up" once it runs, and continues
 * until the next line. It then prints an empty JSON object. Any error ends the process.
 */
public class SteadyLoad {
    private static final int PREFETCH = 500;
    /** AMQP publishers stay at most this far ahead of the consumers, so that no backlog builds up. */
    private static final int AHEAD_MAX = 5000;

    private interface Task {
        void run() throws Exception;
    }

    private final Map<String, String> options = new HashMap<>();
    private final List<Task> tasks = new ArrayList<>();
    private final List<Task> cleanups = new ArrayList<>();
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
            load.connectAmqp();
            load.runUntil(input::readLine);
            System.gc();
            System.out.println("{}");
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

    /** Calls {@code send} for each message of one producer. The gaps are random. */
    private void produce(Task send) {
        double due = 0, meanGapNanos = 1e9 * number("producers") / rate;
        while (!isStopping) {
            if (rate > 0) {
                due += ThreadLocalRandom.current().nextExponential() * meanGapNanos;
                for (long wait; !isStopping && (wait = startedNanos + (long) due - System.nanoTime()) > 0; ) {
                    LockSupport.parkNanos(wait);
                }
            }
            attempt(send);
        }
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
            var unconfirmed = new ConcurrentSkipListSet<Long>();
            ConfirmCallback onConfirm = (tag, isMultiple) -> {
                for (Long confirmed : unconfirmed.subSet(isMultiple ? 0 : tag, true, tag, true)) {
                    unconfirmed.remove(confirmed);
                    window.release();
                }
            };
            channel.confirmSelect();
            channel.addConfirmListener(onConfirm, (tag, isMultiple) -> fail(new IllegalStateException("nacked")));
            tasks.add(() -> produce(() -> {
                window.acquire();
                ahead.acquire();
                unconfirmed.add(channel.getNextPublishSeqNo());
                String queue = queues.get(ThreadLocalRandom.current().nextInt(queues.size()));
                channel.basicPublish("", queue, MessageProperties.MINIMAL_PERSISTENT_BASIC, value);
            }));
        }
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
