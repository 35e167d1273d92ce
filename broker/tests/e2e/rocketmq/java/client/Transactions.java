import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

/** Transactional messages. Their properties "local" and "check" hold the producer's decisions. */
class Transactions extends ClientSuite {
    private final BlockingQueue<MessageExt> checked = new LinkedBlockingQueue<>();

    public void onlyCommittedMessagesArrive() throws Exception {
        createTopic(1);
        var producer = producer();
        producer.sendMessageInTransaction(message("rolled back", "local", "ROLLBACK_MESSAGE", "check", "UNKNOW"), null);
        producer.sendMessageInTransaction(message("undecided", "local", "UNKNOW", "check", "UNKNOW"), null);
        var committed = message("committed", "local", "COMMIT_MESSAGE", "check", "UNKNOW");
        var sent = producer.sendMessageInTransaction(committed, null);
        var received = readAll(topic, 1).get(0);
        assertEquals(List.of("committed", sent.getMsgId()), List.of(body(received), received.getMsgId()));
        assertEquals(sent.getMsgId(), received.getTransactionId());
    }

    public void checkBacksDecide() throws Exception {
        createTopic(1);
        var producer = producer();
        var expected = new ArrayList<String>();
        for (var decision : List.of("ROLLBACK_MESSAGE", "COMMIT_MESSAGE")) {
            var message = message(decision, "local", "UNKNOW", "check", decision);
            producer.sendMessageInTransaction(message, null);
            expected.add(describe(message));
        }
        assertEquals(sorted(expected), take(checked, 2).stream().map(Transactions::describe).sorted().toList());
        assertEquals(List.of("COMMIT_MESSAGE"), bodies(readAll(topic, 1)));
    }

    public void anotherProducerOfTheGroupDecides() throws Exception {
        createTopic(1);
        var first = producer();
        first.sendMessageInTransaction(message("orphan", "local", "UNKNOW", "check", "COMMIT_MESSAGE"), null);
        first.shutdown();
        // A producer sends heartbeats only to the brokers of topics that it has used.
        producer().send(message("plain"));
        assertEquals(List.of("orphan", "plain"), sorted(bodies(readAll(topic, 2))));
    }

    private static String describe(Message message) {
        return message.getTopic() + " " + message.getTransactionId() + " " + body(message);
    }

    private TransactionMQProducer producer() throws Exception {
        var producer = new TransactionMQProducer(group, SIGNER);
        producer.setTransactionListener(new TransactionListener() {
            @Override
            public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
                return LocalTransactionState.valueOf(message.getProperty("local"));
            }

            @Override
            public LocalTransactionState checkLocalTransaction(MessageExt message) {
                checked.add(message);
                return LocalTransactionState.valueOf(message.getProperty("check"));
            }
        });
        return start(producer);
    }
}
