import jakarta.jms.*;
import java.util.ArrayList;
import java.util.List;

/** Message selectors (Jakarta Messaging 3.1, section 3.8). */
class Selectors extends JmsSuite {
    /** Each line has the messages of {@link #sendSamples} that match, and a selector. */
    private static final String CASES = """
            a   color = 'red'
            b   color <> 'red'
            b   NOT (color = 'red')
            c   color IS NULL
            ab  color is not null
            b   color = 'it''s_blue'
            a   color IN ('red', 'green')
            b   color NOT IN ('red', 'green')
            a   color LIKE 'r_d'
            b   color NOT LIKE 'r%'
            b   color LIKE '%!_%' ESCAPE '!'
            -   Color = 'red'
            ab  size BETWEEN 1 AND 20
            c   size NOT BETWEEN 1 AND 20
            b   size * 2 + 1 = 41
            c   -size > 0
            b   size / 4 = 5
            a   size < weight
            a   weight = 2.5
            b   weight > 1E1
            b   size = 20.0
            b   size = 0x14
            b   size = 20L
            a   urgent
            b   NOT urgent
            b   urgent = FALSE
            ac  urgent OR size < 0
            bc  NOT (urgent AND size > 0)
            ac  size < 0 OR size > 0 AND urgent
            -   digits = 5
            c   digits = '5'
            abc TRUE
            a   JMSPriority > 4
            bc  JMSPriority = 4
            a   JMSType = 'order'
            a   JMSCorrelationID = 'first'
            bc  JMSCorrelationID IS NULL
            b   JMSDeliveryMode = 'NON_PERSISTENT'
            ac  JMSDeliveryMode = 'PERSISTENT'
            abc JMSTimestamp > 1000000000000
            abc JMSMessageID LIKE 'ID:%'
            c   JMSXGroupID = 'group'
            """;

    public void selectorsMatchAlikeOnQueuesAndTopics() throws Exception {
        var context = connect();
        var lines = CASES.lines().toList();
        var subscribers = lines.stream().map(line -> context.createConsumer(topic, line.substring(4))).toList().iterator();
        sendSamples(topic);
        sendSamples(queue);
        var wrong = new ArrayList<String>();
        for (var line : lines) {
            String expected = line.substring(0, 4).replace("-", "").trim(), published = "";
            var subscriber = subscribers.next();
            for (Message message; (message = subscriber.receiveNoWait()) != null; ) {
                published += text(message);
            }
            var browsed = String.join("", browse(queue, line.substring(4)));
            // Artemis knows these headers only in selectors on queues.
            boolean skipsTopic = IS_REFERENCE && line.matches(".*JMS(Priority|DeliveryMode|Timestamp|MessageID).*");
            if (!(skipsTopic || published.equals(expected)) || !browsed.equals(expected)) {
                wrong.add(line + ": topic " + published + ", queue " + browsed);
            }
        }
        assertEquals(List.of(), wrong);
    }

    public void selectorFindsAReplyByItsRequestId() throws Exception {
        // Artemis renders the other types of ID differently from the client.
        for (var type : IS_REFERENCE ? List.of("DEFAULT") : List.of("DEFAULT", "UUID", "UUID_STRING")) {
            var request = shared().createTextMessage(type);
            send(queue, "other");
            connect("jms.messageIDPolicy.messageIDType=" + type).createProducer().send(queue, request);
            var id = request.getJMSMessageID();
            var reply = shared().createTextMessage("reply");
            producer().setJMSCorrelationID(id).send(queue, reply);
            expect(shared().createConsumer(queue, "JMSMessageID = '" + id + "'"), type);
            expect(shared().createConsumer(queue, "JMSCorrelationID = '" + reply.getJMSCorrelationID() + "'"), "reply");
        }
    }

    public void selectorReachesTheEndOfADeepBacklog() throws Exception {
        for (int i = 0; i < 6; i++) {
            fill(queue, 2000);
        }
        send(queue, "last");
        expectDelivery(connect(NO_PREFETCH).createConsumer(queue, "text = 'last'"), "last", 1);
        expectDelivery(connect(NO_PREFETCH).createConsumer(queue), "0000", 1);
    }

    public void selectorsDivideAQueueAndLeaveTheRestInOrder() throws Exception {
        var early = connect().createConsumer(queue, "text LIKE 'a%'");
        send(queue, "c1", "a1", "b1", "c2", "b2", "a2", "c3");
        expect(connect().createConsumer(queue, "text LIKE 'b%'"), "b1", "b2");
        expect(early, "a1", "a2");
        expect(queue, "c1", "c2", "c3");
    }

    public void selectorFindsAMessageThatAnotherConsumerReturns() throws Exception {
        send(queue, "a1", "b1", "a2");
        var holder = connect(JMSContext.CLIENT_ACKNOWLEDGE, NO_PREFETCH);
        expectDelivery(holder.createConsumer(queue), "a1", 1);
        var selecting = connect().createConsumer(queue, "text LIKE 'a%'");
        expect(selecting, "a2");
        holder.close();
        expectDelivery(selecting, "a1", 2);
    }

    public void brokerRefusesAnInvalidSelector() throws Exception {
        var context = connect("jms.validateSelector=false");
        for (var destination : List.of(queue, topic)) {
            assertThrows(JMSRuntimeException.class, () -> context.createConsumer(destination, "color = = 1"));
        }
        send(queue, "a");
        expect(context.createConsumer(queue), "a");
    }

    private void sendSamples(Destination destination) throws Exception {
        producer().setProperty("color", "red").setProperty("size", 1).setProperty("weight", 2.5).setProperty("urgent", true)
                .setPriority(8).setJMSType("order").setJMSCorrelationID("first").send(destination, "a");
        producer().setProperty("color", "it's_blue").setProperty("size", 20L).setProperty("weight", 12f)
                .setProperty("urgent", false).setDeliveryMode(DeliveryMode.NON_PERSISTENT).send(destination, "b");
        producer().setProperty("size", -3).setProperty("digits", "5").setProperty("JMSXGroupID", "group")
                .send(destination, "c");
    }
}
