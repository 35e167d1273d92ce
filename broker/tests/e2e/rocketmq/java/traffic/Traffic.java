import java.io.PrintStream;
import java.util.Base64;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.BooleanSupplier;
import java.util.function.Predicate;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.impl.MQClientManager;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.client.utils.MessageUtil;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageAccessor;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;
import org.apache.rocketmq.common.message.MessageRequestMode;
import org.apache.rocketmq.remoting.RPCHook;
import org.apache.rocketmq.remoting.protocol.RemotingCommand;
import org.apache.rocketmq.remoting.protocol.body.LockBatchRequestBody;
import org.apache.rocketmq.remoting.protocol.subscription.SubscriptionGroupConfig;
import org.apache.rocketmq.tools.admin.DefaultMQAdminExt;

/**
 * Uses the features of a broker, and writes each frame that it receives to the file in the first argument. A line has
 * the request code, the name of the step and the frame in Base64. A failed step is not an error, only a difference.
 */
public class Traffic implements RPCHook {
    private static final String TOPIC = "orders", GROUP = "billing", POP_GROUP = "shipping", CLUSTER = "DefaultCluster";
    private static final long TIMEOUT_MS = 30_000;
    /** The requests that a broker sends: check-backs, notifications, resets and replies. */
    private static final Set<Integer> PUSHED = Set.of(39, 40, 220, 326);

    private record Step(String name, int code) {}

    private interface Action {
        void run() throws Exception;
    }

    private final PrintStream out;
    private final TransactionMQProducer producer = new TransactionMQProducer("shop", this);
    private final DefaultMQAdminExt admin = new DefaultMQAdminExt(this, TIMEOUT_MS);
    private final Set<String> received = ConcurrentHashMap.newKeySet();
    private volatile Step step = new Step("", 0);
    private String broker, offsetId;

    private Traffic(PrintStream out) {
        this.out = out;
    }

    public static void main(String[] arguments) {
        try {
            var traffic = new Traffic(new PrintStream(arguments[0]));
            traffic.start();
            traffic.send();
            traffic.consume();
            traffic.pop();
            traffic.inspect();
            traffic.delete();
            synchronized (traffic.out) {
                traffic.out.flush();
                Runtime.getRuntime().halt(0);
            }
        } catch (Exception failure) {
            failure.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
    }

    @Override
    public void doBeforeRequest(String address, RemotingCommand request) {
        if (PUSHED.contains(request.getCode())) {
            write(request.getCode(), "-", request);
        }
    }

    @Override
    public void doAfterResponse(String address, RemotingCommand request, RemotingCommand response) {
        var current = step;
        if (response != null && !PUSHED.contains(request.getCode())) {
            write(request.getCode(), current.code == request.getCode() ? current.name : "-", response);
        }
    }

    private void write(int code, String name, RemotingCommand frame) {
        out.println(code + " " + name + " " + Base64.getEncoder().encodeToString(frame.encode().array()));
    }

    /** Runs an action, and gives a name to the responses to its requests with this code. */
    private void step(String name, int code, Action action) {
        step = new Step(name, code);
        try {
            action.run();
        } catch (Exception failure) {
            System.out.println(name + ": " + failure.toString().lines().findFirst().orElse(""));
        }
        step = new Step("", 0);
    }

    private void start() throws Exception {
        admin.start();
        await(() -> hasRoute("TBW102"));
        broker = admin.examineBrokerClusterInfo().getBrokerAddrTable().get("broker-a").selectBrokerAddr();
        step("create-topic", 17, () -> admin.createAndUpdateTopicConfig(broker, new TopicConfig(TOPIC, 1, 1, 6)));
        for (var name : List.of(GROUP, POP_GROUP)) {
            var group = new SubscriptionGroupConfig();
            group.setGroupName(name);
            step("create-group", 200, () -> admin.createAndUpdateSubscriptionGroupConfig(broker, group));
        }
        producer.setSendMsgTimeout((int) TIMEOUT_MS);
        producer.setTransactionListener(new TransactionListener() {
            @Override
            public LocalTransactionState executeLocalTransaction(Message message, Object decision) {
                return (LocalTransactionState) decision;
            }

            @Override
            public LocalTransactionState checkLocalTransaction(MessageExt message) {
                return LocalTransactionState.COMMIT_MESSAGE;
            }
        });
        producer.start();
        await(() -> hasRoute(TOPIC));
    }

    private void send() {
        step("plain", 310, () -> offsetId = producer.send(message("plain")).getOffsetMsgId());
        MQClientManager.getInstance().getOrCreateMQClientInstance(producer).sendHeartbeatToAllBrokerWithLock();
        step("batch", 320, () -> producer.send(List.of(message("batch"), message("batch"))));
        var compressed = message("compressed");
        compressed.setBody(new byte[10_000]);
        step("compressed", 310, () -> producer.send(compressed));
        step("rejected", 310, () -> producer.send(message("rejected")));
        step("level", 310, () -> producer.send(message("level", "DELAY", "1")));
        step("timer", 310, () -> producer.send(message("timer", "TIMER_DELAY_SEC", "2")));
        step("forwarded", 310, () -> producer.send(message("forwarded", "POP_CK", "0 0", "CLUSTER", "other")));
        var commit = LocalTransactionState.COMMIT_MESSAGE;
        step("half", 310, () -> producer.sendMessageInTransaction(message("committed"), commit));
        step("half", 310, () -> producer.sendMessageInTransaction(message("rejected-half"), commit));
        step("half", 310, () -> producer.sendMessageInTransaction(message("checked"), LocalTransactionState.UNKNOW));
        step("recall", 370, () -> {
            var sent = producer.send(message("recalled", "TIMER_DELAY_SEC", "600"));
            producer.recallMessage(TOPIC, sent.getRecallHandle());
        });
    }

    private void consume() throws Exception {
        startConsumer(GROUP, TOPIC, true, message -> !message.getKeys().startsWith("rejected"));
        await(() -> hasRoute("%DLQ%" + GROUP));
        startConsumer("operators", "%DLQ%" + GROUP, true, message -> true);
        await(() -> received.containsAll(List.of("operators rejected 2", "operators rejected-half 2")));
        await(() -> received.containsAll(List.of("billing checked 0", "billing timer 0")));
        step("reply", 325, () -> {
            producer.request(message("request"), TIMEOUT_MS);
            await(() -> received.contains("reply"));
        });
        var orphan = message("orphan", "MSG_TYPE", "reply", "REPLY_TO_CLIENT", "gone", "CORRELATION_ID", "1");
        orphan.setTopic(CLUSTER + "_REPLY_TOPIC");
        step("reply-without-requester", 325, () -> producer.send(orphan));
    }

    private void pop() throws Exception {
        step("request-mode", 401, () -> {
            admin.setMessageRequestMode(broker, TOPIC, POP_GROUP, MessageRequestMode.POP, 0, TIMEOUT_MS);
            startConsumer(POP_GROUP, TOPIC, false,
                    each -> !each.getKeys().equals("rejected") || each.getReconsumeTimes() > 0);
            await(() -> received.contains("shipping rejected 1"));
        });
    }

    private void inspect() {
        var queue = new MessageQueue(TOPIC, "broker-a", 0);
        var api = MQClientManager.getInstance().getOrCreateMQClientInstance(producer).getMQClientAPIImpl();
        var lock = new LockBatchRequestBody();
        lock.setConsumerGroup("orderly");
        lock.setClientId("client");
        lock.setMqSet(Set.of(queue));
        step("lock", 41, () -> api.lockBatchMQ(broker, lock, TIMEOUT_MS));
        step("by-key", 12, () -> admin.queryMessage(TOPIC, "plain", 1, 0, Long.MAX_VALUE));
        step("by-unknown-key", 12, () -> admin.queryMessage(TOPIC, "unknown", 1, 0, Long.MAX_VALUE));
        step("by-id", 33, () -> admin.viewMessage(TOPIC, offsetId));
        step("by-time", 29, () -> admin.searchOffset(queue, 0));
        step("max-offset", 30, () -> admin.maxOffset(queue));
        step("min-offset", 31, () -> admin.minOffset(queue));
        step("first-time", 32, () -> admin.earliestMsgStoreTime(queue));
        step("commit", 15, () -> admin.updateConsumeOffset(broker, "operators", queue, 1));
        step("topics", 206, admin::fetchAllTopicList);
        step("cluster-topics", 224, () -> admin.fetchTopicsByCLuster(CLUSTER));
        step("topic-configs", 21, () -> admin.getAllTopicConfig(broker, TIMEOUT_MS));
        step("topic-config", 351, () -> admin.examineTopicConfig(broker, TOPIC));
        step("topic-status", 202, () -> admin.examineTopicStats(TOPIC));
        step("group-configs", 201, () -> admin.getAllSubscriptionGroup(broker, TIMEOUT_MS));
        step("group-config", 352, () -> api.getSubscriptionGroupConfig(broker, GROUP, TIMEOUT_MS));
        step("connections", 203, () -> admin.examineConsumerConnectionInfo(GROUP));
        step("no-connections", 203, () -> api.getConsumerConnectionList(broker, "unknown", TIMEOUT_MS));
        step("progress", 208, () -> admin.examineConsumeStats(GROUP));
        step("groups-of-topic", 300, () -> admin.queryTopicConsumeByWho(TOPIC));
        step("runtime", 28, () -> admin.fetchBrokerRuntimeStats(broker));
        step("reset", 222, () -> admin.resetOffsetByTimestamp(TOPIC, GROUP, System.currentTimeMillis(), true));
    }

    private void delete() {
        step("delete-group", 207, () -> admin.deleteSubscriptionGroup(broker, "unused", true));
        step("delete-topic", 215, () -> admin.deleteTopicInBroker(Set.of(broker), TOPIC));
        step("delete-route", 216, () -> admin.deleteTopicInNameServer(Set.of(admin.getNamesrvAddr()), TOPIC));
    }

    private void startConsumer(String group, String topic, boolean pulls, Predicate<MessageExt> accepts)
            throws Exception {
        var consumer = new DefaultMQPushConsumer(group, this);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.setClientRebalance(pulls);
        consumer.setMaxReconsumeTimes(1);
        consumer.subscribe(topic, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            var message = messages.get(0);
            received.add(group + " " + message.getKeys() + " " + message.getReconsumeTimes());
            if (pulls && message.getKeys().equals("request")) {
                try {
                    producer.send(MessageUtil.createReplyMessage(message, "42".getBytes()));
                    received.add("reply");
                } catch (Exception failure) {
                    System.out.println("reply: " + failure.toString().lines().findFirst().orElse(""));
                }
            }
            context.setDelayLevelWhenNextConsume(1);
            return accepts.test(message) ? ConsumeConcurrentlyStatus.CONSUME_SUCCESS
                    : ConsumeConcurrentlyStatus.RECONSUME_LATER;
        });
        consumer.start();
    }

    private boolean hasRoute(String topic) {
        try {
            return admin.examineTopicRouteInfo(topic) != null;
        } catch (Exception missing) {
            return false;
        }
    }

    /** Returns a message whose key is {@code kind}, with properties that are given as names and values in turn. */
    private static Message message(String kind, String... properties) {
        var message = new Message(TOPIC, "tag", kind, 7, kind.getBytes(), true);
        for (int index = 0; index < properties.length; index += 2) {
            MessageAccessor.putProperty(message, properties[index], properties[index + 1]);
        }
        return message;
    }

    private static void await(BooleanSupplier condition) throws Exception {
        for (long end = System.currentTimeMillis() + 4 * TIMEOUT_MS; !condition.getAsBoolean(); Thread.sleep(100)) {
            if (System.currentTimeMillis() > end) {
                throw new IllegalStateException("timed out while waiting for the broker");
            }
        }
    }
}
