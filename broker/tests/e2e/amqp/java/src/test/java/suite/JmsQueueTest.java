package suite;

import static jakarta.jms.DeliveryMode.NON_PERSISTENT;
import static jakarta.jms.DeliveryMode.PERSISTENT;
import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import jakarta.jms.JMSException;
import jakarta.jms.MapMessage;
import jakarta.jms.Message;
import jakarta.jms.ObjectMessage;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import jakarta.jms.StreamMessage;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.concurrent.LinkedBlockingQueue;
import org.junit.jupiter.api.Test;

/** Point-to-point messaging through JMS. */
class JmsQueueTest extends JmsFixture {
    private Message roundTrip(Message message) throws Exception {
        Queue queue = queue();
        session.createProducer(queue).send(message);
        return receive(openSession(Session.AUTO_ACKNOWLEDGE).createConsumer(queue));
    }

    private List<String> browse(Queue queue, String selector) throws JMSException {
        var texts = new ArrayList<String>();
        try (var browser = session.createBrowser(queue, selector)) {
            for (var messages = browser.getEnumeration(); messages.hasMoreElements(); ) {
                texts.add(((Message) messages.nextElement()).getBody(String.class));
            }
        }
        return texts;
    }

    @Test
    void textMessageKeepsItsHeadersAndProperties() throws Exception {
        var sent = session.createTextMessage("gr\u00fc\u00dfe");
        sent.setJMSCorrelationID("order-7");
        sent.setJMSType("order");
        Map<String, Object> properties = Map.of(
                "flag", true, "tiny", (byte) -1, "small", (short) -2, "medium", 3,
                "large", 1L << 40, "single", 1.5f, "wide", -2.25, "text", "x");
        for (var property : properties.entrySet()) {
            sent.setObjectProperty(property.getKey(), property.getValue());
        }
        Message received = roundTrip(sent);
        assertEquals("gr\u00fc\u00dfe", received.getBody(String.class));
        assertEquals(sent.getJMSMessageID(), received.getJMSMessageID());
        assertEquals("order-7", received.getJMSCorrelationID());
        assertEquals("order", received.getJMSType());
        assertFalse(received.getJMSRedelivered());
        for (var property : properties.entrySet()) {
            assertEquals(property.getValue(), received.getObjectProperty(property.getKey()));
        }
    }

    @Test
    void bytesMessageSpansManyFrames() throws Exception {
        byte[] body = new byte[1 << 20];
        new Random(1).nextBytes(body);
        var sent = session.createBytesMessage();
        sent.writeBytes(body);
        assertArrayEquals(body, roundTrip(sent).getBody(byte[].class));
    }

    @Test
    void mapMessageKeepsItsEntries() throws Exception {
        var sent = session.createMapMessage();
        sent.setString("name", "bolt");
        sent.setLong("count", 12);
        var received = (MapMessage) roundTrip(sent);
        assertEquals("bolt", received.getString("name"));
        assertEquals(12, received.getLong("count"));
    }

    @Test
    void streamMessageKeepsItsValues() throws Exception {
        var sent = session.createStreamMessage();
        sent.writeInt(7);
        sent.writeString("seven");
        var received = (StreamMessage) roundTrip(sent);
        assertEquals(7, received.readInt());
        assertEquals("seven", received.readString());
    }

    @Test
    void objectMessageKeepsItsObject() throws Exception {
        var list = new ArrayList<>(List.of("a", "b"));
        assertEquals(list, ((ObjectMessage) roundTrip(session.createObjectMessage(list))).getObject());
    }

    @Test
    void persistentAndTransientMessagesKeepTheirOrder() throws Exception {
        Queue queue = queue();
        var producer = session.createProducer(queue);
        for (int i = 0; i < 20; i++) {
            producer.send(session.createTextMessage("m" + i), i % 2 == 0 ? PERSISTENT : NON_PERSISTENT, 4, 0);
        }
        var consumer = openSession(Session.AUTO_ACKNOWLEDGE).createConsumer(queue);
        for (int i = 0; i < 20; i++) {
            expect(consumer, "m" + i);
        }
        assertNull(consumer.receiveNoWait());
    }

    @Test
    void listenerPausesWhileItsConnectionIsStopped() throws Exception {
        Queue queue = queue();
        var received = new LinkedBlockingQueue<Message>();
        var connection = connect();
        connection.createSession().createConsumer(queue).setMessageListener(received::add);
        send(queue, "first");
        assertEquals("first", Broker.take(received).getBody(String.class));
        connection.stop();
        send(queue, "second");
        expect(session.createConsumer(queue), "second");
        connection.start();
        send(queue, "third");
        assertEquals("third", Broker.take(received).getBody(String.class));
    }

    @Test
    void replyArrivesOnTemporaryQueue() throws Exception {
        Queue requests = queue();
        Queue replies = session.createTemporaryQueue();
        var consumer = session.createConsumer(replies);
        var request = session.createTextMessage("ping");
        request.setJMSReplyTo(replies);
        session.createProducer(requests).send(request);

        Session server = openSession(Session.AUTO_ACKNOWLEDGE);
        Message received = expect(server.createConsumer(requests), "ping");
        var reply = server.createTextMessage("pong");
        reply.setJMSCorrelationID(received.getJMSMessageID());
        server.createProducer(received.getJMSReplyTo()).send(reply);
        assertEquals(request.getJMSMessageID(), expect(consumer, "pong").getJMSCorrelationID());
    }

    @Test
    void transactedSendIsVisibleOnlyAfterCommit() throws Exception {
        Queue queue = queue();
        var consumer = session.createConsumer(queue);
        Session transacted = openSession(Session.SESSION_TRANSACTED);
        send(transacted, queue, "discarded");
        transacted.rollback();
        send(transacted, queue, "a", "b");
        assertNull(consumer.receive(300));
        transacted.commit();
        expect(consumer, "a", "b");
    }

    @Test
    void transactedReceiveIsRedeliveredAfterRollback() throws Exception {
        Queue queue = queue();
        send(queue, "a", "b");
        Session transacted = openSession(Session.SESSION_TRANSACTED);
        var consumer = transacted.createConsumer(queue);
        expect(consumer, "a", "b");
        transacted.rollback();
        assertTrue(expect(consumer, "a", "b").getJMSRedelivered());
        transacted.commit();
        transacted.close();
        assertNull(session.createConsumer(queue).receive(300));
    }

    @Test
    void recoverRedeliversOnlyUnacknowledgedMessages() throws Exception {
        Queue queue = queue();
        send(queue, "a", "b", "c", "d");
        Session manual = openSession(Session.CLIENT_ACKNOWLEDGE);
        var consumer = manual.createConsumer(queue);
        expect(consumer, "a", "b").acknowledge();
        expect(consumer, "c");
        manual.recover();
        assertTrue(expect(consumer, "c").getJMSRedelivered());
        assertFalse(expect(consumer, "d").getJMSRedelivered());
    }

    @Test
    void closingTheSessionRequeuesUnacknowledgedMessages() throws Exception {
        Queue queue = queue();
        send(queue, "a");
        Session manual = openSession(Session.CLIENT_ACKNOWLEDGE);
        expect(manual.createConsumer(queue), "a");
        manual.close();
        assertTrue(expect(session.createConsumer(queue), "a").getJMSRedelivered());
    }

    @Test
    void browserLeavesMessagesInTheQueue() throws Exception {
        Queue queue = queue();
        Session transacted = openSession(Session.SESSION_TRANSACTED);
        for (String text : List.of("a", "b", "c")) {
            var message = transacted.createTextMessage(text);
            message.setStringProperty("letter", text);
            transacted.createProducer(queue).send(message);
        }
        transacted.commit();
        assertEquals(List.of("a", "b", "c"), browse(queue, null));
        // The previous browser's messages are requeued asynchronously.
        Broker.eventually("the selected messages", () -> browse(queue, "letter <> 'b'").equals(List.of("a", "c")));
        Broker.eventually("all messages", () -> browse(queue, null).equals(List.of("a", "b", "c")));
    }

    @Test
    void higherPriorityIsReceivedFirst() throws Exception {
        Queue queue = queue(Map.of("x-max-priority", 9));
        Session transacted = openSession(Session.SESSION_TRANSACTED);
        var producer = transacted.createProducer(queue);
        for (int priority : new int[] {1, 9, 4}) {
            producer.send(transacted.createTextMessage("p" + priority), PERSISTENT, priority, 0);
        }
        transacted.commit();
        assertEquals(1, expect(session.createConsumer(queue), "p9", "p4", "p1").getJMSPriority());
    }

    @Test
    void expiredMessageIsNotReceived() throws Exception {
        Queue queue = queue();
        Session transacted = openSession(Session.SESSION_TRANSACTED);
        var producer = transacted.createProducer(queue);
        producer.send(transacted.createTextMessage("expired"), PERSISTENT, 4, 100);
        producer.send(transacted.createTextMessage("kept"), PERSISTENT, 4, 600_000);
        transacted.commit();
        Thread.sleep(300);
        expect(session.createConsumer(queue), "kept");
    }

    @Test
    void delayedMessageArrivesWhenDue() throws Exception {
        checkDeliveryDelay(queue());
    }
}
