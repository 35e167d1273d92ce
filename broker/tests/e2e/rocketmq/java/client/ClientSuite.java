import java.nio.charset.StandardCharsets;
import java.util.Comparator;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragely;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageAccessor;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;
import org.apache.rocketmq.remoting.RPCHook;
import org.apache.rocketmq.tools.admin.DefaultMQAdminExt;

/** Runs the scenarios of rocketmq-client, whose source compiles against both 4.9 and 5.x. Each has its own names. */
public class ClientSuite extends RocketMqScenarios {
    static final String USER = System.getProperty("suite.user");
    static final RPCHook SIGNER = USER == null ? null : signer(System.getProperty("suite.secret"));
    static final DefaultMQAdminExt ADMIN = new DefaultMQAdminExt(SIGNER, TIMEOUT_MS);
    static final DefaultMQProducer PRODUCER = new DefaultMQProducer(PREFIX, SIGNER);
    private static final AtomicInteger NAMES = new AtomicInteger();

    final String topic = PREFIX + "-" + NAMES.incrementAndGet();
    final String group = topic + "-group";
    final BlockingQueue<MessageExt> inbox = new LinkedBlockingQueue<>();

    public static void main(String[] arguments) throws Exception {
        ADMIN.start();
        eventually("the name server", ADMIN::examineBrokerClusterInfo);
        start(PRODUCER);
        runAll(Retries.class, Transactions.class, PushConsumers.class, PullConsumers.class,
                Producers.class, Operations.class);
    }

    static RPCHook signer(String secret) {
        return new AclClientRPCHook(new SessionCredentials(USER == null ? "anonymous" : USER, secret));
    }

    /** Starts a producer without retries, which would hide errors. */
    static <T extends DefaultMQProducer> T start(T producer) throws Exception {
        producer.setSendMsgTimeout(TIMEOUT_MS);
        producer.setMqClientApiTimeout(TIMEOUT_MS);
        producer.setRetryTimesWhenSendFailed(0);
        producer.setRetryTimesWhenSendAsyncFailed(0);
        producer.start();
        return producer;
    }

    List<MessageQueue> createTopic(int queues) throws Exception {
        for (var broker : ADMIN.examineBrokerClusterInfo().getBrokerAddrTable().values()) {
            ADMIN.createAndUpdateTopicConfig(broker.selectBrokerAddr(), new TopicConfig(topic, queues, queues, 6));
        }
        return queuesOf(topic);
    }

    static List<MessageQueue> queuesOf(String topic) throws Exception {
        return sorted(eventually("the route of " + topic, () -> PRODUCER.fetchPublishMessageQueues(topic)));
    }

    /** Returns a message whose {@code properties} alternate between names and values. */
    Message message(String body, Object... properties) {
        var message = new Message(topic, body.getBytes(StandardCharsets.UTF_8));
        for (int i = 0; i < properties.length; i += 2) {
            MessageAccessor.putProperty(message, properties[i].toString(), properties[i + 1].toString());
        }
        return message;
    }

    SendResult send(String body, Object... properties) throws Exception {
        var result = PRODUCER.send(message(body, properties));
        assertEquals(SendStatus.SEND_OK, result.getSendStatus());
        return result;
    }

    void sendAll(List<String> bodies) throws Exception {
        for (var body : bodies) {
            send(body);
        }
    }

    /** Returns a push consumer that adds messages to {@code received} once it is started. */
    static DefaultMQPushConsumer consumer(String group, String topic, BlockingQueue<MessageExt> received)
            throws Exception {
        var consumer = new DefaultMQPushConsumer(group, SIGNER, new AllocateMessageQueueAveragely());
        consumer.setMqClientApiTimeout(TIMEOUT_MS);
        // With the default, Apache RocketMQ skips a queue's first message if it arrives while the consumer starts.
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.setConsumeThreadMin(4);
        consumer.setAwaitTerminationMillisWhenShutdown(TIMEOUT_MS);
        consumer.subscribe(topic, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            received.addAll(messages);
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        return consumer;
    }

    DefaultMQPushConsumer consumer() throws Exception {
        return consumer(group, topic, inbox);
    }

    /** Reads a topic, which must have exactly {@code count} messages, with a new group. */
    static List<MessageExt> readAll(String topic, int count) throws Exception {
        queuesOf(topic);
        var received = new LinkedBlockingQueue<MessageExt>();
        var consumer = consumer(PREFIX + "-reader-" + NAMES.incrementAndGet(), topic, received);
        consumer.start();
        var messages = takeExactly(received, count);
        consumer.shutdown();
        messages.sort(Comparator.comparing(MessageExt::getQueueId).thenComparing(MessageExt::getQueueOffset));
        return messages;
    }

    void awaitAssignment(DefaultMQPushConsumer consumer, int count) throws Exception {
        var queues = consumer.getDefaultMQPushConsumerImpl().getRebalanceImpl().getProcessQueueTable().keySet();
        eventually(count + " queues",
                () -> queues.stream().filter(queue -> queue.getTopic().equals(topic)).count() == count);
    }

    void awaitCommitted(long total) throws Exception {
        eventually("committed offsets that add up to " + total, () -> {
            var offsets = ADMIN.examineConsumeStats(group, topic).getOffsetTable().values();
            return offsets.stream().mapToLong(queue -> queue.getConsumerOffset()).sum() == total;
        });
    }

    /** Asserts that exactly these bodies arrive in {@link #inbox}, in any order. */
    void assertReceives(List<String> expected) throws Exception {
        assertEquals(sorted(expected), sorted(bodies(takeExactly(inbox, expected.size()))));
    }

    static String body(Message message) {
        return new String(message.getBody(), StandardCharsets.UTF_8);
    }

    static List<String> bodies(List<MessageExt> messages) {
        return messages.stream().map(ClientSuite::body).toList();
    }
}
