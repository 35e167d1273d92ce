import java.time.Duration;
import java.util.*;
import java.util.concurrent.atomic.*;
import java.util.function.BooleanSupplier;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.GroupState;
import org.apache.kafka.common.serialization.*;

/**
 * A group that loses a member again and again: BOOTSTRAP NAME MEMBERS ROUNDS SETTING=VALUE...
 *
 * <p>Each of two partitions a member gets a record every 50 ms. A round prints the longest time in ms for which no new record was read of
 * a partition: among those of the member that has left, and among all others.
 */
public final class Members {
    private static final Map<String, Object> SETTINGS = new HashMap<>();
    private static final List<Member> ALL = new ArrayList<>();
    private static String name;
    private static AtomicLongArray next, readAt, longest;
    private static AtomicReferenceArray<Member> readers;

    private static final class Member extends Thread {
        volatile boolean leaves;

        @Override public void run() {
            try (var consumer = new KafkaConsumer<>(SETTINGS, new StringDeserializer(), new StringDeserializer())) {
                consumer.subscribe(List.of(name));
                while (!leaves) {
                    for (var record : consumer.poll(Duration.ofMillis(100))) {
                        int partition = record.partition();
                        if (next.getAndAccumulate(partition, record.offset() + 1, Math::max) <= record.offset()) {
                            long now = now();
                            longest.accumulateAndGet(partition, now - readAt.getAndSet(partition, now), Math::max);
                            readers.set(partition, this);
                        }
                    }
                }
            }
        }
    }

    public static void main(String[] arguments) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, cause) -> {
            cause.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
        Map<String, Object> where = Map.of("bootstrap.servers", arguments[0]);
        name = arguments[1];
        int members = Integer.parseInt(arguments[2]), partitions = 2 * members;
        SETTINGS.putAll(where);
        SETTINGS.putAll(Map.of("group.id", name, "auto.offset.reset", "earliest"));
        Arrays.stream(arguments).skip(4).map(each -> each.split("=")).forEach(pair -> SETTINGS.put(pair[0], pair[1]));
        next = new AtomicLongArray(partitions);
        readAt = new AtomicLongArray(partitions);
        longest = new AtomicLongArray(partitions);
        readers = new AtomicReferenceArray<>(partitions);
        Admin admin = Admin.create(where);
        admin.createTopics(List.of(new NewTopic(name, partitions, (short) 1))).all().get();
        var producer = new KafkaProducer<>(where, new StringSerializer(), new StringSerializer());
        new Timer().schedule(new TimerTask() {
            @Override public void run() {
                for (int partition = 0; partition < partitions; partition++) {
                    producer.send(new ProducerRecord<>(name, partition, null, "record"));
                }
            }
        }, 1000, 50);
        for (int round = 0; round < Integer.parseInt(arguments[3]); round++) {
            while (ALL.size() < members) {
                ALL.add(new Member());
                ALL.get(ALL.size() - 1).start();
            }
            settle(admin);
            // At any moment between two heartbeats.
            Thread.sleep(new Random().nextInt(5000));
            round(admin, ALL.remove(new Random().nextInt(members)));
        }
        Runtime.getRuntime().halt(0);
    }

    private static void round(Admin admin, Member leaver) throws Exception {
        int[] side = new int[readers.length()];
        for (int partition = 0; partition < side.length; partition++) {
            side[partition] = readers.get(partition) == leaver ? 0 : 1;
            longest.set(partition, 0);
        }
        leaver.leaves = true;
        leaver.join();
        settle(admin);
        long[] most = new long[2];
        for (int partition = 0; partition < side.length; partition++) {
            most[side[partition]] = Math.max(most[side[partition]], longest.get(partition));
        }
        System.out.println(most[0] + " " + most[1]);
    }

    /** Until every member reads, the group is stable, and every partition was read since. */
    private static void settle(Admin admin) throws Exception {
        var partitions = java.util.stream.IntStream.range(0, readers.length()).boxed().toList();
        until(() -> new HashSet<>(partitions.stream().map(readers::get).toList()).equals(new HashSet<>(ALL)));
        until(() -> admin.describeConsumerGroups(List.of(name)).all().toCompletionStage().toCompletableFuture().join().get(name).groupState() == GroupState.STABLE);
        long since = now();
        until(() -> partitions.stream().allMatch(partition -> readAt.get(partition) > since));
    }

    private static void until(BooleanSupplier holds) throws Exception {
        for (long end = now() + 180_000; !holds.getAsBoolean(); Thread.sleep(200)) {
            if (now() > end) {
                throw new IllegalStateException("the group does not settle");
            }
        }
    }

    private static long now() {
        return System.nanoTime() / 1_000_000;
    }
}
