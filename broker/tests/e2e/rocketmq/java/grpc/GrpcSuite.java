import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;
import java.util.regex.Pattern;
import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.StaticSessionCredentialsProvider;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.MessageListener;
import org.apache.rocketmq.client.apis.consumer.SimpleConsumer;
import org.apache.rocketmq.client.apis.message.MessageBuilder;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.apis.producer.Producer;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.remoting.RPCHook;
import org.apache.rocketmq.remoting.protocol.subscription.CustomizedRetryPolicy;
import org.apache.rocketmq.remoting.protocol.subscription.SubscriptionGroupConfig;
import org.apache.rocketmq.tools.admin.DefaultMQAdminExt;

/** Runs the scenarios of rocketmq-client-java. Each has the unused names {@code topic} and {@code group}. */
public abstract class GrpcSuite extends RocketMqScenarios {
    static final ClientServiceProvider SDK = ClientServiceProvider.loadService();
    /** These are null without security. USER may use all names that start with PREFIX. */
    static final String USER = System.getProperty("suite.user"), SECRET = System.getProperty("suite.secret");
    static final RPCHook SIGNER = USER == null ? null : new AclClientRPCHook(new SessionCredentials("admin", SECRET));
    /** The shortest invisible duration that the proxy accepts in a receive, and one that no scenario outlasts. */
    static final Duration SHORT = Duration.ofSeconds(10), LONG = Duration.ofMinutes(10);
    static final DefaultMQAdminExt ADMIN = new DefaultMQAdminExt(SIGNER, 30_000);
    static final String BROKER = System.getProperty("suite.broker");
    private static final AtomicInteger INSTANCES = new AtomicInteger();
    /** The SDK would otherwise start several threads and a connection for each scenario's producer. */
    static Producer producer;

    final String topic = PREFIX + "-" + INSTANCES.incrementAndGet(), group = topic + "-group";

    public static void main(String[] arguments) throws Exception {
        ADMIN.start();
        producer = SDK.newProducerBuilder().setClientConfiguration(configuration()).build();
        var classes = new ArrayList<Class<?>>(List.of(Sends.class, Receives.class, Listeners.class, Remoting.class));
        if (USER != null) {
            classes.add(Access.class);
        }
        runAll(classes.toArray(Class[]::new));
    }

    static ClientConfiguration configuration() {
        return configuration(USER, SECRET);
    }

    static ClientConfiguration configuration(String user, String secret) {
        var builder = ClientConfiguration.newBuilder().setEndpoints(System.getProperty("suite.proxy"));
        if (user != null) {
            builder.setCredentialProvider(new StaticSessionCredentialsProvider(user, secret));
        }
        return builder.setRequestTimeout(Duration.ofSeconds(20)).enableSsl(USER != null).build();
    }

    /** Creates the topic, and the group with default settings. */
    void create(String type, int queues) throws Exception {
        createTopic(topic, type, queues);
        createGroup(group, settings -> {});
    }

    /** Sends the request of {@code mqadmin updateTopic -a +message.type=TYPE}. */
    static void createTopic(String name, String type, int queues) throws Exception {
        var settings = new TopicConfig(name, queues, queues);
        settings.setAttributes(new HashMap<>(Map.of("+message.type", type)));
        ADMIN.createAndUpdateTopicConfig(BROKER, settings);
        awaitRoute(name);
    }

    /** The proxy remembers a missing route for 20 s, so no scenario may ask it too early. */
    static void awaitRoute(String name) throws Exception {
        eventually("the route of " + name, () -> ADMIN.examineTopicRouteInfo(name));
        // The proxy may ask another node.
        Thread.sleep(500);
    }

    /** Sends the request of {@code mqadmin updateSubGroup}, with a backoff of one second. */
    static void createGroup(String name, Consumer<SubscriptionGroupConfig> change) throws Exception {
        var backoff = new CustomizedRetryPolicy();
        backoff.setNext(new long[] {1000, 1000, 1000, 1000, 1000});
        var settings = new SubscriptionGroupConfig();
        settings.setGroupName(name);
        settings.getGroupRetryPolicy().setCustomizedRetryPolicy(backoff);
        change.accept(settings);
        ADMIN.createAndUpdateSubscriptionGroupConfig(BROKER, settings);
    }

    MessageBuilder message(String body) {
        return SDK.newMessageBuilder().setTopic(topic).setBody(body.getBytes(UTF_8));
    }

    void send(List<String> bodies) throws Exception {
        for (var body : bodies) {
            producer.send(message(body).build());
        }
    }

    SimpleConsumer simpleConsumer() throws Exception {
        return simpleConsumer(configuration(), group, topic, FilterExpression.SUB_ALL);
    }

    SimpleConsumer simpleConsumer(ClientConfiguration client, String group, String topic, FilterExpression filter) throws Exception {
        var builder = SDK.newSimpleConsumerBuilder().setClientConfiguration(client).setConsumerGroup(group);
        return closeLater(builder.setSubscriptionExpressions(Map.of(topic, filter)).setAwaitDuration(Duration.ofSeconds(5)).build());
    }

    /** The consumer runs until the program ends, because closing it would wait for its long polls. */
    void pushConsumer(MessageListener listener) throws Exception {
        var builder = SDK.newPushConsumerBuilder().setClientConfiguration(configuration()).setConsumerGroup(group);
        builder.setSubscriptionExpressions(Map.of(topic, FilterExpression.SUB_ALL)).setMessageListener(listener).build();
    }

    static List<MessageView> receive(SimpleConsumer consumer, int count, Duration invisible) throws Exception {
        var received = new ArrayList<MessageView>();
        for (long deadline = now() + TIMEOUT_MS; received.size() < count; ) {
            assertTrue(now() < deadline, "received only " + bodies(received) + ", expected " + count + " messages");
            received.addAll(consumer.receive(Math.min(count - received.size(), 32), invisible));
        }
        return received;
    }

    static List<MessageView> consume(SimpleConsumer consumer, int count) throws Exception {
        var received = receive(consumer, count, LONG);
        for (var message : received) {
            consumer.ack(message);
        }
        return received;
    }

    /** Asserts that no message arrives in at least one long poll, and until {@code untilMs}. */
    static void assertSilent(SimpleConsumer consumer, long untilMs) throws Exception {
        do {
            assertEquals(List.of(), bodies(consumer.receive(32, LONG)));
        } while (now() < untilMs);
    }

    /** Returns the first message of the group's dead-letter topic. */
    MessageView deadLetter() throws Exception {
        awaitRoute("%DLQ%" + group);
        createGroup(group + "-audit", settings -> {});
        // A secured proxy learns the rights to a new dead-letter topic with a delay.
        var consumer = eventually("access to the dead letters",
            () -> simpleConsumer(configuration(), group + "-audit", "%DLQ%" + group, FilterExpression.SUB_ALL));
        var message = consume(consumer, 1).get(0);
        assertSilent(consumer, 0);
        return message;
    }

    static String body(MessageView message) {
        return UTF_8.decode(message.getBody()).toString();
    }

    static List<String> bodies(List<MessageView> messages) {
        return messages.stream().map(GrpcSuite::body).toList();
    }

    /** Returns the fields that must be the same with both brokers. */
    static String describe(MessageView message) {
        return describeContent(message) + " attempt=" + message.getDeliveryAttempt();
    }

    /** Omits the attempt, which for RocketMQ's dead letters counts the internal copies of the message. */
    static String describeContent(MessageView message) {
        return "%s tag=%s keys=%s group=%s delayed=%s properties=%s".formatted(
            body(message), message.getTag().orElse(null), sorted(message.getKeys()),
            message.getMessageGroup().orElse(null), message.getDeliveryTimestamp().isPresent(),
            sorted(message.getProperties().keySet()));
    }

    /** Returns the proxy's status code for a call that must fail, or the exception's class if the SDK rejects it. */
    static String failureOf(Callable<?> call) {
        try {
            throw new AssertionError("expected a failure, got " + call.call());
        } catch (Exception failure) {
            for (Throwable cause = failure; cause != null; cause = cause.getCause()) {
                var code = Pattern.compile("response-code=(\\d+)").matcher(cause.toString());
                if (code.find()) {
                    return code.group(1);
                }
            }
            return failure.getClass().getSimpleName();
        }
    }

    /** Asserts an outcome, and returns it for the comparison. */
    static <T> T expect(T expected, T actual) {
        assertEquals(expected, actual);
        return actual;
    }
}
