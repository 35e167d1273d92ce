import jakarta.jms.*;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Locale;
import java.util.Scanner;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.qpid.jms.JmsConnectionFactory;
import org.apache.qpid.jms.JmsQueue;

/**
 * Transacted sessions of Qpid JMS, with its defaults, that receive one message and send one in each transaction.
 *
 * <p>One JVM serves all samples, so that it stays warm. Each line of its input is a sample: SESSIONS CONNECTIONS COMMITS
 * PORT... It prints "start" and a line of JSON around the measured commits, and "end" once the queues are empty again.
 */
public class JmsCommits {
    private static final Queue INPUT = new JmsQueue("input"), OUTPUT = new JmsQueue("output");
    private static final byte[] BODY = new byte[1024];
    /** The default prefetch. The input has this many spare messages for each session, so that none runs dry. */
    private static final int PREFETCH = 1000;
    private static final int BATCH_MESSAGES = 500;
    private static final long TIMEOUT_MS = 60_000;

    public static void main(String[] arguments) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            System.exit(1);
        });
        for (var input = new Scanner(System.in); input.hasNextLine(); ) {
            int[] numbers = Arrays.stream(input.nextLine().split(" ")).mapToInt(Integer::parseInt).toArray();
            int sessions = numbers[0], commits = numbers[2], spare = (sessions + 1) * PREFETCH;
            int[] ports = Arrays.copyOfRange(numbers, 3, numbers.length);
            try (var connection = connect(ports[0])) {
                var session = connection.createSession(Session.SESSION_TRANSACTED);
                fill(session, commits + spare);
                var connections = new ArrayList<Connection>();
                for (int index = 0; index < numbers[1]; index++) {
                    connections.add(connect(ports[index % ports.length]));
                }
                measure(connections, sessions, commits);
                for (var each : connections) {
                    each.close();
                }
                drain(session, INPUT, spare);
                drain(session, OUTPUT, commits);
            }
            System.out.println("end");
        }
    }

    private static Connection connect(int port) throws JMSException {
        var connection = new JmsConnectionFactory("guest", "guest", "amqp://127.0.0.1:" + port).createConnection();
        connection.start();
        return connection;
    }

    private static void measure(List<Connection> connections, int sessions, int commits) throws Exception {
        var latenciesNs = new long[commits];
        var next = new AtomicInteger();
        var done = new CountDownLatch(sessions);
        var threads = new ArrayList<Thread>();
        for (int index = 0; index < sessions; index++) {
            var session = connections.get(index % connections.size()).createSession(Session.SESSION_TRANSACTED);
            var consumer = session.createConsumer(INPUT);
            var producer = session.createProducer(OUTPUT);
            threads.add(new Thread(() -> {
                try {
                    for (int number; (number = next.getAndIncrement()) < commits; ) {
                        receive(consumer);
                        send(session, producer);
                        long startNs = System.nanoTime();
                        session.commit();
                        latenciesNs[number] = System.nanoTime() - startNs;
                    }
                } catch (JMSException failure) {
                    throw new AssertionError(failure);
                }
                done.countDown();
            }));
        }
        // The consumers fill their prefetch buffers.
        Thread.sleep(500);
        System.out.println("start");
        long startNs = System.nanoTime();
        threads.forEach(Thread::start);
        done.await();
        double seconds = (System.nanoTime() - startNs) / 1e9;
        Arrays.sort(latenciesNs);
        System.out.printf(Locale.ROOT, "{\"transactions_per_s\": %.1f, \"p50_ms\": %.4f, \"p99_ms\": %.4f}%n",
                commits / seconds, latenciesNs[commits / 2] / 1e6, latenciesNs[(int) (commits * 0.99)] / 1e6);
    }

    private static void fill(Session session, int count) throws JMSException {
        try (var producer = session.createProducer(INPUT)) {
            for (int number = 1; number <= count; number++) {
                send(session, producer);
                if (number % BATCH_MESSAGES == 0 || number == count) session.commit();
            }
        }
    }

    /** Consumes a queue, and fails unless it has exactly this many messages. */
    private static void drain(Session session, Queue queue, int count) throws JMSException {
        try (var consumer = session.createConsumer(queue)) {
            for (int number = 1; number <= count; number++) {
                receive(consumer);
                if (number % BATCH_MESSAGES == 0 || number == count) session.commit();
            }
            if (consumer.receive(100) != null) throw new AssertionError(queue + " has too many messages");
        }
    }

    private static void send(Session session, MessageProducer producer) throws JMSException {
        var message = session.createBytesMessage();
        message.writeBytes(BODY);
        producer.send(message);
    }

    private static void receive(MessageConsumer consumer) throws JMSException {
        if (consumer.receive(TIMEOUT_MS) == null) throw new AssertionError("a queue has too few messages");
    }
}
