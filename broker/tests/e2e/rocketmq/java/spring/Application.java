import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.LinkedBlockingQueue;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.spring.annotation.ConsumeMode;
import org.apache.rocketmq.spring.annotation.MessageModel;
import org.apache.rocketmq.spring.annotation.RocketMQMessageListener;
import org.apache.rocketmq.spring.annotation.RocketMQTransactionListener;
import org.apache.rocketmq.spring.annotation.SelectorType;
import org.apache.rocketmq.spring.autoconfigure.RocketMQAutoConfiguration;
import org.apache.rocketmq.spring.core.RocketMQListener;
import org.apache.rocketmq.spring.core.RocketMQLocalTransactionListener;
import org.apache.rocketmq.spring.core.RocketMQLocalTransactionState;
import org.apache.rocketmq.spring.core.RocketMQReplyListener;
import org.springframework.boot.autoconfigure.ImportAutoConfiguration;
import org.springframework.context.annotation.Configuration;
import org.springframework.messaging.Message;
import org.springframework.stereotype.Component;

/** A Spring Boot application whose nested listeners put each payload in the inbox that is named after their topic. */
@Configuration(proxyBeanMethods = false)
@ImportAutoConfiguration(RocketMQAutoConfiguration.class)
public class Application {
    private static final String PREFIX = "${suite.prefix}-";
    private static final String TLS = "${tls.enable:false}";
    private static final Map<String, BlockingQueue<String>> INBOXES = new ConcurrentHashMap<>();

    static BlockingQueue<String> inbox(String name) {
        return INBOXES.computeIfAbsent(name, absent -> new LinkedBlockingQueue<>());
    }

    abstract static class Collector implements RocketMQListener<String> {
        @Override
        public void onMessage(String payload) {
            inbox(getClass().getSimpleName().toLowerCase()).add(payload);
        }
    }

    @Component
    @RocketMQMessageListener(topic = PREFIX + "plain", consumerGroup = PREFIX + "plain", tlsEnable = TLS)
    static class Plain extends Collector {}

    @Component
    @RocketMQMessageListener(topic = PREFIX + "delayed", consumerGroup = PREFIX + "delayed", tlsEnable = TLS)
    static class Delayed extends Collector {}

    @Component
    @RocketMQMessageListener(topic = PREFIX + "decided", consumerGroup = PREFIX + "decided", tlsEnable = TLS)
    static class Decided extends Collector {}

    @Component
    @RocketMQMessageListener(topic = PREFIX + "tagged", consumerGroup = PREFIX + "tagged", tlsEnable = TLS,
            selectorExpression = "paid || sent")
    static class Tagged extends Collector {}

    @Component
    @RocketMQMessageListener(topic = PREFIX + "sql", consumerGroup = PREFIX + "sql", tlsEnable = TLS,
            selectorType = SelectorType.SQL92, selectorExpression = "amount > 10")
    static class Sql extends Collector {}

    @Component
    @RocketMQMessageListener(topic = PREFIX + "orderly", consumerGroup = PREFIX + "orderly", tlsEnable = TLS,
            consumeMode = ConsumeMode.ORDERLY)
    static class Orderly extends Collector {}

    @Component
    @RocketMQMessageListener(topic = PREFIX + "broadcast", consumerGroup = PREFIX + "broadcast", tlsEnable = TLS,
            messageModel = MessageModel.BROADCASTING)
    static class Broadcast extends Collector {}

    @Component
    @RocketMQMessageListener(topic = PREFIX + "failing", consumerGroup = PREFIX + "failing", tlsEnable = TLS,
            maxReconsumeTimes = 2, delayLevelWhenNextConsume = 1)
    static class Failing implements RocketMQListener<MessageExt> {
        @Override
        public void onMessage(MessageExt message) {
            inbox("failing").add("attempt " + message.getReconsumeTimes());
            throw new IllegalStateException("this listener always fails");
        }
    }

    @Component
    @RocketMQMessageListener(topic = "%DLQ%" + PREFIX + "failing", consumerGroup = PREFIX + "dead", tlsEnable = TLS)
    static class Dead extends Collector {}

    @Component
    @RocketMQMessageListener(topic = PREFIX + "asked", consumerGroup = PREFIX + "asked", tlsEnable = TLS)
    static class Asked implements RocketMQReplyListener<String, String> {
        @Override
        public String onMessage(String request) {
            return "reply to " + request;
        }
    }

    @RocketMQTransactionListener
    static class Decisions implements RocketMQLocalTransactionListener {
        @Override
        public RocketMQLocalTransactionState executeLocalTransaction(Message message, Object decision) {
            return (RocketMQLocalTransactionState) decision;
        }

        @Override
        public RocketMQLocalTransactionState checkLocalTransaction(Message message) {
            return RocketMQLocalTransactionState.valueOf((String) message.getHeaders().get("check"));
        }
    }
}
