package programs;

import static programs.Checks.*;

import java.util.*;

import org.apache.kafka.clients.admin.*;
import org.apache.kafka.common.GroupState;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.config.ConfigResource;

/** Runs the word count of {@link Streams} in a streams group (KIP-1071): two instances with two threads each. */
final class StreamsGroups {
    private static final String GROUP = "count";
    private static final TopicPartition OUT = new TopicPartition("counts", 0);

    private final Cluster cluster;
    private final Streams words;
    private int started;

    StreamsGroups(Cluster cluster) throws Exception {
        this.cluster = cluster;
        words = new Streams(cluster);
        cluster.create("text", 2, "");
        cluster.create("counts", 1, "");
        AlterConfigOp standbys = new AlterConfigOp(new ConfigEntry("streams.num.standby.replicas", "1"), AlterConfigOp.OpType.SET);
        cluster.admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.GROUP, GROUP), List.of(standbys))).all().get();
    }

    /** Each instance is killed only after it has committed everything, so the counts must be exact. */
    void run() throws Exception {
        ChildJvm first = start(1, "at_least_once"), second = start(2, "at_least_once");
        check("the broker creates the internal topics, and two instances count words", () -> {
            awaitStable(2);
            words.write("word", 500);
            words.awaitCounts();
            words.recordInternalTopics();
        });
        check("each instance knows the other's partitions, for interactive queries", () -> {
            for (ChildJvm instance : List.of(first, second)) {
                awaitHosts(instance, "hosts [1: 2 active, 1 standby; 2: 2 active, 1 standby]");
            }
        });
        check("after an instance is killed, its standby takes over without reading the changelog again", () -> {
            first.kill();
            words.write("word", 500);
            words.awaitCounts();
            awaitStable(1);
            awaitHosts(second, "hosts [2: 4 active, 0 standby]");
            assertTrue(Streams.restoredRecords(second) < 1000, Streams.restoredRecords(second) + " records were restored");
            second.assertNoErrorsLogged();
        });
        check("the members keep their tasks while the broker is killed", () -> {
            Collection<StreamsGroupMemberDescription> before = Set.copyOf(describe().members());
            cluster.killAndRestart();
            words.write("word", 100);
            words.awaitCounts();
            assertEquals(before, Set.copyOf(describe().members()), "members");
        });
        ToolRunner tools = new ToolRunner();
        check("kafka-streams-groups describes the group", () -> {
            runTool(tools, "--list --state", "--describe --group count --offsets", "--delete --group count", "--describe --group none");
            String members = String.join("\n", tools.run("streams-groups", arguments("--describe --group count --members")));
            assertTrue(members.contains("ACTIVE: 0:[") && members.contains("StreamThread-2"), members);
        });
        check("the application continues from its offsets with the classic protocol, and then returns", () -> {
            second.kill();
            awaitState(GroupState.EMPTY);
            for (String protocol : List.of("classic", "streams")) {
                ChildJvm instance = start(2, "at_least_once", "group.protocol=" + protocol);
                words.write("word", 100);
                words.awaitCounts();
                runTool(tools, "--list");
                instance.kill();
                awaitState(GroupState.EMPTY);
            }
        });
        check("kafka-streams-groups resets and deletes the empty group", () -> runTool(tools,
            "--reset-offsets --group count --input-topic text:0 --to-earliest --dry-run",
            "--delete-offsets --group count --input-topic text", "--delete --group count --delete-all-internal-topics", "--list"));
    }

    /** Kills an instance and the broker while records are in flight. */
    void runExactlyOnce() throws Exception {
        ChildJvm[] instances = {start(1, "exactly_once_v2"), start(2, "exactly_once_v2")};
        for (int victim = 0; victim < 2; victim++) {
            int index = victim;
            check("instance " + (index + 1) + " and then the broker are killed while words are counted", () -> {
                awaitStable(2);
                writeAndAwaitProgress();
                instances[index].kill();
                awaitStable(1);
                instances[index] = start(index + 1, "exactly_once_v2");
                writeAndAwaitProgress();
                cluster.killAndRestart();
            });
        }
        check("each word was counted once", words::awaitExactlyOnceCounts);
    }

    private void writeAndAwaitProgress() throws Exception {
        long before = cluster.offset(OUT, OffsetSpec.latest());
        words.write("word", 1000);
        eventually(() -> assertTrue(cluster.offset(OUT, OffsetSpec.latest()) > before + 100, "nothing is counted"));
    }

    /** Starts an instance. Its number selects its state directory and the port of its endpoint. */
    private ChildJvm start(int instance, String guarantee, String... settings) throws Exception {
        return new ChildJvm("count-" + ++started, WordCount.class.getName(), cluster.bootstrap, guarantee,
            "group.protocol=streams num.stream.threads=2 state.dir=state-" + instance + " application.server=localhost:" + instance
                + " " + String.join(" ", settings));
    }

    private StreamsGroupDescription describe() throws Exception {
        return cluster.admin.describeStreamsGroups(List.of(GROUP)).all().get().get(GROUP);
    }

    private void awaitState(GroupState state) throws Exception {
        eventually(() -> assertEquals(List.of(Optional.of(state)),
            cluster.admin.listGroups().all().get().stream().map(GroupListing::groupState).toList(), "group states"));
    }

    /** Waits until each of that many instances has one copy of both stateful tasks, which are in subtopology 1. */
    private void awaitStable(int instances) throws Exception {
        awaitState(GroupState.STABLE);
        eventually(() -> {
            StreamsGroupDescription group = describe();
            assertEquals(List.of(GroupState.STABLE, 2 * instances), List.of(group.groupState(), group.members().size()), "state and members");
            Map<String, List<Integer>> copies = new TreeMap<>();
            for (StreamsGroupMemberDescription member : group.members()) {
                for (var tasks : List.of(member.assignment().activeTasks(), member.assignment().standbyTasks())) {
                    tasks.stream().filter(ids -> ids.subtopologyId().equals("1"))
                        .forEach(ids -> copies.computeIfAbsent(member.processId(), id -> new ArrayList<>()).addAll(ids.partitions()));
                }
            }
            assertEquals(Collections.nCopies(instances, List.of(0, 1)),
                copies.values().stream().map(partitions -> partitions.stream().sorted().toList()).toList(), "stateful tasks by process");
        });
    }

    private static void awaitHosts(ChildJvm instance, String expected) throws Exception {
        // Kafka sends one entry for each thread, of which clients before 4.4 keep only the last for each instance.
        if (Main.property("broker").equals("kafka")) {
            return;
        }
        eventually(() -> assertEquals(expected,
            instance.lines().stream().filter(line -> line.startsWith("hosts ")).reduce("", (earlier, later) -> later), "endpoints"));
    }

    private void runTool(ToolRunner tools, String... commands) throws Exception {
        for (String command : commands) {
            Transcript.recordStep("streams-groups " + command, tools.run("streams-groups", arguments(command)));
        }
    }

    private List<String> arguments(String command) {
        return List.of(("--bootstrap-server " + cluster.bootstrap + " " + command).split(" "));
    }
}
