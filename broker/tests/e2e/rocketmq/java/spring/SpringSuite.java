import java.util.List;
import java.util.Map;
import java.util.concurrent.LinkedBlockingQueue;
import org.apache.rocketmq.client.producer.SendCallback;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.spring.core.RocketMQLocalRequestCallback;
import org.apache.rocketmq.spring.core.RocketMQLocalTransactionState;
import org.apache.rocketmq.spring.core.RocketMQTemplate;
import org.springframework.boot.SpringApplication;
import org.springframework.messaging.Message;
import org.springframework.messaging.support.MessageBuilder;

/** Sends with RocketMQTemplate to the listeners of {@link Application}. */
public class SpringSuite extends RocketMqScenarios {
    private static RocketMQTemplate template;

    public static void main(String[] arguments) throws Exception {
        template = SpringApplication.run(Application.class, arguments).getBean(RocketMQTemplate.class);
        runAll(SpringSuite.class);
    }

    public void everyKindOfSendArrives() throws Exception {
        var results = new LinkedBlockingQueue<Object>();
        template.syncSend(topic("plain"), "synchronous");
        template.sendOneWay(topic("plain"), "one-way");
        template.syncSend(topic("plain"), List.of(message("batch 1", "KEYS", "a"), message("batch 2", "KEYS", "b")));
        template.asyncSend(topic("plain"), "asynchronous", new SendCallback() {
            @Override
            public void onSuccess(SendResult result) {
                results.add(result.getSendStatus());
            }

            @Override
            public void onException(Throwable failure) {
                results.add(failure);
            }
        });
        assertEquals(List.of(SendStatus.SEND_OK), take(results, 1));
        assertReceives("plain", "asynchronous", "batch 1", "batch 2", "one-way", "synchronous");
    }

    public void delaysAreHonored() throws Exception {
        template.syncSend(topic("delayed"), "immediate");
        assertReceives("delayed", "immediate");
        long due = now() + 5000;
        template.syncSend(topic("delayed"), message("level", "KEYS", "a"), TIMEOUT_MS, 2);
        template.syncSendDelayTimeSeconds(topic("delayed"), "seconds", 5);
        template.syncSendDelayTimeMills(topic("delayed"), "milliseconds", 5000);
        template.syncSendDeliverTimeMills(topic("delayed"), "time", due);
        eventually("a delivery", Application.inbox("delayed")::peek);
        assertNotBefore(due);
        assertReceives("delayed", "level", "milliseconds", "seconds", "time");
    }

    public void transactionsAreDecidedLocallyOrByCheckBack() throws Exception {
        for (var decision : List.of(RocketMQLocalTransactionState.ROLLBACK, RocketMQLocalTransactionState.COMMIT)) {
            var decided = message("local " + decision, "check", "UNKNOWN");
            template.sendMessageInTransaction(topic("decided"), decided, decision);
            var undecided = message("checked " + decision, "check", decision.name());
            template.sendMessageInTransaction(topic("decided"), undecided, RocketMQLocalTransactionState.UNKNOWN);
        }
        assertReceives("decided", "checked COMMIT", "local COMMIT");
    }

    /** The starter has client 5.3.2, whose synchronous request stops waiting as soon as it is sent. */
    public void requestGetsItsReply() throws Exception {
        var replies = new LinkedBlockingQueue<Object>();
        template.sendAndReceive(topic("asked"), "request", new RocketMQLocalRequestCallback<String>() {
            @Override
            public void onSuccess(String reply) {
                if (reply != null) replies.add(reply);
            }

            @Override
            public void onException(Throwable failure) {
                replies.add(failure);
            }
        }, TIMEOUT_MS);
        assertEquals(List.of("reply to request"), take(replies, 1));
    }

    public void tagsFilter() throws Exception {
        List.of("new", "paid", "sent").forEach(tag -> template.convertAndSend(topic("tagged:" + tag), tag));
        assertReceives("tagged", "paid", "sent");
    }

    public void sqlFilters() throws Exception {
        template.send(topic("sql"), message("small", "amount", 9));
        template.send(topic("sql"), message("large", "amount", 11));
        assertReceives("sql", "large");
    }

    public void hashKeyKeepsOrder() throws Exception {
        numbers(0, 50).forEach(payload -> template.syncSendOrderly(topic("orderly"), payload, "order-1"));
        assertEquals(numbers(0, 50), takeExactly(Application.inbox("orderly"), 50));
    }

    /** The listener starts at the end of the topic, at an unknown time. */
    public void broadcastArrives() throws Exception {
        assertEquals("news", eventually("a broadcast", () -> {
            template.syncSend(topic("broadcast"), "news");
            return Application.inbox("broadcast").poll();
        }));
    }

    public void exceptionsLeadToDeadLetter() throws Exception {
        template.syncSend(topic("failing"), "poison");
        assertReceives("dead", "poison");
        assertReceives("failing", "attempt 0", "attempt 1", "attempt 2");
    }

    public void templateReceivesObject() throws Exception {
        var order = Map.of("id", "order-1", "amount", 12);
        template.convertAndSend(topic("pulled"), order);
        assertEquals(List.of(order), template.receive(Map.class, TIMEOUT_MS));
    }

    private static String topic(String name) {
        return PREFIX + "-" + name;
    }

    private static Message<String> message(String payload, String header, Object value) {
        return MessageBuilder.withPayload(payload).setHeader(header, value).build();
    }

    private static void assertReceives(String inbox, String... sortedPayloads) throws Exception {
        assertEquals(List.of(sortedPayloads), sorted(takeExactly(Application.inbox(inbox), sortedPayloads.length)));
    }
}
