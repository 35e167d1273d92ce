import jakarta.jms.*;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;
import org.apache.qpid.jms.JmsConnectionFactory;
import org.apache.qpid.jms.JmsQueue;
import org.apache.qpid.jms.JmsTopic;
import org.springframework.jms.listener.DefaultMessageListenerContainer;
import org.springframework.jms.listener.SessionAwareMessageListener;

/**
 * The JMS workers of transacted_workers.py. The arguments are the pause after a transaction in milliseconds, and the
 * AMQP ports. The program ends with its input.
 *
 * <p>It prints "begin ATTEMPT WORKER UNIX_MS ORDER..." and "end ATTEMPT OUTCOME [ERROR]". The last outcome counts.
 */
public class TransactedWorkers {
    private static final List<Queue> SOURCES = List.of(new JmsQueue("urgent-orders"), new JmsQueue("other-orders"));
    private static final List<Destination> TARGETS = List.of(new JmsQueue("payments"), new JmsTopic("shipments"));
    private static final String OPTIONS = "?jms.prefetchPolicy.all=10";
    private static final double ROLLBACK_SHARE = 0.05;
    private static final AtomicLong ATTEMPTS = new AtomicLong();
    private static List<String> urls;
    private static long pauseMs;

    public static void main(String[] arguments) throws Exception {
        pauseMs = Long.parseLong(arguments[0]);
        urls = List.of(arguments).subList(1, arguments.length).stream().map(port -> "amqp://127.0.0.1:" + port).toList();
        var failover = new JmsConnectionFactory("guest", "guest", "failover:(" + String.join(",", urls) + ")" + OPTIONS
                + "&failover.randomize=true&failover.maxReconnectDelay=500");
        for (var source : SOURCES) {
            new Thread(() -> work("jms", new AnyNode())).start();
            new Thread(() -> work("jms-failover", failover)).start();
            new Listener(source);
        }
        System.in.readAllBytes();
        System.exit(0);
    }

    /** Connects to a random node, without Qpid's failover transport. */
    private static class AnyNode extends JmsConnectionFactory {
        @Override
        public Connection createConnection() throws JMSException {
            var url = urls.get(ThreadLocalRandom.current().nextInt(urls.size()));
            return new JmsConnectionFactory("guest", "guest", url + OPTIONS).createConnection();
        }
    }

    /** Takes up to one order from each queue in a transaction. */
    private static void work(String worker, ConnectionFactory factory) {
        for (; ; sleep(500)) {
            try (var connection = factory.createConnection()) {
                var session = connection.createSession(Session.SESSION_TRANSACTED);
                var consumers = List.of(session.createConsumer(SOURCES.get(0)), session.createConsumer(SOURCES.get(1)));
                var producer = session.createProducer(null);
                connection.start();
                for (; ; sleep(pauseMs)) {
                    var orders = new ArrayList<String>();
                    long startedMs = System.currentTimeMillis();
                    for (var consumer : consumers) {
                        var message = ThreadLocalRandom.current().nextBoolean() ? consumer.receive(20) : null;
                        if (message != null) {
                            orders.add(order(message));
                        }
                    }
                    if (orders.isEmpty()) {
                        continue;
                    }
                    var attempt = stage(worker, startedMs, orders, session, producer);
                    if (ThreadLocalRandom.current().nextDouble() < ROLLBACK_SHARE) {
                        session.rollback();
                    } else {
                        report(attempt, session::commit);
                    }
                }
            } catch (JMSException failure) {
                System.err.println(worker + ": " + failure);
            }
        }
    }

    /** A transacted listener, which rolls back by throwing an exception. Spring reconnects it. */
    private static class Listener extends DefaultMessageListenerContainer {
        private String attempt;

        Listener(Queue source) {
            setConnectionFactory(new AnyNode());
            setDestination(source);
            setSessionTransacted(true);
            setRecoveryInterval(500);
            setErrorHandler(failure -> {});
            setMessageListener((SessionAwareMessageListener<Message>) (message, session) -> {
                sleep(pauseMs);
                try (var producer = session.createProducer(null)) {
                    attempt = stage("spring", System.currentTimeMillis(), List.of(order(message)), session, producer);
                }
                if (ThreadLocalRandom.current().nextDouble() < ROLLBACK_SHARE) {
                    throw new IllegalArgumentException("try again");
                }
            });
            afterPropertiesSet();
            start();
        }

        @Override
        protected void commitIfNecessary(Session session, Message message) throws JMSException {
            if (message == null) {
                super.commitIfNecessary(session, null);
            } else {
                report(attempt, () -> super.commitIfNecessary(session, message));
            }
        }
    }

    private static String order(Message message) throws JMSException {
        return new String(message.getBody(byte[].class));
    }

    /** Sends the outputs of the orders, and returns the name of this attempt. */
    private static String stage(String worker, long startedMs, List<String> orders, Session session, MessageProducer producer)
            throws JMSException {
        var attempt = worker + "-" + ATTEMPTS.incrementAndGet();
        System.out.println("begin " + attempt + " " + worker + " " + startedMs + " " + String.join(" ", orders));
        System.out.println("end " + attempt + " abandoned");
        for (var order : orders) {
            for (var target : TARGETS) {
                var output = session.createBytesMessage();
                output.writeBytes((order + " " + attempt).getBytes());
                producer.send(target, output);
            }
        }
        return attempt;
    }

    private interface Commit {
        void run() throws JMSException;
    }

    /**
     * Reports the outcome of a commit.
     *
     * <p>The failover transport throws TransactionRolledBackException for a commit that a lost connection has
     * interrupted, although it may have taken effect. Only the text tells it from a rollback.
     */
    private static void report(String attempt, Commit commit) throws JMSException {
        System.out.println("end " + attempt + " unknown");
        try {
            commit.run();
        } catch (JMSException failure) {
            var text = String.valueOf(failure.getMessage()).replace('\n', ' ');
            boolean isRollback = failure instanceof TransactionRolledBackException
                    && !text.startsWith("Commit failed, connection offline");
            var outcome = isRollback ? "rolled-back" : "unknown";
            System.out.println("end " + attempt + " " + outcome + " " + failure.getClass().getName() + " " + text);
            throw failure;
        }
        System.out.println("end " + attempt + " committed");
    }

    private static void sleep(long ms) {
        LockSupport.parkNanos(ms * 1_000_000);
    }
}
