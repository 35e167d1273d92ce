import static org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus.CONSUME_SUCCESS;

import java.util.List;
import java.util.concurrent.FutureTask;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragely;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.client.utils.MessageUtil;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;

/** Queries, traces, replies, signatures, and the exchange of messages with java_clients.py. */
class Operations extends ClientSuite {
    public void queryFindsEachKey() throws Exception {
        createTopic(3);
        send("first", "KEYS", "order-1 alice");
        send("other", "KEYS", "order-2 bob");
        send("second", "KEYS", "order-3 alice");
        eventually("the index", () -> query(topic, "order-3").equals(List.of("second")));
        assertEquals(List.of("first", "second"), query(topic, "alice"));
        assertRejected(208, () -> query(topic, "absent"));
    }

    public void bothIdsFindMessage() throws Exception {
        createTopic(3);
        sendAll(numbers(0, 4));
        var sent = send("wanted");
        assertEquals("wanted", body(PRODUCER.viewMessage(topic, sent.getOffsetMsgId())));
        // Given a unique key, viewMessage would first connect to the address that its bytes happen to spell.
        var queries = PRODUCER.getDefaultMQProducerImpl();
        var found = eventually("the index", () -> queries.queryMessageByUniqKey(topic, sent.getMsgId()));
        assertEquals("wanted", body(found));
    }

    public void traceIsStored() throws Exception {
        createTopic(1);
        var sent = start(new DefaultMQProducer(group, SIGNER, true, null)).send(message("traced"));
        var consumer = new DefaultMQPushConsumer(group, SIGNER, new AllocateMessageQueueAveragely(), true, null);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe(topic, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> CONSUME_SUCCESS);
        consumer.start();
        eventually("the traces of the send and the delivery", () -> {
            var traces = String.join("", query("RMQ_SYS_TRACE_TOPIC", sent.getMsgId()));
            return List.of(topic, "Pub", "SubBefore", "SubAfter").stream().allMatch(traces::contains);
        });
    }

    public void firstRequestOfProducerGetsCompressedReply() throws Exception {
        createTopic(1);
        consumer().start();
        var requester = start(new DefaultMQProducer(group, SIGNER));
        var reply = new FutureTask<>(() -> requester.request(message("?"), TIMEOUT_MS));
        new Thread(reply).start();
        var text = "reply ".repeat(1000);
        PRODUCER.send(MessageUtil.createReplyMessage(take(inbox, 1).get(0), text.getBytes()));
        assertEquals(text, body(reply.get()));
    }

    public void wrongSecretIsRejectedOnlyBySecureBroker() throws Exception {
        createTopic(1);
        var producer = start(new DefaultMQProducer(group, signer("wrong")));
        if (USER == null) {
            assertEquals(SendStatus.SEND_OK, producer.send(message("signed")).getSendStatus());
        } else {
            assertRejected(16, () -> producer.fetchPublishMessageQueues(topic));
        }
    }

    /** On Corelane, Kafka clients write the input and read the output. */
    public void forwardsMessageOfAnotherClient() throws Exception {
        var received = readAll(PREFIX + "-input", 1).get(0);
        PRODUCER.send(new Message(PREFIX + "-output", received.getTags(), received.getKeys(), received.getBody()));
    }

    private static List<String> query(String topic, String key) throws Exception {
        return sorted(bodies(PRODUCER.queryMessage(topic, key, 32, 0, Long.MAX_VALUE).getMessageList()));
    }
}
