import java.util.List;
import java.util.concurrent.ConcurrentSkipListSet;
import org.apache.rocketmq.client.apis.producer.Producer;
import org.apache.rocketmq.client.apis.producer.TransactionChecker;
import org.apache.rocketmq.client.apis.producer.TransactionResolution;

/** The four message types. */
class Sends extends GrpcSuite {
    public Object normalMessageKeepsItsFields() throws Exception {
        create("NORMAL", 4);
        long startMs = now();
        var receipt = producer.send(message("order").setTag("paid").setKeys("a", "b").addProperty("region", "süd").build());
        var received = consume(simpleConsumer(), 1).get(0);
        assertEquals(List.of(receipt.getMessageId(), topic), List.of(received.getMessageId(), received.getTopic()));
        assertEquals("süd", received.getProperties().get("region"));
        assertTrue(received.getBornTimestamp() >= startMs, "born at " + received.getBornTimestamp());
        return expect("order tag=paid keys=[a, b] group=null delayed=false properties=[region] attempt=1", describe(received));
    }

    public Object messageAboveOneMebibyteArrives() throws Exception {
        create("NORMAL", 1);
        var body = "0123456789".repeat(110_000);
        send(List.of(body));
        return expect(true, body.equals(body(consume(simpleConsumer(), 1).get(0))));
    }

    public Object delayedMessageArrivesOnTime() throws Exception {
        create("DELAY", 2);
        var consumer = simpleConsumer();
        long dueMs = now() + 6000;
        var receipt = producer.send(message("reminder").setDeliveryTimestamp(dueMs).build());
        var received = consume(consumer, 1).get(0);
        assertNotBefore(dueMs);
        assertEquals(receipt.getMessageId(), received.getMessageId());
        assertEquals(dueMs, received.getDeliveryTimestamp().orElseThrow());
        return describe(received);
    }

    public Object recalledMessageDoesNotArrive() throws Exception {
        create("DELAY", 2);
        var consumer = simpleConsumer();
        long dueMs = now() + 15_000;
        var receipt = producer.send(message("recalled").setDeliveryTimestamp(dueMs).build());
        assertEquals(receipt.getMessageId(), producer.recallMessage(topic, receipt.getRecallHandle()).getMessageId());
        producer.send(message("kept").setDeliveryTimestamp(dueMs).build());
        var received = bodies(consume(consumer, 1));
        assertSilent(consumer, 0);
        return expect(List.of("kept"), received);
    }

    public Object onlyCommittedTransactionArrives() throws Exception {
        create("TRANSACTION", 2);
        var consumer = simpleConsumer();
        var sender = transactionalProducer(message -> TransactionResolution.UNKNOWN);
        var rolledBack = sender.beginTransaction();
        sender.send(message("rolled back").build(), rolledBack);
        rolledBack.rollback();
        var committed = sender.beginTransaction();
        var receipt = sender.send(message("committed").setTag("paid").build(), committed);
        assertSilent(consumer, 0);
        committed.commit();
        var received = consume(consumer, 1).get(0);
        assertEquals(receipt.getMessageId(), received.getMessageId());
        assertSilent(consumer, 0);
        return describe(received);
    }

    public Object checkBackDecidesTransactions() throws Exception {
        create("TRANSACTION", 2);
        var checked = new ConcurrentSkipListSet<String>();
        var sender = transactionalProducer(message -> {
            checked.add(body(message) + " " + message.getProperties().get("order") + " " + topic.equals(message.getTopic()));
            return TransactionResolution.valueOf(body(message));
        });
        for (var decision : List.of("ROLLBACK", "COMMIT")) {
            sender.send(message(decision).addProperty("order", "7").build(), sender.beginTransaction());
        }
        eventually("both check-backs", () -> checked.size() == 2);
        assertEquals(List.of("COMMIT 7 true", "ROLLBACK 7 true"), sorted(checked));
        var consumer = simpleConsumer();
        var received = bodies(consume(consumer, 1));
        // RocketMQ can repeat a check-back, and then stores the message once for each commit.
        var further = bodies(consumer.receive(32, LONG));
        assertTrue(further.stream().allMatch(body -> IS_REFERENCE && body.equals("COMMIT")), "also received " + further);
        return expect(List.of("COMMIT"), received);
    }

    public Object wrongMessageTypeFailsTheSend() throws Exception {
        create("FIFO", 1);
        createTopic(topic + "-normal", "NORMAL", 1);
        var failures = List.of(
            failureOf(() -> producer.send(message("normal").build())),
            failureOf(() -> producer.send(message("delayed").setDeliveryTimestamp(now() + 1000).build())),
            failureOf(() -> producer.send(message("fifo").setTopic(topic + "-normal").setMessageGroup("a").build())));
        assertEquals(List.of("IllegalArgumentException"), failures.stream().distinct().toList());
        return failures;
    }

    public Object unknownTopicFailsTheSend() {
        return expect("40402", failureOf(() -> producer.send(message("order").build())));
    }

    private Producer transactionalProducer(TransactionChecker checker) throws Exception {
        var builder = SDK.newProducerBuilder().setClientConfiguration(configuration());
        return closeLater(builder.setTopics(topic).setTransactionChecker(checker).build());
    }
}
