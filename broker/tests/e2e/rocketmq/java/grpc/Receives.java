import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.FilterExpressionType;

/** SimpleConsumer. */
class Receives extends GrpcSuite {
    public Object consumersOfOneGroupShareMessages() throws Exception {
        create("NORMAL", 4);
        send(numbers(0, 20));
        var first = simpleConsumer();
        var received = new ArrayList<>(bodies(receive(first, 8, LONG)));
        received.addAll(bodies(consume(simpleConsumer(), 12)));
        assertSilent(first, 0);
        return expect(numbers(0, 20), sorted(received));
    }

    public Object onlyUnacknowledgedMessageReturns() throws Exception {
        create("NORMAL", 1);
        send(List.of("ignored", "acknowledged"));
        var consumer = simpleConsumer();
        long dueMs = now() + SHORT.toMillis();
        var first = receive(consumer, 2, SHORT);
        consumer.ack(first.get(1));
        var again = receive(consumer, 1, LONG).get(0);
        assertNotBefore(dueMs);
        assertEquals(List.of(first.get(0).getMessageId(), topic), List.of(again.getMessageId(), again.getTopic()));
        assertEquals(2, again.getDeliveryAttempt());
        consumer.ack(again);
        assertSilent(consumer, 0);
        return describe(again);
    }

    public Object shorterInvisibleDurationReturnsTheMessage() throws Exception {
        create("NORMAL", 1);
        send(List.of("order"));
        var consumer = simpleConsumer();
        var message = receive(consumer, 1, LONG).get(0);
        long dueMs = now() + 3000;
        consumer.changeInvisibleDuration(message, Duration.ofSeconds(3));
        int attempt = consume(consumer, 1).get(0).getDeliveryAttempt();
        assertNotBefore(dueMs);
        return expect(2, attempt);
    }

    public Object longerInvisibleDurationKeepsTheMessage() throws Exception {
        create("NORMAL", 1);
        send(List.of("order"));
        var consumer = simpleConsumer();
        var message = receive(consumer, 1, SHORT).get(0);
        consumer.changeInvisibleDuration(message, LONG);
        assertSilent(consumer, now() + 2 * SHORT.toMillis());
        consumer.ack(message);
        return describe(message);
    }

    public Object expiredHandleAcknowledgesNothing() throws Exception {
        create("NORMAL", 1);
        send(List.of("order"));
        var consumer = simpleConsumer();
        var expired = receive(consumer, 1, SHORT).get(0);
        var current = receive(consumer, 1, LONG).get(0);
        // RocketMQ can redeliver up to a second before the proxy regards the handle as expired.
        Thread.sleep(TIMER_TOLERANCE_MS);
        var failure = failureOf(() -> {
            consumer.ack(expired);
            return null;
        });
        consumer.changeInvisibleDuration(current, Duration.ofSeconds(1));
        return expect("40013 3", failure + " " + consume(consumer, 1).get(0).getDeliveryAttempt());
    }

    public Object lockOutlivesItsConsumer() throws Exception {
        create("NORMAL", 1);
        send(List.of("order"));
        var first = simpleConsumer();
        var message = receive(first, 1, LONG).get(0);
        first.close();
        var second = simpleConsumer();
        assertSilent(second, 0);
        second.changeInvisibleDuration(message, Duration.ofSeconds(1));
        return expect(2, consume(second, 1).get(0).getDeliveryAttempt());
    }

    public Object longPollWaitsAndEndsWithTheFirstMessage() throws Exception {
        create("NORMAL", 4);
        var consumer = simpleConsumer();
        long startMs = now();
        assertSilent(consumer, 0);
        assertTrue(now() - startMs >= 4000, "an empty poll ended after " + (now() - startMs) + " ms");
        var latencies = new ArrayList<Long>();
        for (var body : numbers(0, 5)) {
            var poll = consumer.receiveAsync(32, LONG);
            Thread.sleep(1000);
            send(List.of(body));
            long sentMs = now();
            assertEquals(List.of(body), bodies(poll.get()));
            latencies.add(now() - sentMs);
        }
        System.out.println("latencies of long polls in ms: " + latencies);
        return expect(true, sorted(latencies).get(2) < 1000);
    }

    public Object tagFilterSelectsMessages() throws Exception {
        return expect(List.of("0", "2", "3", "5"), filtered(new FilterExpression("a || c"), 4));
    }

    public Object sqlFilterSelectsMessages() throws Exception {
        var filter = new FilterExpression("amount > 1 AND TAGS <> 'c'", FilterExpressionType.SQL92);
        return expect(List.of("3", "4"), filtered(filter, 2));
    }

    public Object invalidSqlFilterFailsTheReceive() throws Exception {
        create("NORMAL", 1);
        var consumer = simpleConsumer(configuration(), group, topic, new FilterExpression("amount >", FilterExpressionType.SQL92));
        return failureOf(() -> consumer.receive(1, LONG));
    }

    public Object fifoMessageWaitsForItsPredecessor() throws Exception {
        createTopic(topic, "FIFO", 2);
        createGroup(group, settings -> settings.setConsumeMessageOrderly(true));
        for (var body : List.of("first", "second")) {
            producer.send(message(body).setMessageGroup("order-7").build());
        }
        var consumer = simpleConsumer();
        var first = receive(consumer, 1, LONG).get(0);
        assertSilent(consumer, 0);
        consumer.changeInvisibleDuration(first, Duration.ofSeconds(1));
        var received = List.of(first, consume(consumer, 1).get(0), consume(consumer, 1).get(0));
        assertEquals(List.of("first", "first", "second"), bodies(received));
        return received.stream().map(GrpcSuite::describe).toList();
    }

    public Object messageBeyondTheRetryLimitBecomesDeadLetter() throws Exception {
        createTopic(topic, "NORMAL", 1);
        createGroup(group, settings -> settings.setRetryMaxTimes(1));
        send(List.of("poison"));
        var consumer = simpleConsumer();
        for (int attempt = 1; attempt <= 2; attempt++) {
            var message = receive(consumer, 1, LONG).get(0);
            assertEquals(attempt, message.getDeliveryAttempt());
            consumer.changeInvisibleDuration(message, Duration.ofSeconds(1));
        }
        // The proxy forwards the message during a receive.
        eventually("the dead-letter topic", () -> {
            assertSilent(consumer, 0);
            return ADMIN.examineTopicRouteInfo("%DLQ%" + group);
        });
        return expect("poison", body(deadLetter()));
    }

    private List<String> filtered(FilterExpression filter, int count) throws Exception {
        create("NORMAL", 2);
        for (int number = 0; number < 6; number++) {
            producer.send(message("" + number).setTag("" + "abc".charAt(number % 3)).addProperty("amount", "" + number).build());
        }
        var consumer = simpleConsumer(configuration(), group, topic, filter);
        var received = sorted(bodies(consume(consumer, count)));
        assertSilent(consumer, 0);
        return received;
    }
}
