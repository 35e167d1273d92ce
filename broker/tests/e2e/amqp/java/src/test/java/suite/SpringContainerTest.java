package suite;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.rabbitmq.client.ShutdownSignalException;
import java.util.Arrays;
import java.util.HashSet;
import java.util.List;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.EnumSource;
import org.springframework.amqp.AmqpException;
import org.springframework.amqp.AmqpRejectAndDontRequeueException;
import org.springframework.amqp.core.AnonymousQueue;
import org.springframework.amqp.core.BindingBuilder;
import org.springframework.amqp.core.FanoutExchange;
import org.springframework.amqp.core.MessageListener;
import org.springframework.amqp.core.Queue;
import org.springframework.amqp.core.QueueBuilder;
import org.springframework.amqp.rabbit.config.RetryInterceptorBuilder;
import org.springframework.amqp.rabbit.connection.AbstractConnectionFactory.AddressShuffleMode;
import org.springframework.amqp.rabbit.connection.CachingConnectionFactory.ConfirmType;
import org.springframework.amqp.rabbit.connection.RabbitUtils;
import org.springframework.amqp.rabbit.listener.ListenerContainerConsumerFailedEvent;
import org.springframework.amqp.rabbit.listener.MissingQueueEvent;
import org.springframework.amqp.rabbit.retry.RejectAndDontRequeueRecoverer;

/** The simple and direct listener containers. */
class SpringContainerTest extends SpringFixture {
    private static Stream<Throwable> causes(Throwable error) {
        return Stream.iterate(error, cause -> cause != null, Throwable::getCause);
    }

    private static QueueBuilder deadLetteringTo(String name, String target) {
        return QueueBuilder.durable(name).deadLetterExchange("").deadLetterRoutingKey(target);
    }

    @ParameterizedTest
    @EnumSource
    void containerReceivesInOrderAndAcknowledges(Container type) throws Exception {
        String queue = queue();
        var container = container(type, queue);
        container.setConnectionFactory(newFactory());
        container.setPrefetchCount(10);
        start(container);
        for (int i = 0; i < 100; i++) {
            template.convertAndSend(queue, "m" + i);
        }
        for (int i = 0; i < 100; i++) {
            assertEquals("m" + i, Broker.take(received));
        }
        container.stop();
        awaitConsumers(queue, 0);
        assertNull(template.receive(queue));
    }

    @ParameterizedTest
    @EnumSource
    void failedListenerRollsBackItsSends(Container type) throws Exception {
        String source = queue();
        String target = queue();
        var container = container(type, source);
        container.setChannelTransacted(true);
        template.setChannelTransacted(true);
        container.setMessageListener((MessageListener) message -> {
            boolean isRedelivered = message.getMessageProperties().isRedelivered();
            template.convertAndSend(target, isRedelivered ? "second attempt" : "first attempt");
            if (!isRedelivered) {
                throw new IllegalStateException("the first attempt fails");
            }
        });
        start(container);
        template.convertAndSend(source, "work");
        assertEquals("second attempt", receive(target));
    }

    @ParameterizedTest
    @EnumSource
    void exhaustedRetriesEndInTheDeadLetterQueue(Container type) {
        String dead = queue();
        String queue = queue(deadLetteringTo(Broker.unique(), dead));
        var container = container(type, queue);
        container.setAdviceChain(RetryInterceptorBuilder.stateless()
                .maxRetries(2).backOffOptions(1, 2, 10).recoverer(new RejectAndDontRequeueRecoverer()).build());
        container.setMessageListener((MessageListener) message -> {
            received.add(text(message));
            throw new IllegalStateException("every attempt fails");
        });
        start(container);
        template.convertAndSend(queue, "poison");
        var death = template.receive(dead, Broker.TIMEOUT_MS).getMessageProperties().getXDeathHeader().get(0);
        assertEquals(List.of(queue, "rejected", 1L), List.of(death.get("queue"), death.get("reason"), death.get("count")));
        assertEquals(3, received.size());
    }

    @Test
    void retryLoopThroughWaitingQueueCountsAttempts() throws Exception {
        String queue = Broker.unique();
        String waiting = queue(deadLetteringTo(Broker.unique(), queue).ttl(50));
        queue(deadLetteringTo(queue, waiting));
        var container = container(Container.SIMPLE, queue);
        container.setMessageListener((MessageListener) message -> {
            long retries = message.getMessageProperties().getRetryCount();
            received.add("retry " + retries);
            if (retries < 3) {
                throw new AmqpRejectAndDontRequeueException("try again later");
            }
        });
        start(container);
        template.convertAndSend(queue, "work");
        for (int i = 0; i <= 3; i++) {
            assertEquals("retry " + i, Broker.take(received));
        }
    }

    @Test
    void standbyTakesOverFromExclusiveConsumer() throws Exception {
        String queue = queue();
        var active = container(Container.SIMPLE, queue);
        active.setExclusive(true);
        start(active);
        awaitConsumers(queue, 1);

        var failures = new LinkedBlockingQueue<Throwable>();
        var standby = container(Container.SIMPLE, queue);
        standby.setConnectionFactory(newFactory());
        standby.setExclusive(true);
        standby.setApplicationEventPublisher(event -> {
            if (event instanceof ListenerContainerConsumerFailedEvent failed && failed.getThrowable() != null) {
                failures.add(failed.getThrowable());
            }
        });
        start(standby);
        assertTrue(causes(Broker.take(failures)).anyMatch(
                cause -> cause instanceof ShutdownSignalException signal && RabbitUtils.isExclusiveUseChannelClose(signal)));
        active.stop();
        template.convertAndSend(queue, "for the standby");
        assertEquals("for the standby", Broker.take(received));
    }

    @Test
    void mismatchedQueueStopsTheContainer() {
        String name = Broker.unique();
        admin.declareQueue(QueueBuilder.durable(name).ttl(1000).build());
        context.getBeanFactory().registerSingleton(name, new Queue(name));
        var container = container(Container.SIMPLE, name);
        container.setMismatchedQueuesFatal(true);
        var error = assertThrows(AmqpException.class, () -> start(container));
        assertTrue(RabbitUtils.isMismatchedQueueArgs(error), error.toString());
    }

    @Test
    void missingQueueStopsTheContainer() {
        var container = container(Container.SIMPLE, Broker.unique());
        container.setMissingQueuesFatal(true);
        var error = assertThrows(AmqpException.class, () -> start(container));
        assertTrue(causes(error).anyMatch(
                cause -> cause instanceof ShutdownSignalException signal && RabbitUtils.isPassiveDeclarationChannelClose(signal)));
    }

    @ParameterizedTest
    @EnumSource
    void containerWaitsForMissingQueue(Container type) throws Exception {
        String queue = Broker.unique();
        var missing = new LinkedBlockingQueue<String>();
        var container = container(type, queue);
        container.setMissingQueuesFatal(false);
        container.setApplicationEventPublisher(event -> {
            if (event instanceof MissingQueueEvent found) {
                missing.add(found.getQueue());
            }
        });
        start(container);
        assertEquals(queue, Broker.take(missing));
        queue(QueueBuilder.durable(queue));
        template.convertAndSend(queue, "at last");
        assertEquals("at last", Broker.take(received));
    }

    @ParameterizedTest
    @EnumSource
    void containerRedeclaresDeletedQueue(Container type) throws Exception {
        String queue = queue();
        start(container(type, queue));
        awaitConsumers(queue, 1);
        assertTrue(admin.deleteQueue(queue));
        awaitConsumers(queue, 1);
        template.convertAndSend(queue, "after the deletion");
        assertEquals("after the deletion", Broker.take(received));
    }

    /** The durable queues keep their messages, and the admin declares the exclusive queue again on another node. */
    @ParameterizedTest
    @EnumSource
    @EnabledIfEnvironmentVariable(named = "NODE_PORTS", matches = ".+,.+")
    void containerRecoversAfterItsNodeIsKilled(Container type) throws Exception {
        String[] ports = System.getenv("NODE_PORTS").split(",");
        factory.setAddresses(Arrays.stream(ports).map(port -> Broker.HOST + ":" + port).collect(Collectors.joining(",")));
        factory.setAddressShuffleMode(AddressShuffleMode.NONE);
        factory.setPublisherConfirmType(ConfirmType.SIMPLE);
        var events = new FanoutExchange(Broker.unique());
        var anonymous = new AnonymousQueue();
        declare(events, anonymous, BindingBuilder.bind(anonymous).to(events));
        String work = queue();
        String backlog = queue();
        for (String queue : List.of(work, anonymous.getName())) {
            var container = container(type, queue);
            container.setMissingQueuesFatal(false);
            start(container);
        }
        for (int round = 0; round < ports.length; round++) {
            sendConfirmed("", backlog, "backlog " + round);
            var connection = factory.createConnection().getDelegate();
            Broker.control("kill " + connection.getPort());
            Broker.eventually("the disconnection", () -> !connection.isOpen());
            awaitConsumers(anonymous.getName(), 1);
            sendConfirmed("", work, "work " + round);
            sendConfirmed(events.getName(), "", "event " + round);
            // A message of the previous round can be redelivered if its acknowledgement was lost.
            var pending = new HashSet<>(List.of("work " + round, "event " + round));
            while (!pending.isEmpty()) {
                pending.remove(Broker.take(received));
            }
            Broker.control("start");
        }
        for (int round = 0; round < ports.length; round++) {
            assertEquals("backlog " + round, template.receiveAndConvert(backlog));
        }
    }

    private void sendConfirmed(String exchange, String key, String text) {
        template.invoke(operations -> {
            operations.convertAndSend(exchange, key, text);
            operations.waitForConfirmsOrDie(Broker.TIMEOUT_MS);
            return null;
        });
    }
}
