import jakarta.jms.*;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/** Local transactions. */
class Transactions extends JmsSuite {
    private final JMSContext transacted = connect(JMSContext.SESSION_TRANSACTED);

    Transactions() throws Exception {}

    public void sendsAppearOnlyAfterTheirCommit() throws Exception {
        var subscriber = connect().createConsumer(topic);
        transacted.commit();
        transacted.rollback();
        transacted.createProducer().send(queue, "discarded").send(topic, "discarded");
        transacted.rollback();
        transacted.createProducer().send(queue, "a").send(topic, "b").send(queue, "c");
        expect(queue);
        expect(subscriber);
        transacted.commit();
        expect(queue, "a", "c");
        expect(subscriber, "b");
    }

    public void rollbackRedeliversInOrder() throws Exception {
        send(queue, "a", "b");
        var consumer = transacted.createConsumer(queue);
        for (int count = 1; count <= 4; count++) {
            transacted.rollback();
            expectDelivery(consumer, "a", count);
            expectDelivery(consumer, "b", count);
        }
        transacted.commit();
        transacted.close();
        expect(queue);
    }

    public void rollbackCountsOnlyReceivedMessages() throws Exception {
        send(queue, "a", "b");
        var consumer = transacted.createConsumer(queue);
        expectDelivery(consumer, "a", 1);
        transacted.rollback();
        // With a redelivery delay, "b" overtakes "a".
        var counts = new HashMap<String, Integer>();
        for (var message : List.of(receive(consumer), receive(consumer))) {
            counts.put(text(message), message.getIntProperty("JMSXDeliveryCount"));
        }
        assertEquals(Map.of("a", 2, "b", 1), counts);
    }

    public void rollbackRedeliversToASubscriber() throws Exception {
        var consumer = transacted.createConsumer(topic);
        send(topic, "a");
        for (int count = 1; count <= 3; count++) {
            expectDelivery(consumer, "a", count);
            transacted.rollback();
        }
    }

    public void transactionOutlivesItsConsumerAndProducer() throws Exception {
        send(queue, "a");
        try (var connection = factory().createConnection()) {
            connection.start();
            var session = connection.createSession(Session.SESSION_TRANSACTED);
            for (Action end : new Action[] {session::rollback, session::commit}) {
                try (var consumer = session.createConsumer(queue); var producer = session.createProducer(output)) {
                    producer.send(consumer.receive(TIMEOUT_MS));
                }
                end.run();
            }
        }
        expect(output, "a");
        expect(queue);
    }

    public void closingRollsBack() throws Exception {
        send(queue, "a");
        transacted.createProducer().send(output, receive(transacted.createConsumer(queue)));
        transacted.close();
        expectDelivery(connect().createConsumer(queue), "a", 2);
        expect(output);
    }

    public void sessionsOfAConnectionCommitIndependently() throws Exception {
        var other = closeLater(transacted.createContext(JMSContext.SESSION_TRANSACTED));
        transacted.createProducer().send(queue, "a");
        other.createProducer().send(queue, "b");
        other.commit();
        transacted.rollback();
        expect(queue, "b");
    }

    public void transactionMovesMoreThanThePrefetch() throws Exception {
        fill(queue, 1500);
        texts(transacted.createConsumer(queue), 1500).forEach(text -> transacted.createProducer().send(output, text));
        transacted.commit();
        transacted.close();
        expect(queue);
        assertEquals(numbers(0, 1500), browse(output, null));
    }

    public void committedSendKeepsItsDelay() throws Exception {
        var consumer = connect().createConsumer(queue);
        transacted.createProducer().setDeliveryDelay(100).send(queue, "discarded");
        transacted.rollback();
        long dueMs = now() + 2000;
        transacted.createProducer().setDeliveryDelay(2000).send(queue, "a");
        transacted.commit();
        expectDelivery(consumer, "a", 1);
        assertTrue(now() >= dueMs, "delivered early");
    }

    public void commitSucceedsAfterTheRequesterHasLeft() throws Exception {
        var requester = connect();
        requester.createProducer().setJMSReplyTo(requester.createTemporaryQueue()).send(queue, "request");
        var server = connect(JMSContext.SESSION_TRANSACTED, "jms.forceSyncSend=true");
        server.createProducer().send(receive(server.createConsumer(queue)).getJMSReplyTo(), "reply").send(output, "done");
        requester.close();
        server.commit();
        expect(output, "done");
    }

    public void fullQueueRollsTheCommitBack() throws Exception {
        if (IS_REFERENCE) {
            // The test cannot limit a queue in Artemis.
            return;
        }
        // jms_clients.py has filled this queue, which rejects further messages.
        var full = transacted.createQueue(PREFIX);
        send(queue, "a");
        var consumer = transacted.createConsumer(queue);
        transacted.createProducer().send(output, receive(consumer)).send(full, "rejected");
        assertThrows(TransactionRolledBackRuntimeException.class, transacted::commit);
        expectDelivery(consumer, "a", 2);
        transacted.createProducer().send(output, "again");
        transacted.commit();
        expect(output, "again");
        expect(consumer);
    }

    public void redeliveryPolicyRejectsAPoisonMessage() throws Exception {
        producer().setProperty("scenario", name).send(queue, "poison");
        var policy = "jms.redeliveryPolicy.maxRedeliveries=1&jms.redeliveryPolicy.outcome=REJECTED";
        try (var context = connect(JMSContext.SESSION_TRANSACTED, policy)) {
            var consumer = context.createConsumer(queue);
            for (int count = 1; count <= 2; count++) {
                expectDelivery(consumer, "poison", count);
                context.rollback();
            }
            send(queue, "b");
            expect(consumer, "b");
            // The client rejects the third delivery during a call of `receive`.
            eventually("the dead letter", () -> consumer.receive(200) == null && !deadLetters(queue.getQueueName()).isEmpty());
            context.commit();
        }
        expect(queue);
    }
}
