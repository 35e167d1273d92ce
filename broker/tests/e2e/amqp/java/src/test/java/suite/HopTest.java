package suite;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.rabbitmq.http.client.Client;
import com.rabbitmq.http.client.ClientParameters;
import com.rabbitmq.http.client.JdkHttpClientHttpLayer;
import com.rabbitmq.http.client.domain.ExchangeInfo;
import com.rabbitmq.http.client.domain.OutboundMessage;
import com.rabbitmq.http.client.domain.PolicyInfo;
import com.rabbitmq.http.client.domain.QueryParameters;
import com.rabbitmq.http.client.domain.QueueInfo;
import com.rabbitmq.http.client.domain.UserPermissions;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/** The management API as Hop, RabbitMQ's Java client for it, uses it. */
class HopTest {
    private final String vhost = Broker.unique();
    private Client client;

    @BeforeEach
    void createVhostWithQueue() throws Exception {
        var tls = Broker.sslContext();
        var http = JdkHttpClientHttpLayer.configure().clientBuilderConsumer(builder -> builder.sslContext(tls));
        client = new Client(new ClientParameters()
                .url(System.getenv("MANAGEMENT_URL") + "/api/")
                .username(Broker.USER)
                .password(Broker.PASSWORD)
                .httpLayerFactory(http.create()));
        client.createVhost(vhost);
        client.declareQueue(vhost, "orders", new QueueInfo(true, false, false));
    }

    @AfterEach
    void deleteVhost() {
        client.deleteVhost(vhost);
        assertNull(client.getVhost(vhost));
    }

    @Test
    void theClusterIsDescribed() {
        assertEquals(Broker.USER, client.whoAmI().getName());
        assertEquals(client.getClusterName().getName(), client.getOverview().getClusterName());
        assertTrue(client.getNode(client.getOverview().getNode()).isRunning());
        assertTrue(client.getDefinitions().getQueues().stream().anyMatch(queue -> queue.getVhost().equals(vhost)));
    }

    @Test
    void aPublishedMessageIsRoutedAndCounted() throws Exception {
        var message = new OutboundMessage().payload("hello").utf8Encoded().properties(Map.of("delivery_mode", 2));
        client.declareExchange(vhost, "events", new ExchangeInfo("topic", true, false));
        client.bindQueue(vhost, "orders", "events", "order.*");
        assertEquals("order.*", client.getBindingsBySource(vhost, "events").get(0).getRoutingKey());
        assertTrue(client.publish(vhost, "events", "order.new", message));
        Broker.eventually("the message is counted", () -> client.getQueue(vhost, "orders").getMessagesReady() == 1);
        assertEquals("hello", client.get(vhost, "orders").getPayload());
    }

    @Test
    void queuesAreListedInPagesWithTheirPolicy() throws Exception {
        client.declareQueue(vhost, "returns", new QueueInfo(true, false, false));
        client.declarePolicy(vhost, "bounded", new PolicyInfo("^ord", 1, "queues", Map.of("max-length", 5)));
        Broker.eventually("the policy applies", () -> "bounded".equals(client.getQueue(vhost, "orders").getPolicy()));
        var page = client.getQueues(vhost, new QueryParameters().pagination().pageSize(1).query());
        assertEquals(2, page.getPageCount());
        assertEquals(1, page.getItemsAsList().size());
    }

    @Test
    void aNewUserConsumesUntilItsConnectionIsClosed() throws Exception {
        String user = Broker.unique();
        client.createUser(user, "secret".toCharArray(), List.of("monitoring"));
        client.updatePermissions(vhost, user, new UserPermissions(".*", ".*", ".*"));
        assertEquals(List.of("monitoring"), client.getUser(user).getTags());
        var factory = Broker.connectionFactory();
        factory.setUsername(user);
        factory.setPassword("secret");
        factory.setVirtualHost(vhost);
        var connection = factory.newConnection("worker");
        connection.createChannel().basicConsume("orders", (tag, delivery) -> {}, tag -> {});

        Broker.eventually("the consumer is listed", () -> client.getConsumers(vhost).size() == 1);
        String name = client.getConnectionsOfUser(user).get(0).getName();
        Broker.eventually("the channel is listed", () -> client.getChannels(name).size() == 1);
        assertEquals("worker", client.getConnection(name).getClientProperties().getConnectionName());
        client.closeConnection(name, "maintenance");
        Broker.eventually("the connection closes", () -> !connection.isOpen());
        client.deleteUser(user);
    }
}
