import jakarta.jms.*;
import java.time.LocalDate;
import java.util.Arrays;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Random;

/** The five body types, headers and properties. */
class Messages extends JmsSuite {
    private static final Map<String, Object> VALUES =
            Map.of("z", true, "b", (byte) -1, "s", (short) -2, "i", 3, "l", 1L << 40, "f", 1.5f, "d", -2.5, "t", "größe");

    public void textMessage() throws Exception {
        for (var text : Arrays.asList("größe 日本", "", null, "ü".repeat(300_000))) {
            assertEquals(text, roundTrip(shared().createTextMessage(text)).getText());
        }
    }

    public void bytesMessage() throws Exception {
        for (int size : new int[] {0, 255, 256, 5 << 20}) {
            var bytes = new byte[size];
            new Random(size).nextBytes(bytes);
            var message = shared().createBytesMessage();
            message.writeBytes(bytes);
            assertTrue(Arrays.equals(size == 0 ? null : bytes, roundTrip(message).getBody(byte[].class)), size + " bytes differ");
        }
    }

    public void mapMessage() throws Exception {
        var message = shared().createMapMessage();
        for (var entry : VALUES.entrySet()) {
            message.setObject(entry.getKey(), entry.getValue());
        }
        assertEquals(VALUES, roundTrip(message).getBody(Map.class));
    }

    public void streamMessage() throws Exception {
        var message = shared().createStreamMessage();
        message.writeChar('é');
        for (var value : VALUES.values()) {
            message.writeObject(value);
        }
        var received = roundTrip(message);
        assertEquals('é', received.readChar());
        for (var value : VALUES.values()) {
            assertEquals(value, received.readObject());
        }
        assertThrows(MessageEOFException.class, received::readObject);
    }

    public void objectMessage() throws Exception {
        assertEquals(LocalDate.EPOCH, roundTrip(shared().createObjectMessage(LocalDate.EPOCH)).getObject());
        var typed = shared().createObjectMessage();
        typed.setBooleanProperty("JMS_AMQP_TYPED_ENCODING", true);
        typed.setObject(new HashMap<>(VALUES));
        assertEquals(VALUES, roundTrip(typed).getObject());
    }

    public void messageWithoutBodyKeepsHeadersAndProperties() throws Exception {
        var message = shared().createMessage();
        for (var entry : VALUES.entrySet()) {
            message.setObjectProperty(entry.getKey(), entry.getValue());
        }
        message.setStringProperty("absent", null);
        message.setStringProperty("CC", "not a routing key");
        message.setStringProperty("JMSXGroupID", "group");
        message.setIntProperty("JMSXGroupSeq", 7);
        message.setJMSCorrelationID("c".repeat(300));
        message.setJMSType("order");
        message.setJMSReplyTo(topic);
        var consumer = connect().createConsumer(queue);
        for (int mode : new int[] {DeliveryMode.PERSISTENT, DeliveryMode.NON_PERSISTENT}) {
            producer().setDeliveryMode(mode).setPriority(7).setTimeToLive(600_000).send(queue, message);
            assertEquals(describe(message), describe(receive(consumer)));
        }
    }

    public void userIdIsTheAuthenticatedUser() throws Exception {
        connect("jms.populateJMSXUserID=true").createProducer().send(queue, "a");
        assertEquals(System.getProperty("suite.user"), receive(shared().createConsumer(queue)).getStringProperty("JMSXUserID"));
    }

    @SuppressWarnings("unchecked")
    private <M extends Message> M roundTrip(M message) throws Exception {
        producer().send(queue, message);
        try (var context = connect()) {
            var received = receive(context.createConsumer(queue));
            assertEquals(describe(message), describe(received));
            return (M) received;
        }
    }

    @SuppressWarnings("unchecked")
    private static List<Object> describe(Message it) throws JMSException {
        var properties = new HashMap<Object, Object>();
        for (var key : Collections.list(it.getPropertyNames())) {
            properties.put(key, it.getObjectProperty((String) key));
        }
        return Arrays.asList(it.getClass(), properties, it.getJMSMessageID(), it.getJMSCorrelationID(), it.getJMSType(),
                it.getJMSDestination(), it.getJMSReplyTo(), it.getJMSDeliveryMode(), it.getJMSPriority(),
                it.getJMSTimestamp(), it.getJMSExpiration());
    }
}
