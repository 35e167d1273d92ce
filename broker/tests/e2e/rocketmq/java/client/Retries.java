import java.util.List;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.message.MessageExt;

/** Failed messages and dead letters. */
class Retries extends ClientSuite {
    public void sixteenRetriesPrecedeDeadLetter() throws Exception {
        createTopic(1);
        var sent = send("poison", "TAGS", "paid", "city", "Oslo");
        failingConsumer(1).start();
        for (int attempt = 0; attempt <= 16; attempt++) {
            var received = take(inbox, 1).get(0);
            assertEquals(attempt, received.getReconsumeTimes());
            assertEquals(List.of(topic, sent.getMsgId(), "paid"),
                    List.of(received.getTopic(), received.getMsgId(), received.getTags()));
        }
        var dead = deadLetter();
        assertEquals(List.of("Oslo", sent.getMsgId()), List.of(dead.getProperty("city"), dead.getMsgId()));
        assertReceives(List.of());
    }

    public void firstRetryWaitsTenSecondsAndLimitApplies() throws Exception {
        createTopic(1);
        var consumer = failingConsumer(0);
        consumer.setMaxReconsumeTimes(1);
        consumer.start();
        long start = now();
        send("poison");
        assertTrue(take(inbox, 2).get(1).getStoreTimestamp() >= start + 10_000, "the retry was early");
        deadLetter();
        assertReceives(List.of());
    }

    public void negativeLevelSkipsRetries() throws Exception {
        createTopic(1);
        send("poison", "DELAY", 1);
        failingConsumer(-1).start();
        deadLetter();
        assertReceives(List.of("poison"));
    }

    public void orderlyConsumerRetriesInPlace() throws Exception {
        createTopic(1);
        sendAll(List.of("before", "poison", "after"));
        var consumer = consumer();
        consumer.setMaxReconsumeTimes(2);
        consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
            inbox.addAll(messages);
            boolean fails = body(messages.get(0)).equals("poison");
            return fails ? ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT : ConsumeOrderlyStatus.SUCCESS;
        });
        consumer.start();
        assertEquals(List.of("before", "poison", "poison", "poison", "after"), bodies(take(inbox, 5)));
        deadLetter();
        assertReceives(List.of());
    }

    public void namespaceAppliesToTopicsAndRetries() throws Exception {
        var producer = new DefaultMQProducer(group, SIGNER);
        producer.setNamespace("tenant");
        start(producer).send(message("poison"));
        queuesOf("tenant%" + topic);
        createTopic(1);
        send("outside the namespace");
        var consumer = failingConsumer(1);
        consumer.unsubscribe(topic);
        consumer.setNamespace("tenant");
        consumer.subscribe(topic, "*");
        consumer.setMaxReconsumeTimes(1);
        consumer.start();
        assertEquals(List.of("poison"), bodies(readAll("%DLQ%tenant%" + group, 1)));
        assertReceives(List.of("poison", "poison"));
    }

    private DefaultMQPushConsumer failingConsumer(int delayLevel) throws Exception {
        var consumer = consumer();
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            inbox.addAll(messages);
            context.setDelayLevelWhenNextConsume(delayLevel);
            return ConsumeConcurrentlyStatus.RECONSUME_LATER;
        });
        return consumer;
    }

    private MessageExt deadLetter() throws Exception {
        var dead = readAll("%DLQ%" + group, 1).get(0);
        assertEquals(List.of("poison", topic), List.of(body(dead), dead.getProperty("RETRY_TOPIC")));
        return dead;
    }
}
