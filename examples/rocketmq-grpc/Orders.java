import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientException;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.SimpleConsumer;
import org.apache.rocketmq.client.apis.message.MessageBuilder;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.apis.producer.TransactionResolution;

/** An ordinary application on RocketMQ's gRPC SDK. The argument is the address of the proxy. */
public class Orders {
    static final ClientServiceProvider SDK = ClientServiceProvider.loadService();

    public static void main(String[] args) throws Exception {
        var client = ClientConfiguration.newBuilder().setEndpoints(args[0]).setRequestTimeout(Duration.ofSeconds(30)).build();
        // A real checker would look the order up in its database.
        var producers = SDK.newProducerBuilder().setTransactionChecker(message -> TransactionResolution.UNKNOWN);
        try (var producer = producers.setClientConfiguration(client).build();
                var orders = consumer(client, "shipping", "orders");
                var reminders = consumer(client, "mail", "reminders");
                var payments = consumer(client, "billing", "payments")) {
            producer.send(message("orders", "order 7 is created").setMessageGroup("order-7").build());
            producer.send(message("orders", "order 7 is packed").setMessageGroup("order-7").build());
            // The first attempt fails and asks for a retry. The second message of its message group waits.
            orders.changeInvisibleDuration(receive(orders), Duration.ofSeconds(1));
            orders.ack(receive(orders));
            orders.ack(receive(orders));

            long dueMs = System.currentTimeMillis() + 2000;
            producer.send(message("reminders", "order 7 is due").setDeliveryTimestamp(dueMs).build());
            reminders.ack(receive(reminders));

            var transaction = producer.beginTransaction();
            producer.send(message("payments", "order 7 is paid").build(), transaction);
            transaction.commit();
            payments.ack(receive(payments));
        }
    }

    static SimpleConsumer consumer(ClientConfiguration client, String group, String topic) throws ClientException {
        return SDK.newSimpleConsumerBuilder()
            .setClientConfiguration(client)
            .setConsumerGroup(group)
            .setSubscriptionExpressions(Map.of(topic, FilterExpression.SUB_ALL))
            .setAwaitDuration(Duration.ofSeconds(5))
            .build();
    }

    static MessageBuilder message(String topic, String body) {
        return SDK.newMessageBuilder().setTopic(topic).setBody(body.getBytes(UTF_8));
    }

    /** Waits for a message, which is then invisible to the group's other consumers for 30 seconds. */
    static MessageView receive(SimpleConsumer consumer) throws ClientException {
        List<MessageView> messages;
        do {
            messages = consumer.receive(1, Duration.ofSeconds(30));
        } while (messages.isEmpty());
        var message = messages.get(0);
        System.out.printf("%s, attempt %d: %s%n", message.getTopic(), message.getDeliveryAttempt(), UTF_8.decode(message.getBody()));
        return message;
    }
}
