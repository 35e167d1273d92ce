package suite;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assumptions.assumeTrue;

import com.rabbitmq.jms.admin.RMQConnectionFactory;
import com.rabbitmq.jms.admin.RMQDestination;
import jakarta.jms.Connection;
import jakarta.jms.Destination;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;

/** Gives each JMS test a session, and afterwards closes its connections and deletes its queues. */
abstract class JmsFixture {
    private final List<Connection> connections = new ArrayList<>();
    private final List<String> queues = new ArrayList<>();
    Session session;

    @BeforeEach
    void openDefaultSession() throws Exception {
        session = openSession(Session.AUTO_ACKNOWLEDGE);
    }

    @AfterEach
    void cleanUp() throws Exception {
        for (Connection connection : connections) {
            connection.close();
        }
        try (var connection = Broker.connectionFactory().newConnection()) {
            var channel = connection.createChannel();
            for (String queue : queues) {
                channel.queueDelete(queue);
            }
        }
    }

    Connection connect() throws Exception {
        var factory = new RMQConnectionFactory();
        factory.setHost(Broker.HOST);
        factory.setPort(Broker.PORT);
        factory.setUsername(Broker.USER);
        factory.setPassword(Broker.PASSWORD);
        factory.setTrustedPackages(List.of("java.lang", "java.util", "com.rabbitmq.jms"));
        // A responder must not declare the exclusive reply queue of another connection.
        factory.setDeclareReplyToDestination(false);
        if (Broker.USES_TLS) {
            factory.useSslProtocol(Broker.sslContext());
        }
        Connection connection = factory.createConnection();
        connections.add(connection);
        connection.start();
        return connection;
    }

    /** Opens a session on a new connection, which in a cluster goes to the next node. */
    Session openSession(int mode) throws Exception {
        return connect().createSession(mode == Session.SESSION_TRANSACTED, mode);
    }

    /** Returns a new name for a queue or a durable subscription. */
    String queueName() {
        String name = Broker.unique();
        queues.add(name);
        return name;
    }

    Queue queue() throws JMSException {
        return session.createQueue(queueName());
    }

    Queue queue(Map<String, Object> arguments) {
        return new RMQDestination(queueName(), true, false, arguments);
    }

    void send(Destination destination, String... texts) throws JMSException {
        send(session, destination, texts);
    }

    static void send(Session session, Destination destination, String... texts) throws JMSException {
        try (var producer = session.createProducer(destination)) {
            for (String text : texts) {
                producer.send(session.createTextMessage(text));
            }
        }
    }

    static Message receive(MessageConsumer consumer) throws JMSException {
        Message message = consumer.receive(Broker.TIMEOUT_MS);
        assertNotNull(message, "no message arrived in time");
        return message;
    }

    /** Asserts that the next messages have these texts, and returns the last one. */
    static Message expect(MessageConsumer consumer, String... texts) throws JMSException {
        Message message = null;
        for (String text : texts) {
            message = receive(consumer);
            assertEquals(text, message.getBody(String.class));
        }
        return message;
    }

    /** Asserts that a delayed message stays invisible until it is due. RabbitMQ needs a plugin for this. */
    void checkDeliveryDelay(Destination destination) throws Exception {
        assumeTrue(System.getenv("BOOTSTRAP") != null, "needs the x-delayed-message exchange");
        var consumer = openSession(Session.AUTO_ACKNOWLEDGE).createConsumer(destination);
        var producer = session.createProducer(destination);
        producer.setDeliveryDelay(Broker.TIMEOUT_MS * 100);
        producer.send(session.createTextMessage("much later"));
        producer.setDeliveryDelay(2000);
        long due = System.currentTimeMillis() + 2000;
        producer.send(session.createTextMessage("later"));
        expect(consumer, "later");
        assertTrue(System.currentTimeMillis() >= due, "the message arrived early");
    }
}
