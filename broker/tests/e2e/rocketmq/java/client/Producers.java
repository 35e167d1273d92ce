import java.util.Arrays;
import java.util.Base64;
import java.util.List;
import java.util.Random;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.function.LongUnaryOperator;
import org.apache.rocketmq.client.producer.SendCallback;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

/** Every way to send, and delays. */
class Producers extends ClientSuite {
    public void synchronousSendKeepsAllFields() throws Exception {
        createTopic(1);
        var message = message("订单", "TAGS", "paid", "KEYS", "k1 k2", "city", "杭州 \"a\\b\"", "x-delay", "not a delay");
        message.setFlag(7);
        long start = now();
        var sent = PRODUCER.send(message);
        var received = readAll(topic, 1).get(0);
        assertEquals(List.of(topic, "订单", 7), List.of(received.getTopic(), body(received), received.getFlag()));
        for (var name : List.of("TAGS", "KEYS", "city", "x-delay")) {
            assertEquals(message.getProperty(name), received.getProperty(name));
        }
        assertEquals(sent.getMsgId(), received.getMsgId());
        assertEquals(commitLogOffsets(sent), List.of(received.getCommitLogOffset()));
        assertEquals("127.0.0.1", received.getBornHostString());
        var times = List.of(start, received.getBornTimestamp(), received.getStoreTimestamp(), now());
        assertEquals(sorted(times), times);
    }

    public void firstSendCreatesTopic() throws Exception {
        sendAll(numbers(0, 8));
        assertEquals(4, queuesOf(topic).size());
        assertEquals(numbers(0, 8), sorted(bodies(readAll(topic, 8))));
    }

    public void asynchronousSendsReturnTheirOffsets() throws Exception {
        createTopic(1);
        var results = new LinkedBlockingQueue<String>();
        for (var body : numbers(0, 200)) {
            PRODUCER.send(message(body), new SendCallback() {
                @Override
                public void onSuccess(SendResult result) {
                    results.add(body + "@" + result.getQueueOffset());
                }

                @Override
                public void onException(Throwable failure) {
                    results.add(failure.toString());
                }
            });
        }
        var reported = sorted(take(results, 200));
        var stored = readAll(topic, 200).stream().map(each -> body(each) + "@" + each.getQueueOffset());
        assertEquals(reported, stored.sorted().toList());
    }

    public void oneWaySendsArrive() throws Exception {
        createTopic(2);
        for (var body : numbers(0, 20)) {
            PRODUCER.sendOneway(message(body));
        }
        assertEquals(numbers(0, 20), sorted(bodies(readAll(topic, 20))));
    }

    public void batchKeepsOrderAndIds() throws Exception {
        createTopic(2);
        var sent = PRODUCER.send(numbers(0, 50).stream().map(body -> message(body, "TAGS", body)).toList());
        var received = readAll(topic, 50);
        assertEquals(numbers(0, 50), bodies(received));
        assertEquals(numbers(0, 50), received.stream().map(Message::getTags).toList());
        assertEquals(List.of(sent.getMsgId().split(",")), received.stream().map(MessageExt::getMsgId).toList());
        assertEquals(commitLogOffsets(sent), received.stream().map(MessageExt::getCommitLogOffset).toList());
    }

    public void selectorChoosesQueue() throws Exception {
        createTopic(3);
        for (var body : numbers(0, 9)) {
            PRODUCER.send(message(body), (queues, message, at) -> queues.get((int) at), Integer.parseInt(body) / 3);
        }
        var received = readAll(topic, 9);
        assertEquals(numbers(0, 9), bodies(received));
        assertEquals(List.of(0, 0, 0, 1, 1, 1, 2, 2, 2), received.stream().map(MessageExt::getQueueId).toList());
    }

    /** The client compresses bodies above 4 KiB, and accepts up to 4 MiB. */
    public void largeBodiesArriveIntact() throws Exception {
        createTopic(1);
        var noise = new byte[1 << 20];
        new Random(1).nextBytes(noise);
        var bodies = List.of("text ".repeat(1000), "x".repeat(4 << 20), Base64.getEncoder().encodeToString(noise));
        sendAll(bodies);
        assertTrue(bodies.equals(bodies(readAll(topic, 3))), "the bodies differ");
    }

    public void delayLevelIsHonored() throws Exception {
        assertDelaysFiveSeconds("DELAY", due -> 2);
    }

    /** The timer scenarios set the properties behind 5.x's setDelayTimeSec, setDelayTimeMs and setDeliverTimeMs. */
    public void timerInSecondsIsHonored() throws Exception {
        assertDelaysFiveSeconds("TIMER_DELAY_SEC", due -> 5);
    }

    public void timerInMillisecondsIsHonored() throws Exception {
        assertDelaysFiveSeconds("TIMER_DELAY_MS", due -> 5000);
    }

    public void deliveryTimeIsHonored() throws Exception {
        assertDelaysFiveSeconds("TIMER_DELIVER_MS", due -> due);
    }

    public void excessiveDelayIsRejected() throws Exception {
        createTopic(1);
        assertRejected(13, () -> send("never", "TIMER_DELAY_SEC", 100L * 365 * 86_400));
    }

    /** An offset message ID starts with the address of the responding node, which can differ between clients. */
    private static List<Long> commitLogOffsets(SendResult sent) {
        return Arrays.stream(sent.getOffsetMsgId().split(",")).map(id -> Long.parseLong(id.substring(16), 16)).toList();
    }

    private void assertDelaysFiveSeconds(String property, LongUnaryOperator value) throws Exception {
        createTopic(1);
        consumer().start();
        send("immediate");
        take(inbox, 1);
        long due = now() + 5000;
        var sent = send("delayed", property, value.applyAsLong(due), "TAGS", "late");
        var received = take(inbox, 1).get(0);
        assertNotBefore(due);
        assertEquals(List.of("delayed", "late", sent.getMsgId()),
                List.of(body(received), received.getTags(), received.getMsgId()));
        assertReceives(List.of());
    }
}
