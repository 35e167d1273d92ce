package suite;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.springframework.amqp.core.Declarable;
import org.springframework.amqp.core.Exchange;
import org.springframework.amqp.core.Message;
import org.springframework.amqp.core.MessageListener;
import org.springframework.amqp.core.Queue;
import org.springframework.amqp.core.QueueBuilder;
import org.springframework.amqp.rabbit.connection.CachingConnectionFactory;
import org.springframework.amqp.rabbit.core.RabbitAdmin;
import org.springframework.amqp.rabbit.core.RabbitTemplate;
import org.springframework.amqp.rabbit.listener.AbstractMessageListenerContainer;
import org.springframework.amqp.rabbit.listener.DirectMessageListenerContainer;
import org.springframework.amqp.rabbit.listener.SimpleMessageListenerContainer;
import org.springframework.context.support.GenericApplicationContext;

/** Gives each Spring test an application context with an admin and a template, and cleans up afterwards. */
abstract class SpringFixture {
    /** Spring's two listener containers. */
    enum Container {
        SIMPLE,
        DIRECT
    }

    final GenericApplicationContext context = new GenericApplicationContext();
    /** The bodies that containers have received, unless a test sets its own listener. */
    final BlockingQueue<String> received = new LinkedBlockingQueue<>();

    private final List<AbstractMessageListenerContainer> containers = new ArrayList<>();
    private final List<CachingConnectionFactory> factories = new ArrayList<>();
    CachingConnectionFactory factory;
    RabbitAdmin admin;
    RabbitTemplate template;

    @BeforeEach
    void startContext() throws Exception {
        factory = newFactory();
        admin = new RabbitAdmin(factory);
        template = new RabbitTemplate(factory);
        template.setReplyTimeout(Broker.TIMEOUT_MS);
        context.registerBean(RabbitAdmin.class, () -> admin);
        context.refresh();
    }

    @AfterEach
    void cleanUp() {
        containers.forEach(AbstractMessageListenerContainer::destroy);
        template.stop();
        context.getBeansOfType(Queue.class).values().forEach(queue -> admin.deleteQueue(queue.getName()));
        context.getBeansOfType(Exchange.class).values().forEach(exchange -> admin.deleteExchange(exchange.getName()));
        context.close();
        factories.forEach(CachingConnectionFactory::destroy);
    }

    /** Returns a factory with a connection of its own, which in a cluster goes to the next node. */
    CachingConnectionFactory newFactory() throws Exception {
        var created = new CachingConnectionFactory(Broker.connectionFactory());
        factories.add(created);
        return created;
    }

    /** Registers beans, which the admin declares now and after every reconnection. */
    void declare(Declarable... beans) {
        for (Declarable bean : beans) {
            context.getBeanFactory().registerSingleton(Broker.unique(), bean);
        }
        admin.initialize();
    }

    String queue() {
        return queue(QueueBuilder.durable(Broker.unique()));
    }

    String queue(QueueBuilder builder) {
        Queue queue = builder.build();
        declare(queue);
        return queue.getName();
    }

    /** Returns a container that has not been started. */
    AbstractMessageListenerContainer container(Container type, String... queues) {
        AbstractMessageListenerContainer container;
        if (type == Container.SIMPLE) {
            var simple = new SimpleMessageListenerContainer(factory);
            simple.setReceiveTimeout(50);
            simple.setDeclarationRetries(1);
            container = simple;
        } else {
            var direct = new DirectMessageListenerContainer(factory);
            direct.setMonitorInterval(200);
            container = direct;
        }
        container.setApplicationContext(context);
        container.setQueueNames(queues);
        container.setRecoveryInterval(200);
        container.setFailedDeclarationRetryInterval(200);
        container.setMessageListener((MessageListener) message -> received.add(text(message)));
        containers.add(container);
        return container;
    }

    static void start(AbstractMessageListenerContainer container) {
        container.afterPropertiesSet();
        container.start();
    }

    Object receive(String queue) {
        return template.receiveAndConvert(queue, Broker.TIMEOUT_MS);
    }

    void awaitConsumers(String queue, int count) throws Exception {
        Broker.eventually(count + " consumers", () -> {
            var information = admin.getQueueInfo(queue);
            return information != null && information.getConsumerCount() == count;
        });
    }

    static String text(Message message) {
        return new String(message.getBody(), UTF_8);
    }
}
