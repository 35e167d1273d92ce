package programs;

import static programs.Checks.always;
import static programs.Checks.check;
import static programs.Checks.eventually;
import static programs.Checks.same;
import static programs.Checks.that;

import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.stream.IntStream;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.*;

/** Java's consumers in a group that goes from the classic protocol to the newer and back, and what Kafka's tools say of it. */
final class Groups {
    private static final int PARTITIONS = 6;

    private final Cluster cluster;
    private final Tool tool = new Tool();
    private final Map<TopicPartition, String> owners = new ConcurrentHashMap<>();
    private final Queue<String> read = new ConcurrentLinkedQueue<>(), faults = new ConcurrentLinkedQueue<>();
    private final Map<String, Member> members = new TreeMap<>();
    private int written;

    private final class Member extends Thread implements ConsumerRebalanceListener {
        private final KafkaConsumer<String, String> consumer;
        private volatile boolean ends;

        Member(String name, String settings) {
            super(name);
            consumer = cluster.consumer("group.id=shop enable.auto.commit=true auto.commit.interval.ms=200 client.id=" + name + " " + settings);
            members.put(name, this);
            setUncaughtExceptionHandler((thread, cause) -> faults.add(name + ": " + cause));
            start();
        }

        @Override public void run() {
            if (getName().equals("pattern")) {
                consumer.subscribe(new SubscriptionPattern("ord.*"), this);
            } else {
                consumer.subscribe(List.of("orders"), this);
            }
            while (!ends) {
                consumer.poll(Duration.ofMillis(100)).forEach(record -> read.add(record.value()));
            }
            consumer.close();
        }

        @Override public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
            partitions.stream().filter(each -> owners.put(each, getName()) != null).forEach(each -> faults.add(each + " has two owners"));
        }

        @Override public void onPartitionsRevoked(Collection<TopicPartition> partitions) {
            partitions.forEach(owners::remove);
        }

        @Override public void onPartitionsLost(Collection<TopicPartition> partitions) {
            faults.add(getName() + " has lost " + partitions);
        }
    }

    Groups(Cluster cluster) {
        this.cluster = cluster;
    }

    void run() throws Exception {
        String classic = "heartbeat.interval.ms=200 partition.assignment.strategy=" + CooperativeStickyAssignor.class.getName();
        String newer = "group.protocol=consumer group.remote.assignor=range group.instance.id=";
        cluster.create("orders", PARTITIONS, "");
        step("a classic group", GroupType.CLASSIC, () -> new Member("old", classic));
        step("a member of the newer protocol joins it", GroupType.CONSUMER, () -> new Member("new", newer + "a"));
        step("one with an expression", GroupType.CONSUMER, () -> new Member("pattern", newer + "b"));
        step("the broker is killed", GroupType.CONSUMER, cluster::killAndStart);
        tools("groups", "--list", "--list --group-type consumer", "--list --group-type classic");
        tools("consumer-groups", "--list --type --state", "--list --state reconciling");
        tools("consumer-groups --group shop", "--describe", "--describe --members", "--describe --state", "--delete",
            "--delete-offsets --topic orders:0", "--reset-offsets --to-earliest --topic orders:0 --execute");
        step("an operator removes both, and it is classic again", GroupType.CLASSIC, () -> {
            end("new", "pattern");
            var both = List.of(new MemberToRemove("a"), new MemberToRemove("b"));
            cluster.admin.removeMembersFromConsumerGroup("shop", new RemoveMembersFromConsumerGroupOptions(both)).all().get();
        });
        step("the empty group changes its protocol, and keeps its positions", GroupType.CONSUMER, () -> {
            end("old");
            new Member("last", "group.protocol=consumer");
        });
        tools("consumer-groups --group shop --describe --verbose", "--members", "--state");
        end("last");
        tools("consumer-groups --group shop", "--describe --state --verbose", "--reset-offsets --to-earliest --topic orders:0 --execute",
            "--delete-offsets --topic orders:1", "--describe", "--delete");
        tools("groups", "--list");
    }

    /** Afterwards all have equal parts, and each record was read once and is committed. */
    private void step(String name, GroupType type, Checks.Body change) throws Exception {
        check(name, () -> {
            change.run();
            try (var producer = cluster.producer("")) {
                Cluster.write(producer, IntStream.range(0, 10 * PARTITIONS).mapToObj(n -> new ProducerRecord<>("orders", n % PARTITIONS, "", "" + written++)).toList());
            }
            eventually(() -> {
                always(faults.isEmpty(), faults.toString());
                that(members.keySet().stream().allMatch(each -> Collections.frequency(owners.values(), each) == PARTITIONS / members.size()), owners.toString());
                var group = cluster.admin.describeConsumerGroups(List.of("shop")).all().get().get("shop");
                same(List.of(type, GroupState.STABLE), List.of(group.type(), group.groupState()), "the group");
                for (TopicPartition partition : owners.keySet()) {
                    same((long) written / PARTITIONS, cluster.committed("shop", partition), "position");
                }
            });
            same(List.of(written, written), List.of(read.size(), Set.copyOf(read).size()), "records read, and different ones");
        });
    }

    private void end(String... names) throws Exception {
        for (String name : names) {
            members.get(name).ends = true;
            members.remove(name).join();
        }
    }

    /** Lines come in the order of member ids, which chance makes. */
    private void tools(String command, String... endings) throws Exception {
        for (String ending : endings) {
            List<String> words = List.of((command + " " + ending + " --bootstrap-server " + cluster.bootstrap).split(" "));
            Transcript.say(command + " " + ending, tool.run(words.get(0), words.subList(1, words.size())).stream()
                .map(line -> line.replaceAll(" ([\\w-]{22}|old-\\S+) +(?=(\\w +)?/)", " ID ").replaceAll("\\s+", " ")).sorted().toList());
        }
    }
}
