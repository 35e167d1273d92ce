import java.nio.charset.StandardCharsets;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.Scanner;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;
import java.util.function.Consumer;
import java.util.function.IntConsumer;

import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragely;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.SendCallback;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.remoting.RPCHook;

/**
 * Producers and consumers with the default timeouts, which print the events that history.py checks.
 *
 * <p>The arguments are the prefix of topics and groups, the access key and the secret key. The input line "replace"
 * replaces a consumer of each group, "finish" stops the producers, and the end of the input ends the program.
 */
public class Workload implements TransactionListener {
    private static final int QUEUES = 4;
    private static final int SEND_INTERVAL_MS = 200;
    /** Two consumers of one queue would be in their listeners together for about this long. */
    private static final int LISTENER_MS = 20;
    private static final int FIVE_SECONDS_LEVEL = 2;

    private final String prefix;
    private final RPCHook signer;
    private final TransactionMQProducer producer;
    private final List<Thread> senders = new ArrayList<>();
    private final Queue<DefaultMQPushConsumer> consumers = new ArrayDeque<>();
    /** Stands in for the application's database. */
    private final Map<String, LocalTransactionState> transactions = new ConcurrentHashMap<>();
    private volatile boolean isSending = true;
    private int instances;

    private Workload(String prefix, RPCHook signer) {
        this.prefix = prefix;
        this.signer = signer;
        producer = new TransactionMQProducer(prefix + "-producers", signer);
    }

    public static void main(String[] args) throws Exception {
        Thread.currentThread().setUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            System.exit(1);
        });
        new Workload(args[0], new AclClientRPCHook(new SessionCredentials(args[1], args[2]))).run();
        System.exit(0);
    }

    private void run() throws Exception {
        startConsumers();
        startConsumers();
        startProducers();
        for (Scanner input = new Scanner(System.in); input.hasNextLine(); ) {
            if (input.nextLine().equals("replace")) {
                consumers.remove().shutdown();
                consumers.remove().shutdown();
                startConsumers();
            } else {
                isSending = false;
                for (Thread sender : senders) {
                    sender.join();
                }
                print("finished", "all 0");
            }
        }
    }

    private void startProducers() throws Exception {
        producer.setTransactionListener(this);
        producer.start();
        for (int index = 0; index < QUEUES; index++) {
            int queue = index;
            repeat(number -> {
                Message message = message("ordered", "ordered-" + queue, number);
                while (!send(message, () -> producer.send(message, (queues, sent, key) -> queues.get(queue), null))) {
                    pause(SEND_INTERVAL_MS);
                }
            });
        }
        for (String stream : List.of("plain", "retried", "delayed")) {
            repeat(number -> {
                Message message = message("mixed", stream, number);
                if (stream.equals("delayed")) {
                    message.setDelayTimeLevel(FIVE_SECONDS_LEVEL);
                }
                send(message, () -> producer.send(message));
            });
        }
        repeat(number -> {
            Message message = message("mixed", "batch", number);
            send(message, () -> producer.send(List.of(message)));
        });
        repeat(number -> {
            Message message = message("mixed", "async", number);
            send(message, () -> sendWithCallback(message));
        });
        repeat(number -> sendOneWay(message("mixed", "one-way", number)));
        repeat(number -> {
            Message message = message("mixed", "half", number);
            transactions.put(text(message), LocalTransactionState.UNKNOW);
            send(message, () -> producer.sendMessageInTransaction(message, number));
            // After a failed send, the local transaction has not run, but the half message may be stored.
            transactions.replace(text(message), LocalTransactionState.UNKNOW, LocalTransactionState.ROLLBACK_MESSAGE);
        });
    }

    private SendResult sendWithCallback(Message message) throws Exception {
        var result = new CompletableFuture<SendResult>();
        producer.send(message, new SendCallback() {
            @Override
            public void onSuccess(SendResult sent) {
                result.complete(sent);
            }

            @Override
            public void onException(Throwable error) {
                result.completeExceptionally(error);
            }
        });
        return result.get(1, TimeUnit.MINUTES);
    }

    /** Such a message is never acknowledged, so a crash may lose it. */
    private void sendOneWay(Message message) {
        print("sent", text(message));
        try {
            producer.sendOneway(message);
        } catch (Exception error) {
            System.err.println(text(message) + ": " + error);
            print("failed", text(message));
        }
    }

    /** Commits every second transaction, and leaves half of each kind to a check-back. */
    @Override
    public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
        int number = (Integer) argument;
        boolean commits = number % 2 == 0;
        print(commits ? "committed" : "rolled-back", text(message));
        var state = commits ? LocalTransactionState.COMMIT_MESSAGE : LocalTransactionState.ROLLBACK_MESSAGE;
        transactions.put(text(message), state);
        return number % 4 < 2 ? state : LocalTransactionState.UNKNOW;
    }

    @Override
    public LocalTransactionState checkLocalTransaction(MessageExt message) {
        print("checked", text(message));
        return transactions.get(text(message));
    }

    /** Starts an orderly and a concurrent consumer, which share a new connection. */
    private void startConsumers() throws Exception {
        instances++;
        MessageListenerOrderly orderly = (messages, context) -> {
            print("entered", text(messages.get(0)));
            pause(LISTENER_MS);
            print("consumed", text(messages.get(0)));
            return ConsumeOrderlyStatus.SUCCESS;
        };
        MessageListenerConcurrently concurrent = (messages, context) -> {
            MessageExt message = messages.get(0);
            if (text(message).startsWith("retried") && message.getReconsumeTimes() == 0) {
                context.setDelayLevelWhenNextConsume(1);
                return ConsumeConcurrentlyStatus.RECONSUME_LATER;
            }
            print("consumed", text(message));
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        };
        startConsumer("ordered", consumer -> consumer.registerMessageListener(orderly));
        startConsumer("mixed", consumer -> consumer.registerMessageListener(concurrent));
    }

    /** A start fails if a route request times out. This repeats it, as the application's supervisor would. */
    private void startConsumer(String name, Consumer<DefaultMQPushConsumer> addListener) throws Exception {
        while (true) {
            var consumer = new DefaultMQPushConsumer(prefix + "-" + name, signer, new AllocateMessageQueueAveragely());
            consumer.setInstanceName(prefix + "-" + instances);
            // Otherwise, a shutdown unlocks the queues while the listener is still running.
            consumer.setAwaitTerminationMillisWhenShutdown(30_000);
            consumer.subscribe(prefix + "-" + name, "*");
            addListener.accept(consumer);
            try {
                consumer.start();
                consumers.add(consumer);
                return;
            } catch (IllegalStateException error) {
                System.err.println("cannot start a consumer: " + error);
                consumer.shutdown();
                pause(1000);
            }
        }
    }

    private void repeat(IntConsumer step) {
        Thread sender = new Thread(() -> {
            for (int number = 0; isSending; number++) {
                step.accept(number);
                pause(SEND_INTERVAL_MS);
            }
        });
        senders.add(sender);
        sender.start();
    }

    private Message message(String topic, String stream, int number) {
        return new Message(prefix + "-" + topic, (stream + " " + number).getBytes(StandardCharsets.UTF_8));
    }

    private static boolean send(Message message, Callable<SendResult> call) {
        print("sent", text(message));
        boolean isAcknowledged;
        try {
            isAcknowledged = call.call().getSendStatus() == SendStatus.SEND_OK;
        } catch (Exception error) {
            System.err.println(text(message) + ": " + error);
            isAcknowledged = false;
        }
        print(isAcknowledged ? "acknowledged" : "failed", text(message));
        return isAcknowledged;
    }

    private static String text(Message message) {
        return new String(message.getBody(), StandardCharsets.UTF_8);
    }

    private static void print(String event, String message) {
        System.out.println("event " + System.currentTimeMillis() + " " + event + " " + message);
    }

    private static void pause(int milliseconds) {
        LockSupport.parkNanos(milliseconds * 1_000_000L);
    }
}
