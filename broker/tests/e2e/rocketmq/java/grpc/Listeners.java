import java.util.List;
import java.util.concurrent.LinkedBlockingQueue;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;

/** PushConsumer. */
class Listeners extends GrpcSuite {
    private final LinkedBlockingQueue<String> deliveries = new LinkedBlockingQueue<>();

    public Object pushConsumersReceiveEachMessageOnce() throws Exception {
        create("NORMAL", 4);
        for (int consumers = 0; consumers < 2; consumers++) {
            pushConsumer(message -> {
                deliveries.add(body(message));
                return ConsumeResult.SUCCESS;
            });
        }
        send(numbers(0, 50));
        assertEquals(numbers(0, 50), sorted(takeExactly(deliveries, 50)));
        return "50 messages";
    }

    public Object fifoListenerKeepsTheOrderDespiteFailures() throws Exception {
        createTopic(topic, "FIFO", 2);
        createGroup(group, settings -> settings.setConsumeMessageOrderly(true));
        var keys = List.of("a", "b", "c");
        for (var number : numbers(0, 8)) {
            for (var key : keys) {
                producer.send(message(key + number).setMessageGroup(key).build());
            }
        }
        pushConsumer(message -> {
            if (body(message).endsWith("3") && message.getDeliveryAttempt() == 1) {
                return ConsumeResult.FAILURE;
            }
            deliveries.add(body(message));
            return ConsumeResult.SUCCESS;
        });
        var received = takeExactly(deliveries, 24);
        for (var key : keys) {
            assertEquals(numbers(0, 8), received.stream().filter(body -> body.startsWith(key)).map(body -> body.substring(1)).toList());
        }
        return "in order";
    }

    public Object failingMessageIsRetriedAndBecomesDeadLetter() throws Exception {
        createTopic(topic, "NORMAL", 1);
        createGroup(group, settings -> settings.setRetryMaxTimes(2));
        var receipt = producer.send(message("poison").setTag("paid").setKeys("a").addProperty("region", "south").build());
        rejectPoison();
        assertEquals(List.of("poison 1", "poison 2", "poison 3"), take(deliveries, 3));
        var dead = deadLetter();
        assertEquals(receipt.getMessageId(), dead.getMessageId());
        assertEquals(null, deliveries.poll());
        return describeContent(dead);
    }

    public Object fifoDeadLetterUnblocksItsMessageGroup() throws Exception {
        createTopic(topic, "FIFO", 1);
        createGroup(group, settings -> {
            settings.setConsumeMessageOrderly(true);
            settings.setRetryMaxTimes(2);
        });
        for (var body : List.of("poison", "next")) {
            producer.send(message(body).setMessageGroup("order-7").build());
        }
        rejectPoison();
        assertEquals(List.of("poison 1", "poison 2", "poison 3", "next 1"), takeExactly(deliveries, 4));
        return describeContent(deadLetter());
    }

    private void rejectPoison() throws Exception {
        pushConsumer(message -> {
            deliveries.add(body(message) + " " + message.getDeliveryAttempt());
            return body(message).equals("poison") ? ConsumeResult.FAILURE : ConsumeResult.SUCCESS;
        });
    }
}
