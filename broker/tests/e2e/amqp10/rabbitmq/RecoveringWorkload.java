import com.rabbitmq.client.amqp.*;
import com.rabbitmq.client.amqp.impl.AmqpEnvironmentBuilder;
import java.time.Duration;

/** A program for faults.py. Only the library's own recovery restores its connections, topology and links. */
public class RecoveringWorkload {
    private static final String NAME = "rabbitmq-java";
    private static final Environment ENVIRONMENT = new AmqpEnvironmentBuilder().build();

    public static void main(String[] login) throws Exception {
        Connection consuming = connect(login), publishing = connect(login);
        consuming.management().queue(NAME).type(Management.QueueType.QUORUM).declare();
        consuming.management().exchange(NAME).declare();
        consuming.management().binding().sourceExchange(NAME).destinationQueue(NAME).key("k").bind();
        consuming.consumerBuilder().queue(NAME).messageHandler((context, message) -> {
            System.out.println("event consumed " + new String(message.body()));
            context.accept();
        }).build();
        var publisher = publishing.publisherBuilder().exchange(NAME).key("k").build();
        var input = new Thread(() -> new java.util.Scanner(System.in).hasNext());
        input.start();
        for (int number = 0; input.isAlive(); number++, Thread.sleep(50)) {
            String body = NAME + " " + number;
            System.out.println("event sent " + body);
            try {
                publisher.publish(publisher.message(body.getBytes()), result -> {
                    if (result.status() == Publisher.Status.ACCEPTED) {
                        System.out.println("event acknowledged " + body);
                    }
                });
            } catch (AmqpException recovering) {
                System.err.println(recovering);
                Thread.sleep(500);
            }
        }
        Thread.currentThread().join();
    }

    private static Connection connect(String[] login) {
        return ENVIRONMENT.connectionBuilder().host("127.0.0.1").port(Integer.parseInt(login[0]))
                .username(login[1]).password(login[2])
                .recovery().backOffDelayPolicy(BackOffDelayPolicy.fixed(Duration.ofSeconds(1))).connectionBuilder().build();
    }
}
