package suite;

import static jakarta.jms.DeliveryMode.NON_PERSISTENT;
import static jakarta.jms.DeliveryMode.PERSISTENT;
import static org.junit.jupiter.api.Assertions.assertEquals;

import jakarta.jms.JMSException;
import jakarta.jms.Session;
import jakarta.jms.Topic;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** Publish/subscribe messaging through JMS. The broker evaluates the selectors. */
class JmsTopicTest extends JmsFixture {
    private Topic topic;

    @BeforeEach
    void createTopic() throws JMSException {
        topic = session.createTopic(Broker.unique());
    }

    /** Publishes the orders "a", "b" and "c", then "d" without properties, then "end". */
    private void publishOrders() throws JMSException {
        Object[][] orders = {
            {"a", "eu", 5, 1.5, true, "50%"}, {"b", "us", 10, 2.5, false, "5_0"}, {"c", "eu-west", 20, -4.0, true, "it's"}
        };
        String[] names = {"id", "region", "amount", "weight", "urgent", "note"};
        var producer = session.createProducer(topic);
        for (Object[] order : orders) {
            var message = session.createTextMessage((String) order[0]);
            for (int i = 0; i < names.length; i++) {
                message.setObjectProperty(names[i], order[i]);
            }
            message.setJMSType("type-" + order[0]);
            message.setJMSCorrelationID("correlation-" + order[0]);
            producer.send(message, PERSISTENT, (int) order[2] / 5, 0);
        }
        producer.send(session.createTextMessage("d"), NON_PERSISTENT, 0, 0);
        var end = session.createTextMessage("end");
        end.setBooleanProperty("last", true);
        producer.send(end);
    }

    @ParameterizedTest(name = "{0}")
    @CsvSource(delimiter = '|', quoteCharacter = '"', textBlock = """
            region = 'eu'                           | a
            region <> 'eu'                          | bc
            amount > 10                             | c
            amount >= 10                            | bc
            amount < 10                             | a
            amount <= 10                            | ab
            amount = 10.0                           | b
            weight > 1.5                            | b
            weight < -1.0E0                         | c
            amount > weight * 3.5                   | bc
            amount + 5 = 10                         | a
            amount - 5 = 5                          | b
            amount * 2 = 40                         | c
            amount / 5 = 2                          | b
            -amount = -5                            | a
            +amount = 5                             | a
            amount BETWEEN 5 AND 10                 | ab
            amount NOT BETWEEN 6 AND 19             | ac
            region IN ('eu', 'us')                  | ab
            region NOT IN ('eu', 'us')              | c
            region LIKE 'eu%'                       | ac
            region LIKE '_s'                        | b
            region NOT LIKE 'eu%'                   | b
            note LIKE '%!%' ESCAPE '!'              | a
            note LIKE '_!__' ESCAPE '!'             | b
            note = 'it''s'                          | c
            region IS NULL                          | d
            region IS NOT NULL                      | abc
            urgent                                  | ac
            urgent = FALSE                          | b
            NOT urgent                              | b
            urgent AND amount > 5                   | c
            region = 'us' OR amount = 5             | ab
            NOT (region = 'us' OR missing = 1)      | ""
            NOT (region = 'us' AND missing = 1)     | ac
            region = 5                              | ""
            JMSPriority > 1                         | bc
            JMSType = 'type-b'                      | b
            JMSCorrelationID = 'correlation-c'      | c
            JMSDeliveryMode = 'NON_PERSISTENT'      | d
            """)
    void selectorPassesOnlyMatchingMessages(String selector, String expected) throws Exception {
        var consumer = session.createConsumer(topic, "(" + selector + ") OR last");
        publishOrders();
        var received = new StringBuilder();
        for (String text; !(text = receive(consumer).getBody(String.class)).equals("end"); ) {
            received.append(text);
        }
        assertEquals(expected, received.toString());
    }

    @Test
    void everySubscriberReceivesWhatIsPublishedAfterItSubscribed() throws Exception {
        var early = openSession(Session.AUTO_ACKNOWLEDGE).createConsumer(topic);
        send(topic, "a");
        expect(early, "a");
        var late = openSession(Session.AUTO_ACKNOWLEDGE).createConsumer(topic);
        send(topic, "b");
        expect(early, "b");
        expect(late, "b");
    }

    @Test
    void wildcardSubscriberReceivesMatchingTopics() throws Exception {
        String prefix = topic.getTopicName();
        var consumer = session.createConsumer(session.createTopic(prefix + ".*.created"));
        send(session.createTopic(prefix + ".order.deleted"), "deleted");
        send(session.createTopic(prefix + ".order.created"), "created");
        expect(consumer, "created");
    }

    @Test
    void temporaryTopicDeliversMessages() throws Exception {
        Topic temporary = session.createTemporaryTopic();
        var consumer = session.createConsumer(temporary);
        send(temporary, "a");
        expect(consumer, "a");
    }

    @Test
    void durableSubscriberReceivesMessagesPublishedWhileOffline() throws Exception {
        String name = queueName();
        try (var connection = connect()) {
            connection.createSession().createDurableSubscriber(topic, name);
        }
        send(topic, "a", "b");
        expect(openSession(Session.AUTO_ACKNOWLEDGE).createDurableSubscriber(topic, name), "a", "b");
    }

    @Test
    void durableSubscriberKeepsItsSelectorWhileOffline() throws Exception {
        String name = queueName();
        String selector = "amount > 5 OR last";
        try (var connection = connect()) {
            connection.createSession().createDurableSubscriber(topic, name, selector, false);
        }
        publishOrders();
        var subscriber = openSession(Session.AUTO_ACKNOWLEDGE).createDurableSubscriber(topic, name, selector, false);
        expect(subscriber, "b", "c", "end");
    }

    @Test
    void unsubscribeDiscardsTheBacklog() throws Exception {
        String name = queueName();
        session.createDurableSubscriber(topic, name).close();
        send(topic, "discarded");
        session.unsubscribe(name);
        var subscriber = session.createDurableSubscriber(topic, name);
        send(topic, "new");
        expect(subscriber, "new");
    }

    @Test
    void delayedMessageArrivesWhenDue() throws Exception {
        checkDeliveryDelay(topic);
    }
}
