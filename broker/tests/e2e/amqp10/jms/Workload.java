import jakarta.jms.*;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;
import org.apache.qpid.jms.JmsConnectionFactory;
import org.apache.qpid.jms.JmsQueue;
import org.apache.qpid.jms.JmsTopic;
import org.springframework.jms.listener.DefaultMessageListenerContainer;
import org.springframework.jms.listener.SessionAwareMessageListener;

/**
 * Spring's transacted listeners for faults.py. A body is "STREAM NUMBER [ATTEMPT]".
 *
 * <p>Spring reconnects here, because Qpid's failover transport reports every interrupted commit as a rollback.
 */
public class Workload {
    private static final Topic NEWS = new JmsTopic("news");
    private static final Queue INVOICES = new JmsQueue("invoices");
    private static final AtomicLong ATTEMPTS = new AtomicLong();
    /** The output of the current thread's transaction. */
    private static final ThreadLocal<String> OUTPUT = new ThreadLocal<>();
    private static JmsConnectionFactory factory;
    private static volatile boolean isFinishing;

    public static void main(String[] arguments) throws Exception {
        var url = "amqp://127.0.0.1:" + arguments[0] + "?jms.prefetchPolicy.all=10";
        factory = new JmsConnectionFactory(arguments[1], arguments[2], url);
        try (var context = factory.createContext()) {
            context.createSharedDurableConsumer(NEWS, "archive", "wanted").close();
        }
        new Relay(new JmsQueue("orders"), "parity = 0", "even .*");
        new Relay(new JmsQueue("orders"), "parity = 1", "odd .*");
        new Relay(NEWS, "wanted", "(topic|delayed) .*");
        new Thread(Workload::publish).start();
        System.in.readAllBytes();
        isFinishing = true;
    }

    private static void publish() {
        for (int number = 0; !isFinishing; pause(300)) {
            try (var context = factory.createContext(JMSContext.SESSION_TRANSACTED)) {
                for (; !isFinishing; pause(200)) {
                    long startMs = System.currentTimeMillis();
                    String plain = "topic " + ++number, delayed = "delayed " + number;
                    event("sent", plain);
                    event("sent", delayed);
                    context.createProducer().send(NEWS, "unwanted " + number)
                            .setProperty("wanted", true).send(NEWS, plain).setDeliveryDelay(1000).send(NEWS, delayed);
                    context.commit();
                    event("acknowledged", plain);
                    event("acknowledged", delayed);
                    // The listeners must keep up on a slow machine too.
                    pause(Math.min(3 * (System.currentTimeMillis() - startMs), 3000));
                }
            } catch (JMSRuntimeException failure) {
                System.err.println("publisher: " + failure);
            }
        }
    }

    /** Moves the selected messages, whose bodies must match {@code expected}, to INVOICES. Some attempts fail. */
    private static class Relay extends DefaultMessageListenerContainer {
        Relay(Destination source, String selector, String expected) {
            setConnectionFactory(factory);
            setDestination(source);
            setMessageSelector(selector);
            if (source == NEWS) {
                setSubscriptionShared(true);
                setDurableSubscriptionName("archive");
            }
            setSessionTransacted(true);
            setConcurrency("3-3");
            setRecoveryInterval(500);
            setErrorHandler(failure -> {});
            setMessageListener((SessionAwareMessageListener<TextMessage>) (message, session) -> {
                if (!message.getText().matches(expected)) {
                    event("not-selected", message.getText());
                }
                if (message.getJMSDeliveryTime() > System.currentTimeMillis()) {
                    event("early", message.getText());
                }
                long attempt = ATTEMPTS.incrementAndGet();
                OUTPUT.set(message.getText() + " " + attempt);
                try (var producer = session.createProducer(INVOICES)) {
                    producer.send(session.createTextMessage(OUTPUT.get()));
                }
                if (attempt % 20 == 0) {
                    event("rolled-back", OUTPUT.get());
                    throw new IllegalArgumentException("try again");
                }
            });
            afterPropertiesSet();
            start();
        }

        @Override
        protected void commitIfNecessary(Session session, Message message) throws JMSException {
            try {
                super.commitIfNecessary(session, message);
            } catch (JMSException failure) {
                System.err.println("commit: " + failure);
                if (message != null) {
                    event(failure instanceof TransactionRolledBackException ? "rolled-back" : "in-doubt", OUTPUT.get());
                }
                throw failure;
            }
        }
    }

    private static void event(String kind, String body) {
        System.out.println("event " + kind + " " + body);
    }

    private static void pause(long ms) {
        LockSupport.parkNanos(ms * 1_000_000);
    }
}
