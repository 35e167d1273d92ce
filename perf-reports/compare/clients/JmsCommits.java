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
 * <p>One JVM serves all samples, so that it stays warm. Each line of its input is MODE SESSIONS COMMITS PORT... commit
 * prints "warmed up" and a line of JSON around the measured commits. drain then checks and empties the queues.
 */
public class JmsCommits {
    private static final Queue INPUT = new JmsQueue("input"), OUTPUT = new JmsQueue("output");
    private static final byte[] BODY = new byte[1024];
    /** The default prefetch. The input has this many spare messages for each session, so that none runs dry. */
    private static final int PREFETCH = 1000;
    private static final int BATCH_MESSAGES = 500;
    private static final long TIMEOUT_MS = 60_000;
    /** One for each session. They stay open until the drain, so that closing them is not measured. */
    private static final List<Connection> connections = new ArrayList<>();

    public static void main(String[] arguments) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            System.exit(1);
        });
        for (var input = new Scanner(System.in); input.hasNextLine(); ) {
            String[] words = input.nextLine().split(" ");
            int[] numbers = Arrays.stream(words).skip(1).mapToInt(Integer::parseInt).toArray();
            int sessions = numbers[0], commits = numbers[1], spare = (sessions + 1) * PREFETCH;
            int[] ports = Arrays.copyOfRange(numbers, 2, numbers.length);
            try (var connection = connect(ports[0])) {
                var session = connection.createSession(Session.SESSION_TRANSACTED);
                if (words[0].equals("commit")) {
                    fill(session, commits + spare);
                    for (int index = 0; index < sessions; index++) {
                        connections.add(connect(ports[index % ports.length]));
                    }
                    measure(commits);
                    continue;
                }
                for (var each : connections) {
                    each.close();
                }
                connections.clear();
                drain(session, INPUT, spare);
                drain(session, OUTPUT, commits);
            }
            System.out.println("{}");
        }
    }

    private static Connection connect(int port) throws JMSException {
        var connection = new JmsConnectionFactory("guest", "guest", "amqp://127.0.0.1:" + port).createConnection();
        connection.start();
        return connection;
    }

    private static void measure(int commits) throws Exception {
        var latenciesNs = new long[commits];
        var next = new AtomicInteger();
        var done = new CountDownLatch(connections.size());
        var threads = new ArrayList<Thread>();
        for (var connection : connections) {
            var session = connection.createSession(Session.SESSION_TRANSACTED);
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
        System.out.println("warmed up");
        long startNs = System.nanoTime();
        threads.forEach(Thread::start);
        done.await();
        double seconds = (System.nanoTime() - startNs) / 1e9;
        Arrays.sort(latenciesNs);
        System.out.printf(Locale.ROOT,
                "{\"records\": %d, \"bytes\": %d, \"seconds\": %.6f, \"p50_ms\": %.4f, \"p99_ms\": %.4f}%n",
                commits, (long) commits * BODY.length, seconds,
                latenciesNs[commits / 2] / 1e6, latenciesNs[(int) (commits * 0.99)] / 1e6);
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
