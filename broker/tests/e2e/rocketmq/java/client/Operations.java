import java.util.List;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.common.message.Message;

/** Queries, traces, signatures, and the exchange of messages with java_clients.py. */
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
        eventually("the trace", () -> query("RMQ_SYS_TRACE_TOPIC", sent.getMsgId()).get(0).contains(topic));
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
