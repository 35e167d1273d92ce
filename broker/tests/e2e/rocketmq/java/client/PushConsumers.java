import java.util.List;
import java.util.concurrent.LinkedBlockingQueue;
import org.apache.rocketmq.client.consumer.MessageSelector;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.common.UtilAll;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.MessageExt;

/** Groups, filters and start positions of DefaultMQPushConsumer. */
class PushConsumers extends ClientSuite {
    public void membersShareQueuesAndTakeOver() throws Exception {
        createTopic(4);
        var otherInbox = new LinkedBlockingQueue<MessageExt>();
        var staying = consumer();
        var leaving = consumer(group, topic, otherInbox);
        staying.start();
        // The client adds its queues one by one, so it also has two on the way to four.
        awaitAssignment(staying, 4);
        leaving.start();
        awaitAssignment(staying, 2);
        awaitAssignment(leaving, 2);
        sendAll(numbers(0, 40));
        var received = take(inbox, 20);
        received.addAll(take(otherInbox, 20));
        assertEquals(numbers(0, 40), sorted(bodies(received)));
        assertEquals(2, ADMIN.examineConsumerConnectionInfo(group).getConnectionSet().size());
        awaitCommitted(40);
        leaving.shutdown();
        sendAll(numbers(40, 60));
        assertReceives(numbers(40, 60));
    }

    public void restartedGroupResumes() throws Exception {
        createTopic(2);
        for (int start : List.of(0, 10)) {
            sendAll(numbers(start, start + 10));
            var consumer = consumer();
            // Despite its name, this default starts a new group at the beginning of a young queue.
            consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_LAST_OFFSET);
            consumer.start();
            assertReceives(numbers(start, start + 10));
            consumer.shutdown();
            awaitCommitted(start + 10);
        }
    }

    public void consumerStartsBeforeItsTopicExists() throws Exception {
        consumer().start();
        sendAll(numbers(0, 8));
        assertReceives(numbers(0, 8));
    }

    public void broadcastReachesEveryMember() throws Exception {
        createTopic(2);
        send("before the start");
        var inboxes = List.of(inbox, new LinkedBlockingQueue<MessageExt>());
        for (var each : inboxes) {
            var consumer = consumer(group, topic, each);
            // MessageModel is in different packages in 4.9 and 5.x.
            consumer.setMessageModel(Enum.valueOf(consumer.getMessageModel().getDeclaringClass(), "BROADCASTING"));
            consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_LAST_OFFSET);
            consumer.setInstanceName(group + inboxes.indexOf(each));
            consumer.start();
            awaitAssignment(consumer, 2);
        }
        sendAll(numbers(0, 10));
        for (var each : inboxes) {
            assertEquals(numbers(0, 10), sorted(bodies(takeExactly(each, 10))));
        }
    }

    public void orderSurvivesRebalances() throws Exception {
        createTopic(2);
        var consumers = List.of(consumer(), consumer());
        for (var consumer : consumers) {
            consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
                inbox.addAll(messages);
                return ConsumeOrderlyStatus.SUCCESS;
            });
        }
        consumers.get(0).start();
        awaitAssignment(consumers.get(0), 2);
        sendAll(numbers(0, 30));
        consumers.get(1).start();
        sendAll(numbers(30, 60));
        awaitAssignment(consumers.get(1), 1);
        sendAll(numbers(60, 90));
        consumers.get(0).shutdown();
        sendAll(numbers(90, 120));
        // A handover can repeat messages.
        eventually("all messages", () -> inbox.stream().map(ClientSuite::body).distinct().count() == 120);
        for (int queue : List.of(0, 1)) {
            var messages = inbox.stream().filter(each -> each.getQueueId() == queue);
            var bodies = messages.map(ClientSuite::body).distinct().toList();
            assertEquals(sorted(bodies), bodies);
        }
    }

    public void consumerWithQueuesFromBrokerFollowsReset() throws Exception {
        var consumer = consumer();
        try {
            consumer.getClass().getMethod("setClientRebalance", boolean.class).invoke(consumer, false);
        } catch (NoSuchMethodException olderRelease) {
            return;
        }
        createTopic(2);
        sendAll(numbers(0, 4));
        consumer.start();
        assertReceives(numbers(0, 4));
        ADMIN.resetOffsetByTimestamp(topic, group, 0, true);
        assertReceives(numbers(0, 4));
    }

    public void tagsFilter() throws Exception {
        createTopic(1);
        for (var tag : List.of("paid", "new", "in transit", "Paid")) {
            send(tag, "TAGS", tag);
        }
        send("untagged");
        var consumer = consumer();
        consumer.subscribe(topic, "paid || in transit");
        consumer.start();
        assertReceives(List.of("paid", "in transit"));
        awaitCommitted(5);
    }

    public void sqlFilters() throws Exception {
        createTopic(1);
        send("in range", "TAGS", "paid", "amount", 10);
        send("too much", "TAGS", "paid", "amount", 100);
        send("other tag", "TAGS", "new", "amount", 10);
        send("no amount", "TAGS", "paid");
        send("urgent", "urgent", true, "city", "Oslo");
        send("other city", "urgent", true, "city", "Rome");
        var consumer = consumer();
        consumer.subscribe(topic, MessageSelector.bySql(
                "(TAGS is not null and TAGS in ('paid', 'sent') and amount between 9 and 20)"
                        + " or (urgent = TRUE and city <> 'Rome')"));
        consumer.start();
        assertReceives(List.of("in range", "urgent"));
    }

    public void invalidSqlFailsStart() throws Exception {
        createTopic(1);
        var consumer = consumer();
        consumer.subscribe(topic, MessageSelector.bySql("amount >"));
        assertRejected(23, () -> {
            consumer.start();
            return consumer;
        });
        consumer.shutdown();
    }

    public void groupStartsFromTime() throws Exception {
        createTopic(1);
        send("old");
        // The setting has whole seconds.
        Thread.sleep(1100);
        var consumer = consumer();
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_TIMESTAMP);
        consumer.setConsumeTimestamp(UtilAll.timeMillisToHumanString3(now()));
        send("new");
        consumer.start();
        // Apache RocketMQ ignores the time while a queue's first message is in memory.
        assertReceives(IS_REFERENCE ? List.of("old", "new") : List.of("new"));
    }
}
