import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.FutureTask;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;
import org.apache.rocketmq.client.consumer.MessageSelector;
import org.apache.rocketmq.client.consumer.PullStatus;

/** DefaultMQPullConsumer and DefaultLitePullConsumer. */
class PullConsumers extends ClientSuite {
    public void pullReportsEachStatus() throws Exception {
        var queue = createTopic(1).get(0);
        sendAll(numbers(0, 5));
        var consumer = pullConsumer();
        eventually("the end offset", () -> consumer.maxOffset(queue) == 5);
        assertEquals(0L, consumer.minOffset(queue));
        var found = consumer.pull(queue, "*", 1, 3);
        assertEquals(numbers(1, 4), bodies(found.getMsgFoundList()));
        assertEquals(List.of(0L, 4L, 5L),
                List.of(found.getMinOffset(), found.getNextBeginOffset(), found.getMaxOffset()));
        assertEquals(PullStatus.NO_NEW_MSG, consumer.pull(queue, "*", 5, 3).getPullStatus());
        assertEquals(PullStatus.NO_MATCHED_MSG, consumer.pull(queue, "absent", 0, 32).getPullStatus());
        assertEquals(PullStatus.OFFSET_ILLEGAL, consumer.pull(queue, "*", 99, 3).getPullStatus());
    }

    public void blockingPullWaitsAndOffsetIsStored() throws Exception {
        var queue = createTopic(1).get(0);
        var consumer = pullConsumer();
        var pull = new FutureTask<>(() -> consumer.pullBlockIfNotFound(queue, "*", 0, 32));
        new Thread(pull).start();
        Thread.sleep(1000);
        send("awaited");
        assertEquals(List.of("awaited"), bodies(pull.get().getMsgFoundList()));
        consumer.getOffsetStore().updateConsumeOffsetToBroker(queue, 1, false);
        assertEquals(1L, pullConsumer().fetchConsumeOffset(queue, true));
    }

    public void litePullSubscribesAndResumes() throws Exception {
        createTopic(2);
        for (int start : List.of(0, 10)) {
            sendAll(numbers(start, start + 10));
            var consumer = litePullConsumer();
            consumer.subscribe(topic, "*");
            consumer.start();
            assertEquals(numbers(start, start + 10), sorted(poll(consumer, 10)));
            consumer.commitSync();
            awaitCommitted(start + 10);
            consumer.shutdown();
        }
    }

    public void litePullFiltersBySql() throws Exception {
        createTopic(1);
        send("small", "amount", 9);
        send("large", "amount", 11);
        var consumer = litePullConsumer();
        consumer.subscribe(topic, MessageSelector.bySql("amount > 10"));
        consumer.start();
        assertEquals(List.of("large"), poll(consumer, 1));
    }

    public void litePullSeeksToTime() throws Exception {
        var queue = createTopic(1).get(0);
        sendAll(numbers(0, 3));
        Thread.sleep(50);
        long time = now();
        Thread.sleep(50);
        sendAll(numbers(3, 6));
        var consumer = litePullConsumer();
        consumer.start();
        consumer.assign(consumer.fetchMessageQueues(topic));
        assertEquals(numbers(0, 6), poll(consumer, 6));
        consumer.seek(queue, consumer.offsetForTimestamp(queue, time));
        assertEquals(numbers(3, 6), poll(consumer, 3));
    }

    private DefaultMQPullConsumer pullConsumer() throws Exception {
        var consumer = new DefaultMQPullConsumer(group, SIGNER);
        consumer.start();
        return consumer;
    }

    private DefaultLitePullConsumer litePullConsumer() {
        var consumer = new DefaultLitePullConsumer(group, SIGNER);
        consumer.setAutoCommit(false);
        return consumer;
    }

    private static List<String> poll(DefaultLitePullConsumer consumer, int count) {
        var bodies = new ArrayList<String>();
        while (bodies.size() < count) {
            assertTrue(bodies.addAll(bodies(consumer.poll(TIMEOUT_MS))), "polled only " + bodies);
        }
        return bodies;
    }
}
