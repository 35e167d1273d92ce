import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.Locale;
import java.util.Scanner;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Callable;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;
import java.util.function.IntFunction;
import java.util.function.LongSupplier;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.exception.MQBrokerException;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendCallback;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

/**
 * A load generator for RocketMQ. It prints its results as one line of JSON.
 *
 * <p>Each line of standard input is a load, so that this JVM stays warm: NAME_SERVER MODE TOPIC RECORDS SIZE ARGUMENT
 * WARM_UP
 *
 * <p>produce sends batches of ARGUMENT messages from several threads, sync sends single messages with a tag and a key
 * from ARGUMENT threads, and consume reads batches of ARGUMENT. latency sends ARGUMENT messages per second, and timers
 * sends messages that are due at random times within ARGUMENT milliseconds. Both measure from each intended time until
 * delivery. All modes first warm up both JVMs with WARM_UP messages, and then print a line that says so.
 */
public class RocketLoad {
    static final String WARMED_UP = "warmed up";
    static final int SENDERS = 8;
    static final int SEND_ATTEMPTS = 20;
    static final int TIMER_SENDERS = 32;
    /** RocketMQ delivers a delayed message up to this much early. */
    static final long TIMER_PRECISION_MS = 1000;

    /** Shuts down the clients of the current load. */
    static final List<Runnable> cleanups = new ArrayList<>();

    interface BatchHandler {
        void batch(List<MessageExt> messages);
    }

    static DefaultMQPushConsumer consumer(String[] arguments, int batch, BatchHandler handler) throws Exception {
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer("load-" + System.nanoTime());
        consumer.setNamesrvAddr(arguments[0]);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.setConsumeMessageBatchMaxSize(batch);
        // With the default intervals, the broker may take 30 s to learn about the consumer.
        consumer.setHeartbeatBrokerInterval(1000);
        consumer.setPollNameServerInterval(1000);
        consumer.subscribe(arguments[2], "*");
        consumer.registerMessageListener(
                (org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently)
                        (messages, context) -> {
                            handler.batch(messages);
                            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
                        });
        consumer.start();
        cleanups.add(consumer::shutdown);
        return consumer;
    }

    static DefaultMQProducer producer(String[] arguments) throws Exception {
        DefaultMQProducer producer = new DefaultMQProducer("load");
        producer.setNamesrvAddr(arguments[0]);
        producer.setSendMsgTimeout(30_000);
        producer.start();
        cleanups.add(producer::shutdown);
        return producer;
    }

    /** Sends a batch and waits for its acknowledgement. A busy broker rejects some, which are sent again. */
    static void sendBatch(DefaultMQProducer producer, List<Message> messages) throws Exception {
        for (int attempt = 1; ; attempt++) {
            try {
                var result = messages.size() == 1 ? producer.send(messages.get(0)) : producer.send(messages);
                if (result.getSendStatus() != SendStatus.SEND_OK) {
                    throw new IllegalStateException("the broker responded with " + result.getSendStatus());
                }
                return;
            } catch (MQBrokerException | MQClientException error) {
                if (attempt == SEND_ATTEMPTS) {
                    throw error;
                }
                Thread.sleep(10L * attempt);
            }
        }
    }

    /** Sends at least the given number of messages as fast as possible, and returns the latency of each batch. */
    static long[] flood(DefaultMQProducer producer, int records, int batch, int senders, IntFunction<Message> message)
            throws Exception {
        long[] latencies = new long[(records + batch - 1) / batch];
        AtomicInteger next = new AtomicInteger();
        Callable<Void> sender = () -> {
            for (int index = next.getAndIncrement(); index < latencies.length; index = next.getAndIncrement()) {
                List<Message> messages = new ArrayList<>(batch);
                for (int i = 0; i < batch; i++) {
                    messages.add(message.apply(index * batch + i));
                }
                long sent = System.nanoTime();
                sendBatch(producer, messages);
                latencies[index] = System.nanoTime() - sent;
            }
            return null;
        };
        var threads = Executors.newCachedThreadPool();
        cleanups.add(threads::shutdown);
        for (Future<Void> result : threads.invokeAll(Collections.nCopies(senders, sender))) {
            result.get();
        }
        return latencies;
    }

    static void produce(String[] arguments, int records, int batch, int senders, IntFunction<Message> message)
            throws Exception {
        DefaultMQProducer producer = producer(arguments);
        flood(producer, Integer.parseInt(arguments[6]), batch, senders, message);
        System.out.println(WARMED_UP);
        long started = System.nanoTime();
        long[] latencies = flood(producer, records, batch, senders, message);
        int sent = latencies.length * batch;
        print(sent, (long) sent * message.apply(0).getBody().length, System.nanoTime() - started, percentiles(latencies));
    }

    static void consume(String[] arguments, int records, int batch) throws Exception {
        int warmUp = Integer.parseInt(arguments[6]);
        CountDownLatch done = new CountDownLatch(1);
        consumer(arguments, batch, new BatchHandler() {
            int skipped;
            int received;
            long bytes;
            long started;

            @Override
            public synchronized void batch(List<MessageExt> messages) {
                if (skipped <= warmUp) {
                    skipped += messages.size();
                    if (skipped > warmUp) {
                        System.out.println(WARMED_UP);
                        started = System.nanoTime();
                    }
                } else if (received < records) {
                    received += messages.size();
                    messages.forEach(message -> bytes += message.getBody().length);
                    if (received >= records) {
                        print(received, bytes, System.nanoTime() - started, "");
                        done.countDown();
                    }
                }
            }
        });
        if (!done.await(100, TimeUnit.SECONDS)) {
            throw new IllegalStateException("fewer than " + records + " records arrived");
        }
    }

    /** Sends messages at a fixed rate, each carrying its intended send time. Returns the start time in nanoseconds. */
    static long send(DefaultMQProducer producer, String topic, int records, int size, int rate, AtomicInteger failed)
            throws Exception {
        long started = System.nanoTime();
        for (int i = 0; i < records; i++) {
            long due = started + (long) (i * 1e9 / rate);
            for (long left = due - System.nanoTime(); left > 0; left = due - System.nanoTime()) {
                LockSupport.parkNanos(left);
            }
            byte[] body = new byte[size];
            Arrays.fill(body, (byte) 'x');
            ByteBuffer.wrap(body).putLong(due);
            producer.send(new Message(topic, body), new SendCallback() {
                @Override
                public void onSuccess(SendResult result) {}

                @Override
                public void onException(Throwable error) {
                    failed.incrementAndGet();
                }
            });
        }
        return started;
    }

    static void latency(String[] arguments, int records, int size, int rate) throws Exception {
        long[] latencies = new long[records];
        AtomicInteger warmUpReceived = new AtomicInteger();
        AtomicInteger received = new AtomicInteger();
        AtomicInteger failed = new AtomicInteger();
        AtomicLong measureFrom = new AtomicLong(Long.MAX_VALUE);
        CountDownLatch done = new CountDownLatch(1);
        consumer(arguments, 32, messages -> {
            long now = System.nanoTime();
            for (MessageExt message : messages) {
                long due = ByteBuffer.wrap(message.getBody()).getLong();
                if (due < measureFrom.get()) {
                    warmUpReceived.incrementAndGet();
                    continue;
                }
                int index = received.getAndIncrement();
                if (index < records) {
                    latencies[index] = now - due;
                }
                if (index == records - 1) {
                    done.countDown();
                }
            }
        });
        DefaultMQProducer producer = producer(arguments);
        // Send until the consumer has been assigned its queues, warm up the JVM, and wait for those messages to arrive.
        int sent = 0;
        for (int i = 0; i < 300 && warmUpReceived.get() == 0; i++) {
            send(producer, arguments[2], 10, size, 100, failed);
            sent += 10;
        }
        IntFunction<Message> message = number -> new Message(arguments[2], new byte[size]);
        sent += flood(producer, Integer.parseInt(arguments[6]), 1, SENDERS, message).length;
        send(producer, arguments[2], records / 8, size, rate, failed);
        sent += records / 8;
        for (int i = 0; i < 3000 && warmUpReceived.get() + failed.get() < sent; i++) {
            Thread.sleep(10);
        }
        failed.set(0);
        System.out.println(WARMED_UP);
        measureFrom.set(System.nanoTime());
        long started = send(producer, arguments[2], records, size, rate, failed);
        if (!done.await(30, TimeUnit.SECONDS) || failed.get() > 0) {
            throw new IllegalStateException(received + " of " + records + " records arrived, " + failed + " failed");
        }
        print(records, (long) records * size, System.nanoTime() - started, percentiles(latencies));
    }

    /** Returns the percentiles of latencies in nanoseconds as JSON fields. */
    static String percentiles(long[] latencies) {
        Arrays.sort(latencies);
        String extraFields = "";
        for (String[] part : new String[][] {{"p50", "0.5"}, {"p99", "0.99"}, {"p999", "0.999"}, {"max", "1"}}) {
            int index = Math.min((int) (Double.parseDouble(part[1]) * latencies.length), latencies.length - 1);
            extraFields += String.format(Locale.ROOT, ",\"%s_ms\":%.3f", part[0], latencies[index] / 1e6);
        }
        return extraFields;
    }

    static void timers(String[] arguments, int records, int size, int spreadMs) throws Exception {
        BlockingQueue<Long> lateness = new LinkedBlockingQueue<>();
        consumer(arguments, 32, messages -> {
            long nowMs = System.currentTimeMillis();
            for (MessageExt message : messages) {
                long lateMs = nowMs - ByteBuffer.wrap(message.getBody()).getLong();
                lateness.add(TimeUnit.MILLISECONDS.toNanos(Math.max(0, lateMs)));
            }
        });
        DefaultMQProducer producer = producer(arguments);
        int warmUp = Integer.parseInt(arguments[6]);
        long warmUpMs = System.currentTimeMillis();
        schedule(producer, arguments[2], warmUp, size, () -> System.currentTimeMillis() + 2 * TIMER_PRECISION_MS);
        // The warm-up shows how long scheduling takes.
        long leadMs = (System.currentTimeMillis() - warmUpMs) * 3 / 2 * records / warmUp + 3 * TIMER_PRECISION_MS;
        take(lateness, warmUp);
        long firstMs = (System.currentTimeMillis() + leadMs) / TIMER_PRECISION_MS * TIMER_PRECISION_MS;
        LongSupplier dueMs = () -> firstMs + ThreadLocalRandom.current().nextInt(spreadMs + 1);
        schedule(producer, arguments[2], records, size, dueMs);
        long waitMs = firstMs - TIMER_PRECISION_MS - System.currentTimeMillis();
        if (waitMs < 0) {
            throw new IllegalStateException("the timers were due before all were scheduled");
        }
        Thread.sleep(waitMs);
        System.out.println(WARMED_UP);
        long started = System.nanoTime();
        long[] latencies = take(lateness, records);
        print(records, (long) records * size, System.nanoTime() - started, percentiles(latencies));
    }

    /** Sends delayed messages, each carrying its due time. RocketMQ does not accept them in batches. */
    static void schedule(DefaultMQProducer producer, String topic, int records, int size, LongSupplier dueMs)
            throws Exception {
        flood(producer, records, 1, TIMER_SENDERS, number -> {
            long due = dueMs.getAsLong();
            Message message = new Message(topic, ByteBuffer.allocate(size).putLong(due).array());
            message.setDeliverTimeMs(due);
            return message;
        });
    }

    static long[] take(BlockingQueue<Long> queue, int count) throws InterruptedException {
        long[] values = new long[count];
        for (int index = 0; index < count; index++) {
            Long value = queue.poll(60, TimeUnit.SECONDS);
            if (value == null) {
                throw new IllegalStateException(index + " of " + count + " records arrived");
            }
            values[index] = value;
        }
        return values;
    }

    static void print(int records, long bytes, long nanoseconds, String extraFields) {
        String template = "{\"records\":%d,\"bytes\":%d,\"seconds\":%.6f%s}";
        System.out.println(String.format(Locale.ROOT, template, records, bytes, nanoseconds / 1e9, extraFields));
    }

    public static void main(String[] arguments) {
        new Scanner(System.in).useDelimiter("\n").forEachRemaining(line -> run(line.split(" ")));
        // Exit without waiting for the client threads.
        System.exit(0);
    }

    static void run(String[] arguments) {
        if (arguments.length != 7) {
            System.err.println("expected NAME_SERVER MODE TOPIC RECORDS SIZE ARGUMENT WARM_UP");
            System.exit(2);
        }
        int records = Integer.parseInt(arguments[3]);
        int size = Integer.parseInt(arguments[4]);
        int argument = Integer.parseInt(arguments[5]);
        String topic = arguments[2];
        byte[] body = new byte[size];
        try {
            switch (arguments[1]) {
                case "produce" -> produce(arguments, records, argument, SENDERS, number -> new Message(topic, body));
                case "sync" -> produce(arguments, records, 1, argument,
                        number -> new Message(topic, "created", "order-" + number, body));
                case "consume" -> consume(arguments, records, argument);
                case "timers" -> timers(arguments, records, size, argument);
                default -> latency(arguments, records, size, argument);
            }
        } catch (Exception error) {
            System.err.println(error);
            System.exit(1);
        }
        cleanups.forEach(Runnable::run);
        cleanups.clear();
    }
}
