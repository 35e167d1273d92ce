import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.LinkedBlockingQueue;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.MessageConst;
import org.apache.rocketmq.common.message.MessageRequestMode;

/** Remoting consumers, which connect to the broker directly. */
class Remoting extends GrpcSuite {
    public Object groupKeepsItsPositionBetweenPullAndGrpc() throws Exception {
        create("NORMAL", 2);
        send(numbers(0, 6));
        assertEquals(numbers(0, 6), pull(6));
        send(numbers(6, 12));
        awaitLag(6);
        var consumer = simpleConsumer();
        assertEquals(numbers(6, 12), sorted(bodies(consume(consumer, 6))));
        consumer.close();
        awaitLag(0);
        send(numbers(12, 18));
        assertEquals(numbers(12, 18), pull(6));
        awaitLag(0);
        send(numbers(18, 24));
        return expect(numbers(18, 24), sorted(bodies(consume(simpleConsumer(), 6))));
    }

    public Object remotingConsumerPopsAndRetries() throws Exception {
        create("NORMAL", 4);
        // The request of `mqadmin setConsumeMode`.
        ADMIN.setMessageRequestMode(BROKER, topic, group, MessageRequestMode.POP, 0, 30_000);
        send(numbers(0, 4));
        var deliveries = new LinkedBlockingQueue<String>();
        var consumer = new DefaultMQPushConsumer(group, SIGNER);
        consumer.setInstanceName(group);
        consumer.setClientRebalance(false);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe(topic, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            var message = messages.get(0);
            boolean isPopped = message.getProperty(MessageConst.PROPERTY_POP_CK) != null && message.getTopic().equals(topic);
            var delivery = new String(message.getBody(), UTF_8) + (isPopped ? " popped " : " pulled ") + message.getReconsumeTimes();
            deliveries.add(delivery);
            return delivery.equals("0002 popped 0") ? ConsumeConcurrentlyStatus.RECONSUME_LATER : ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        closeLater(consumer::shutdown);
        var expected = List.of("0000 popped 0", "0001 popped 0", "0002 popped 0", "0002 popped 1", "0003 popped 0");
        return expect(expected, sorted(takeExactly(deliveries, 5)));
    }

    /** Reads at least {@code count} messages with a new pull consumer, and commits them. */
    private List<String> pull(int count) throws Exception {
        var consumer = new DefaultLitePullConsumer(group, SIGNER);
        consumer.setInstanceName(group + now());
        consumer.setAutoCommit(false);
        consumer.start();
        consumer.assign(consumer.fetchMessageQueues(topic));
        var received = new ArrayList<String>();
        eventually(count + " pulled messages", () -> {
            consumer.poll(1000).forEach(message -> received.add(new String(message.getBody(), UTF_8)));
            return received.size() >= count;
        });
        consumer.commit();
        consumer.shutdown();
        return sorted(received);
    }

    private void awaitLag(long messages) throws Exception {
        eventually("a lag of " + messages, () -> ADMIN.examineConsumeStats(group, topic).computeTotalDiff() == messages);
    }
}
