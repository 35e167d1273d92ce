import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.concurrent.LinkedBlockingQueue;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

/** An ordinary RocketMQ application. The variable NAMESRV_ADDR selects its broker. */
public class Orders {
    public static void main(String[] args) throws Exception {
        var producer = new TransactionMQProducer("shop");
        producer.setSendMsgTimeout(30_000);
        producer.setTransactionListener(new CommitOnCheckBack());
        producer.start();
        // The first send creates the topic. The consumer does not subscribe to the second tag.
        producer.send(message("created", "order 7 is created"));
        producer.send(message("viewed", "order 7 is viewed"));

        var received = new LinkedBlockingQueue<MessageExt>();
        var consumer = new DefaultMQPushConsumer("billing");
        consumer.subscribe("orders", "created || due || paid");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            received.addAll(messages);
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        print("received", received.take());

        Message reminder = message("due", "order 7 is due");
        reminder.setDelayTimeLevel(1);
        producer.send(reminder);
        print("received after a delay", received.take());

        producer.sendMessageInTransaction(message("paid", "order 7 is paid"), null);
        print("received after the commit", received.take());

        consumer.setAwaitTerminationMillisWhenShutdown(5_000);
        consumer.shutdown();
        producer.shutdown();
    }

    /** Leaves each transaction undecided, as a crash would, until the broker asks about it. */
    static class CommitOnCheckBack implements TransactionListener {
        @Override
        public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
            return LocalTransactionState.UNKNOW;
        }

        @Override
        public LocalTransactionState checkLocalTransaction(MessageExt message) {
            print("committing on the check-back", message);
            return LocalTransactionState.COMMIT_MESSAGE;
        }
    }

    static Message message(String tag, String body) {
        return new Message("orders", tag, "order-7", body.getBytes(UTF_8));
    }

    static void print(String event, Message message) {
        System.out.println(event + ": " + new String(message.getBody(), UTF_8));
    }
}
