import com.rabbitmq.client.amqp.Connection;
import com.rabbitmq.client.amqp.Environment;
import com.rabbitmq.client.amqp.Publisher;
import com.rabbitmq.client.amqp.impl.AmqpEnvironmentBuilder;
import java.nio.ByteBuffer;
import java.util.Locale;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;
import java.util.stream.LongStream;

/**
 * The load of amqp10_load.c at an unlimited rate, with RabbitMQ's AMQP 1.0 client at its defaults.
 *
 * <p>Arguments: PUBLISHER_PORT CONSUMER_PORT QUEUE IN_FLIGHT SECONDS
 */
public class Amqp10Load {
    private static final int BODY_BYTES = 1024;
    /** Limits how far the publisher is ahead of the consumer. */
    private static final Semaphore lag = new Semaphore(5000);
    private static final AtomicLong confirmed = new AtomicLong();
    private static LongStream.Builder latenciesUs = LongStream.builder();
    private static long received;

    public static void main(String[] args) throws InterruptedException {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> fail(error.toString()));
        Environment environment = new AmqpEnvironmentBuilder().build();
        Publisher publisher = connect(environment, args[0]).publisherBuilder().queue(args[2]).build();
        connect(environment, args[1]).consumerBuilder().queue(args[2]).messageHandler((context, message) -> {
            consume(ByteBuffer.wrap(message.body()));
            context.accept();
            lag.release();
        }).build();
        new Thread(() -> report(Integer.parseInt(args[4]))).start();

        Semaphore inFlight = new Semaphore(Integer.parseInt(args[3]));
        for (long number = 0; ; number++) {
            lag.acquire();
            inFlight.acquire();
            byte[] body = ByteBuffer.allocate(BODY_BYTES).putLong(number).putLong(System.nanoTime()).array();
            publisher.publish(publisher.message(body), context -> {
                if (context.status() != Publisher.Status.ACCEPTED) fail("a message was " + context.status());
                confirmed.incrementAndGet();
                inFlight.release();
            });
        }
    }

    private static Connection connect(Environment environment, String port) {
        return environment.connectionBuilder().host("127.0.0.1").port(Integer.parseInt(port)).build();
    }

    private static synchronized void consume(ByteBuffer body) {
        if (body.getLong() != received++) fail("a message is out of order");
        latenciesUs.add((System.nanoTime() - body.getLong()) / 1000);
    }

    private static synchronized LongStream takeLatencies() {
        LongStream taken = latenciesUs.build();
        latenciesUs = LongStream.builder();
        return taken;
    }

    /** Prints one line per second in PerfTest's format, and then ends the program. */
    private static void report(int seconds) {
        long start = System.nanoTime();
        for (double last = 0; last < seconds; ) {
            LockSupport.parkNanos(1_000_000_000);
            double now = (System.nanoTime() - start) / 1e9, confirmRate = confirmed.getAndSet(0) / (now - last);
            long[] sorted = takeLatencies().sorted().toArray();
            System.out.printf(Locale.ROOT, "time %.3f s, confirmed: %.1f msg/s, received: %.1f msg/s",
                    now, confirmRate, sorted.length / (now - last));
            if (sorted.length > 0) {
                System.out.print(", consumer latency: " + sorted[0]);
                for (int rank : new int[] {50, 75, 95, 99}) System.out.print("/" + sorted[sorted.length * rank / 100]);
            }
            System.out.println();
            last = now;
        }
        System.exit(0);
    }

    private static void fail(String reason) {
        System.err.println(reason);
        System.exit(1);
    }
}
