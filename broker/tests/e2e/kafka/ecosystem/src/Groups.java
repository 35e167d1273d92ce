package programs;

import static programs.Checks.assertInvariant;
import static programs.Checks.check;
import static programs.Checks.eventually;
import static programs.Checks.assertEquals;
import static programs.Checks.assertTrue;

import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.stream.IntStream;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.*;

/**
 * Migrates a group of Java consumers from the classic protocol to KIP-848 and back, and records Kafka's
 * tools' view of it.
 */
final class Groups {
    private static final int PARTITIONS = 6;

    private final Cluster cluster;
    private final ToolRunner tool = new ToolRunner();
    private final Map<TopicPartition, String> owners = new ConcurrentHashMap<>();
    private final Queue<String> read = new ConcurrentLinkedQueue<>(), errors = new ConcurrentLinkedQueue<>();
    private final Map<String, Member> members = new TreeMap<>();
    private int written;

    private final class Member extends Thread implements ConsumerRebalanceListener {
        private final KafkaConsumer<String, String> consumer;
        private volatile boolean stopping;

        Member(String name, String settings) {
            super(name);
            consumer = cluster.consumer("group.id=shop enable.auto.commit=true auto.commit.interval.ms=200 client.id=" + name + " " + settings);
            members.put(name, this);
            setUncaughtExceptionHandler((thread, cause) -> errors.add(name + ": " + cause));
            start();
        }

        @Override public void run() {
            if (getName().equals("pattern")) {
                consumer.subscribe(new SubscriptionPattern("ord.*"), this);
            } else {
                consumer.subscribe(List.of("orders"), this);
            }
            while (!stopping) {
                consumer.poll(Duration.ofMillis(100)).forEach(record -> read.add(record.value()));
            }
            consumer.close();
        }

        @Override public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
            partitions.stream().filter(item -> owners.put(item, getName()) != null).forEach(item -> errors.add(item + " has two owners"));
        }

        @Override public void onPartitionsRevoked(Collection<TopicPartition> partitions) {
            partitions.forEach(owners::remove);
        }

        @Override public void onPartitionsLost(Collection<TopicPartition> partitions) {
            errors.add(getName() + " lost " + partitions);
        }
    }

    Groups(Cluster cluster) {
        this.cluster = cluster;
    }

    void run() throws Exception {
        String classic = "heartbeat.interval.ms=200 partition.assignment.strategy=" + CooperativeStickyAssignor.class.getName();
        String consumerProtocol = "group.protocol=consumer group.remote.assignor=range group.instance.id=";
        cluster.create("orders", PARTITIONS, "");
        step("a classic group", GroupType.CLASSIC, () -> new Member("old", classic));
        step("a member with the consumer protocol joins", GroupType.CONSUMER, () -> new Member("new", consumerProtocol + "a"));
        step("a member with a regex subscription joins", GroupType.CONSUMER, () -> new Member("pattern", consumerProtocol + "b"));
        step("the broker is killed", GroupType.CONSUMER, cluster::killAndRestart);
        tools("groups", "--list", "--list --group-type consumer", "--list --group-type classic");
        tools("consumer-groups", "--list --type --state", "--list --state reconciling");
        tools("consumer-groups --group shop", "--describe", "--describe --members", "--describe --state", "--delete",
            "--delete-offsets --topic orders:0", "--reset-offsets --to-earliest --topic orders:0 --execute");
        step("an operator removes both, and the group downgrades to classic", GroupType.CLASSIC, () -> {
            stopMembers("new", "pattern");
            var both = List.of(new MemberToRemove("a"), new MemberToRemove("b"));
            cluster.admin.removeMembersFromConsumerGroup("shop", new RemoveMembersFromConsumerGroupOptions(both)).all().get();
        });
        step("the empty group changes protocol and keeps its committed offsets", GroupType.CONSUMER, () -> {
            stopMembers("old");
            new Member("last", "group.protocol=consumer");
        });
        tools("consumer-groups --group shop --describe --verbose", "--members", "--state");
        stopMembers("last");
        tools("consumer-groups --group shop", "--describe --state --verbose", "--reset-offsets --to-earliest --topic orders:0 --execute",
            "--delete-offsets --topic orders:1", "--describe", "--delete");
        tools("groups", "--list");
    }

    /**
     * Applies a change, then checks that the assignment is balanced and each record was read once and
     * committed.
     */
    private void step(String name, GroupType type, Checks.Body change) throws Exception {
        check(name, () -> {
            change.run();
            try (var producer = cluster.producer("")) {
                Cluster.write(producer, IntStream.range(0, 10 * PARTITIONS).mapToObj(n -> new ProducerRecord<>("orders", n % PARTITIONS, "", "" + written++)).toList());
            }
            eventually(() -> {
                assertInvariant(errors.isEmpty(), errors.toString());
                assertTrue(members.keySet().stream().allMatch(item -> Collections.frequency(owners.values(), item) == PARTITIONS / members.size()), owners.toString());
                var group = cluster.admin.describeConsumerGroups(List.of("shop")).all().get().get("shop");
                assertEquals(List.of(type, GroupState.STABLE), List.of(group.type(), group.groupState()), "the group");
                for (TopicPartition partition : owners.keySet()) {
                    assertEquals((long) written / PARTITIONS, cluster.committed("shop", partition), "committed offset");
                }
            });
            assertEquals(List.of(written, written), List.of(read.size(), Set.copyOf(read).size()), "records read, and distinct records");
        });
    }

    private void stopMembers(String... names) throws Exception {
        for (String name : names) {
            members.get(name).stopping = true;
            members.remove(name).join();
        }
    }

    /** Runs a tool once with each suffix. Sorts the output, because it is ordered by random member IDs. */
    private void tools(String command, String... suffixes) throws Exception {
        for (String suffix : suffixes) {
            List<String> args = List.of((command + " " + suffix + " --bootstrap-server " + cluster.bootstrap).split(" "));
            Transcript.recordStep(command + " " + suffix, tool.run(args.get(0), args.subList(1, args.size())).stream()
                .map(line -> line.replaceAll(" ([\\w-]{22}|old-\\S+) +(?=(\\w +)?/)", " ID ").replaceAll("\\s+", " ")).sorted().toList());
        }
    }
}
