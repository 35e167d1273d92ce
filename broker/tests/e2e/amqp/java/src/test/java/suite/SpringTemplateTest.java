package suite;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.Map;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.amqp.AmqpException;
import org.springframework.amqp.core.BindingBuilder;
import org.springframework.amqp.core.HeadersExchange;
import org.springframework.amqp.core.MessageListener;
import org.springframework.amqp.core.Queue;
import org.springframework.amqp.core.QueueBuilder;
import org.springframework.amqp.core.TopicExchange;
import org.springframework.amqp.rabbit.connection.CachingConnectionFactory.ConfirmType;
import org.springframework.amqp.rabbit.connection.CorrelationData;
import org.springframework.amqp.rabbit.connection.RabbitUtils;
import org.springframework.amqp.rabbit.core.RabbitTemplate;
import org.springframework.amqp.rabbit.transaction.RabbitTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;

/** RabbitAdmin and RabbitTemplate. */
class SpringTemplateTest extends SpringFixture {
    /** Sends a mandatory message, and returns its correlation data once the broker has acked or nacked it. */
    private CorrelationData sendConfirmed(String exchange, String key, boolean expectsAck) throws Exception {
        var confirming = newFactory();
        confirming.setPublisherConfirmType(ConfirmType.CORRELATED);
        confirming.setPublisherReturns(true);
        var sender = new RabbitTemplate(confirming);
        sender.setMandatory(true);
        var correlation = new CorrelationData();
        // The channel is held until the confirm, or Spring could close it first and report that as the reason.
        var confirm = sender.invoke(operations -> {
            operations.convertAndSend(exchange, key, "body", correlation);
            return correlation.getFuture().orTimeout(Broker.TIMEOUT_MS, MILLISECONDS).join();
        });
        assertEquals(expectsAck, confirm.ack());
        return correlation;
    }

    @Test
    void adminDeclaresTheTopologyOfTheContext() {
        var topic = new TopicExchange(Broker.unique());
        var headers = new HeadersExchange(Broker.unique());
        Queue queue = QueueBuilder.durable(Broker.unique()).quorum().build();
        declare(topic, headers, queue,
                BindingBuilder.bind(headers).to(topic).with("order.#"),
                BindingBuilder.bind(queue).to(headers).whereAll(Map.of("region", "eu")).match());
        for (String key : new String[] {"invoice.new", "order.new"}) {
            for (String region : new String[] {"us", "eu"}) {
                template.convertAndSend(topic.getName(), key, key + " " + region, message -> {
                    message.getMessageProperties().setHeader("region", region);
                    return message;
                });
            }
        }
        assertEquals("order.new eu", receive(queue.getName()));
    }

    @Test
    void adminCountsPurgesAndDeletes() throws Exception {
        String queue = queue();
        template.convertAndSend(queue, "a");
        template.convertAndSend(queue, "b");
        Broker.eventually("two messages", () -> admin.getQueueInfo(queue).getMessageCount() == 2);
        assertEquals(2, admin.purgeQueue(queue));
        assertNull(template.receive(queue));
        assertTrue(admin.deleteQueue(queue));
        assertNull(admin.getQueueInfo(queue));
    }

    @Test
    void springRecognizesMismatchedDeclaration() {
        Queue other = QueueBuilder.durable(queue()).ttl(1000).build();
        assertTrue(RabbitUtils.isMismatchedQueueArgs(assertThrows(AmqpException.class, () -> admin.declareQueue(other))));
    }

    @Test
    void routedMessageIsConfirmed() throws Exception {
        String queue = queue();
        assertNull(sendConfirmed("", queue, true).getReturned());
        assertEquals("body", template.receiveAndConvert(queue));
    }

    @Test
    void unroutableMessageIsReturnedBeforeItsConfirm() throws Exception {
        var returned = sendConfirmed("", Broker.unique(), true).getReturned();
        assertEquals(312, returned.getReplyCode());
        assertEquals("NO_ROUTE", returned.getReplyText());
        assertEquals("body", text(returned.getMessage()));
    }

    @Test
    void missingExchangeFailsTheConfirm() throws Exception {
        String reason = sendConfirmed(Broker.unique(), "", false).getFuture().get().reason();
        assertTrue(reason.contains("NOT_FOUND - no exchange"), reason);
    }

    @Test
    void fullQueueNacksThePublish() throws Exception {
        String queue = queue(QueueBuilder.durable(Broker.unique()).maxLength(1).overflow(QueueBuilder.Overflow.rejectPublish));
        sendConfirmed("", queue, true);
        sendConfirmed("", queue, false);
    }

    @ParameterizedTest(name = "direct reply-to: {0}")
    @ValueSource(booleans = {true, false})
    void sendAndReceiveReturnsTheReply(boolean isDirect) throws Exception {
        String queue = queue();
        var server = container(Container.SIMPLE, queue);
        server.setConnectionFactory(newFactory());
        var replier = new RabbitTemplate(server.getConnectionFactory());
        server.setMessageListener((MessageListener) request -> {
            String replyTo = request.getMessageProperties().getReplyTo();
            received.add(replyTo);
            replier.convertAndSend(replyTo, (Object) text(request).toUpperCase(), reply -> {
                reply.getMessageProperties().setCorrelationId(request.getMessageProperties().getCorrelationId());
                return reply;
            });
        });
        start(server);
        template.setUseTemporaryReplyQueues(!isDirect);
        for (int i = 0; i < 5; i++) {
            assertEquals("PING " + i, template.convertSendAndReceive(queue, "ping " + i));
            // Spring silently falls back to temporary queues if its probe for direct reply-to fails.
            assertEquals(isDirect, Broker.take(received).startsWith("amq.rabbitmq.reply-to"));
        }
    }

    @Test
    void transactionMovesMessageOnlyIfItCommits() throws Exception {
        String source = queue();
        String target = queue();
        sendConfirmed("", source, true);
        template.setChannelTransacted(true);
        var transaction = new TransactionTemplate(new RabbitTransactionManager(factory));
        transaction.executeWithoutResult(status -> {
            assertFalse(template.receive(source).getMessageProperties().isRedelivered());
            template.convertAndSend(target, "rolled back");
            status.setRollbackOnly();
        });
        Broker.eventually("the requeue", () -> admin.getQueueInfo(source).getMessageCount() == 1);
        transaction.executeWithoutResult(status -> template.send(target, template.receive(source)));
        factory.resetConnection();
        assertEquals("body", template.receiveAndConvert(target));
        assertNull(template.receive(source));
    }
}
