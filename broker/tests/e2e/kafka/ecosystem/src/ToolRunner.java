package programs;

import java.io.ByteArrayOutputStream;
import java.io.PrintStream;
import java.lang.reflect.InvocationTargetException;
import java.util.List;
import java.util.Map;

import org.apache.kafka.common.utils.Exit;

/** Runs one of Kafka's command-line tools inside this JVM, and captures its output and exit status. */
final class ToolRunner {
    private static final String TOOLS = "org.apache.kafka.tools.";
    private static final Map<String, String> CLASSES = Map.ofEntries(
        Map.entry("topics", TOOLS + "TopicCommand"),
        Map.entry("configs", "kafka.admin.ConfigCommand"),
        Map.entry("consumer-groups", TOOLS + "consumer.group.ConsumerGroupCommand"),
        Map.entry("streams-groups", TOOLS + "streams.StreamsGroupCommand"),
        Map.entry("delete-records", TOOLS + "DeleteRecordsCommand"),
        Map.entry("get-offsets", TOOLS + "GetOffsetShell"),
        Map.entry("log-dirs", TOOLS + "LogDirsCommand"),
        Map.entry("leader-election", TOOLS + "LeaderElectionCommand"),
        Map.entry("reassign-partitions", TOOLS + "reassign.ReassignPartitionsCommand"),
        Map.entry("share-groups", TOOLS + "consumer.group.ShareGroupCommand"),
        Map.entry("groups", TOOLS + "GroupsCommand"),
        Map.entry("acls", TOOLS + "AclCommand"),
        Map.entry("metadata-quorum", TOOLS + "MetadataQuorumCommand"),
        Map.entry("features", TOOLS + "FeatureCommand"),
        Map.entry("transactions", TOOLS + "TransactionsCommand"));

    private static final class Exited extends Error {}

    private final ByteArrayOutputStream printed = new ByteArrayOutputStream();
    private Integer status;

    ToolRunner() {
        // The logger has cached the original System.err, so log lines are not captured.
        PrintStream stream = new PrintStream(printed, true);
        System.setOut(stream);
        System.setErr(stream);
        Exit.setExitProcedure((code, message) -> {
            // Some tools catch the error thrown here and exit again. Only the first exit counts.
            if (status == null) {
                status = code;
                stream.print((message == null ? "" : "\n" + message) + "\0");
            }
            throw new Exited();
        });
    }

    /** Returns the tool's output without stack frames, followed by its exit status if that is not 0. */
    List<String> run(String name, List<String> arguments) throws Exception {
        printed.reset();
        status = null;
        try {
            Class.forName(CLASSES.get(name)).getMethod("main", String[].class).invoke(null, (Object) arguments.toArray(String[]::new));
        } catch (InvocationTargetException thrown) {
            if (status == null) {
                thrown.getCause().printStackTrace();
                status = 1;
            }
        }
        String text = printed.toString().split("\0", -1)[0] + (status == null || status == 0 ? "" : "\nexit status " + status);
        return text.lines().filter(line -> !line.matches("\\s+(at |\\.\\.\\. \\d+ more).*")).toList();
    }
}
