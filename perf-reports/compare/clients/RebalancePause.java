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
 * Measures how long consumption pauses when a member leaves its consumer group.
 *
 * <p>Usage: RebalancePause BOOTSTRAP NAME MEMBERS ROUNDS SETTING=VALUE...
 *
 * <p>NAME is used for both the topic and the group. The topic has two partitions per member, and each partition gets a
 * record every 50 ms. In each round a random member leaves, and the program prints the longest gap in ms between new
 * records of one partition: first for the partitions of that member, then for all other partitions.
 */
public final class RebalancePause {
    private static final Map<String, Object> SETTINGS = new HashMap<>();
    private static final List<Member> MEMBERS = new ArrayList<>();
    private static String name;
    // Indexed by partition.
    private static AtomicLongArray nextOffset, lastReadMs, longestGapMs;
    private static AtomicReferenceArray<Member> owners;

    private static final class Member extends Thread {
        volatile boolean shouldLeave;

        @Override public void run() {
            try (var consumer = new KafkaConsumer<>(SETTINGS, new StringDeserializer(), new StringDeserializer())) {
                consumer.subscribe(List.of(name));
                while (!shouldLeave) {
                    for (var record : consumer.poll(Duration.ofMillis(100))) {
                        int partition = record.partition();
                        if (nextOffset.getAndAccumulate(partition, record.offset() + 1, Math::max) <= record.offset()) {
                            long now = now();
                            longestGapMs.accumulateAndGet(partition, now - lastReadMs.getAndSet(partition, now), Math::max);
                            owners.set(partition, this);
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
        Map<String, Object> bootstrap = Map.of("bootstrap.servers", arguments[0]);
        name = arguments[1];
        int members = Integer.parseInt(arguments[2]), partitions = 2 * members;
        SETTINGS.putAll(bootstrap);
        SETTINGS.putAll(Map.of("group.id", name, "auto.offset.reset", "earliest"));
        Arrays.stream(arguments).skip(4).map(each -> each.split("=")).forEach(pair -> SETTINGS.put(pair[0], pair[1]));
        nextOffset = new AtomicLongArray(partitions);
        lastReadMs = new AtomicLongArray(partitions);
        longestGapMs = new AtomicLongArray(partitions);
        owners = new AtomicReferenceArray<>(partitions);
        Admin admin = Admin.create(bootstrap);
        admin.createTopics(List.of(new NewTopic(name, partitions, (short) 1))).all().get();
        var producer = new KafkaProducer<>(bootstrap, new StringSerializer(), new StringSerializer());
        new Timer().schedule(new TimerTask() {
            @Override public void run() {
                for (int partition = 0; partition < partitions; partition++) {
                    producer.send(new ProducerRecord<>(name, partition, null, "record"));
                }
            }
        }, 1000, 50);
        for (int round = 0; round < Integer.parseInt(arguments[3]); round++) {
            while (MEMBERS.size() < members) {
                MEMBERS.add(new Member());
                MEMBERS.get(MEMBERS.size() - 1).start();
            }
            awaitStableGroup(admin);
            // Leave at a random point in the heartbeat interval.
            Thread.sleep(new Random().nextInt(5000));
            measureLeave(admin, MEMBERS.remove(new Random().nextInt(members)));
        }
        Runtime.getRuntime().halt(0);
    }

    private static void measureLeave(Admin admin, Member leaver) throws Exception {
        // The output column of each partition: 0 if the leaving member owns it, and 1 otherwise.
        int[] column = new int[owners.length()];
        for (int partition = 0; partition < column.length; partition++) {
            column[partition] = owners.get(partition) == leaver ? 0 : 1;
            longestGapMs.set(partition, 0);
        }
        leaver.shouldLeave = true;
        leaver.join();
        awaitStableGroup(admin);
        long[] maxGapMs = new long[2];
        for (int partition = 0; partition < column.length; partition++) {
            maxGapMs[column[partition]] = Math.max(maxGapMs[column[partition]], longestGapMs.get(partition));
        }
        System.out.println(maxGapMs[0] + " " + maxGapMs[1]);
    }

    /** Waits until every member is consuming, the group is stable, and every partition has been read since then. */
    private static void awaitStableGroup(Admin admin) throws Exception {
        var partitions = java.util.stream.IntStream.range(0, owners.length()).boxed().toList();
        waitUntil(() -> new HashSet<>(partitions.stream().map(owners::get).toList()).equals(new HashSet<>(MEMBERS)));
        waitUntil(() -> admin.describeConsumerGroups(List.of(name)).all()
                .toCompletionStage().toCompletableFuture().join().get(name).groupState() == GroupState.STABLE);
        long since = now();
        waitUntil(() -> partitions.stream().allMatch(partition -> lastReadMs.get(partition) > since));
    }

    private static void waitUntil(BooleanSupplier condition) throws Exception {
        for (long deadline = now() + 180_000; !condition.getAsBoolean(); Thread.sleep(200)) {
            if (now() > deadline) {
                throw new IllegalStateException("the group did not stabilize within 180 s");
            }
        }
    }

    private static long now() {
        return System.nanoTime() / 1_000_000;
    }
}
