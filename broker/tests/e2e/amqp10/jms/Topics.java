import jakarta.jms.*;
import java.util.List;
import org.apache.qpid.jms.JmsTopic;

/** Topics, client IDs, and durable and shared subscriptions. */
class Topics extends JmsSuite {
    private final String clientId = "jms.clientID=" + name;

    public void topicReachesOnlyItsCurrentSubscribers() throws Exception {
        send(topic, "before");
        var subscribers = List.of(connect().createConsumer(topic), connect().createConsumer(topic));
        send(topic, "a", "b");
        subscribers.forEach(each -> expect(each, "a", "b"));
    }

    public void wildcardsMatchWords() throws Exception {
        var one = connect().createConsumer(new JmsTopic(name + ".*"));
        var any = connect().createConsumer(new JmsTopic(name + ".#"));
        send(topic, "a");
        send(new JmsTopic(name + ".news.local"), "b");
        expect(one, "a");
        expect(any, "a", "b");
    }

    public void noLocalSkipsTheOwnConnection() throws Exception {
        var context = connect(clientId);
        var subscribers = List.of(context.createConsumer(topic, null, true), context.createDurableConsumer(topic, name, null, true));
        var ordinary = context.createConsumer(topic);
        context.createProducer().send(topic, "own");
        send(topic, "other");
        subscribers.forEach(each -> expect(each, "other"));
        expect(ordinary, "own", "other");
    }

    public void delayedPublicationRespectsSelectors() throws Exception {
        var matching = connect().createConsumer(topic, "n = 1");
        var other = connect().createConsumer(topic, "n = 2");
        long dueMs = now() + 1500;
        producer().setDeliveryDelay(1500).setProperty("n", 1).send(topic, "a");
        expectDelivery(matching, "a", 1);
        assertTrue(now() >= dueMs, "delivered early");
        expect(other);
    }

    public void clientIdIsUniqueUntilItsConnectionCloses() throws Exception {
        for (int i = 0; i < 3; i++) {
            try (var first = factory().createConnection(); var second = factory().createConnection()) {
                first.setClientID(name);
                assertThrows(InvalidClientIDException.class, () -> second.setClientID(name));
                first.createSession();
            }
        }
    }

    public void durableSubscriptionCollectsWhileOffline() throws Exception {
        resume(topic, "text <> 'b'");
        send(topic, "a", "b", "c");
        expect(connect(clientId + "-other").createDurableConsumer(topic, name));
        resume(topic, "text <> 'b'", "a", "c");
        resume(topic, "text <> 'b'");
    }

    public void changedSelectorOrTopicReplacesADurableSubscription() throws Exception {
        resume(topic, "text = 'a'");
        send(topic, "a", "b");
        resume(topic, "text = 'b'");
        send(topic, "a", "b");
        resume(topic, "text = 'b'", "b");
        var other = new JmsTopic(name + ".other");
        resume(other, null);
        send(topic, "b");
        send(other, "c");
        resume(other, null, "c");
    }

    public void unsubscribeDeletesTheBacklog() throws Exception {
        resume(topic, null);
        send(topic, "a");
        try (var context = connect(clientId)) {
            context.unsubscribe(name);
            assertThrows(InvalidDestinationRuntimeException.class, () -> context.unsubscribe(name));
        }
        resume(topic, null);
    }

    public void durableConsumerReopensOnTheSameConnection() throws Exception {
        var context = connect(clientId);
        var subscription = "a b/ü.%" + "x".repeat(120);
        context.createDurableConsumer(topic, subscription).close();
        fill(topic, 5);
        for (var text : numbers(0, 5)) {
            try (var consumer = context.createDurableConsumer(topic, subscription)) {
                expectDelivery(consumer, text, 1);
            }
        }
        context.unsubscribe(subscription);
    }

    public void sharedSubscriptionEndsWithItsLastConsumer() throws Exception {
        var first = connect(NO_PREFETCH).createSharedConsumer(topic, name, "text <> 'x'");
        var second = connect(NO_PREFETCH).createSharedConsumer(topic, name, "text <> 'x'");
        send(topic, "a", "x", "b", "c", "d");
        expectDelivery(first, "a", 1);
        expectDelivery(second, "b", 1);
        first.close();
        expectDelivery(second, "c", 1);
        second.close();
        var third = connect().createSharedConsumer(topic, name, "text <> 'x'");
        send(topic, "e");
        expect(third, "e");
    }

    public void sharedDurableSubscriptionLastsUntilUnsubscribe() throws Exception {
        shared().createSharedDurableConsumer(topic, name).close();
        send(topic, "a", "b", "c");
        try (var first = connect(NO_PREFETCH); var second = connect(NO_PREFETCH)) {
            expectDelivery(first.createSharedDurableConsumer(topic, name), "a", 1);
            expectDelivery(second.createSharedDurableConsumer(topic, name), "b", 1);
        }
        connect().unsubscribe(name);
        expect(connect().createSharedDurableConsumer(topic, name));
    }

    public void sharedSubscriptionsAreScopedByClientIdAndDurability() throws Exception {
        var context = connect(clientId, NO_PREFETCH);
        var members = List.of(context.createSharedDurableConsumer(topic, name), context.createSharedDurableConsumer(topic, name));
        var others = List.of(context.createSharedConsumer(topic, name), connect().createSharedDurableConsumer(topic, name));
        send(topic, "a", "b");
        expectDelivery(members.get(1), "a", 1);
        expect(members.get(0), "b");
        others.forEach(each -> expect(each, "a", "b"));
    }

    public void activeSharedSubscriptionCannotBeChangedOrDeleted() throws Exception {
        var active = connect(NO_PREFETCH).createSharedDurableConsumer(topic, name);
        send(topic, "a");
        assertThrows(JMSRuntimeException.class, () -> connect().createSharedDurableConsumer(topic, name, "n = 1"));
        // Artemis reports no error here, although the specification requires one.
        if (!IS_REFERENCE) {
            assertThrows(JMSRuntimeException.class, () -> connect().unsubscribe(name));
        }
        expect(active, "a");
    }

    /** Opens the durable subscription on a new connection, and expects these texts. */
    private void resume(Topic source, String selector, String... texts) throws Exception {
        try (var context = connect(clientId)) {
            expect(context.createDurableConsumer(source, name, selector, false), texts);
        }
    }
}
