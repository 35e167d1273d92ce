import java.util.List;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;

/** The proxy gives a client only the rights of the client's own key. */
class Access extends GrpcSuite {
    private static final String REJECTED = "40100";

    public Object wrongKeysAreRejected() throws Exception {
        create("NORMAL", 1);
        var clients = List.of(configuration(USER, "wrong"), configuration("unknown", SECRET), configuration(null, null));
        var failures = clients.stream().map(client -> failureOf(() -> sendAs(client, topic))).toList();
        assertSilent(simpleConsumer(), 0);
        return expect(List.of(REJECTED, REJECTED, REJECTED), failures);
    }

    public Object topicWithoutRightsIsRejected() throws Exception {
        create("NORMAL", 1);
        var other = "other-" + topic;
        createTopic(other, "NORMAL", 1);
        var failures = List.of(failureOf(() -> sendAs(configuration(), other)), failureOf(() -> receiveAs(group, other)));
        return expect(List.of(REJECTED, REJECTED), failures);
    }

    public Object groupWithoutRightsIsRejected() throws Exception {
        create("NORMAL", 1);
        createGroup("other-" + group, settings -> {});
        send(List.of("order"));
        assertEquals(List.of("order"), bodies(consume(simpleConsumer(), 1)));
        // The proxy rejects the consumer's settings, so that it does not start.
        return expect("IllegalStateException", failureOf(() -> receiveAs("other-" + group, topic)));
    }

    private Object sendAs(ClientConfiguration client, String target) throws Exception {
        var sender = closeLater(SDK.newProducerBuilder().setClientConfiguration(client).build());
        return sender.send(message("order").setTopic(target).build());
    }

    private Object receiveAs(String consumerGroup, String source) throws Exception {
        return simpleConsumer(configuration(), consumerGroup, source, FilterExpression.SUB_ALL).receive(1, LONG);
    }
}
