package programs;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardOpenOption;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.stream.Collectors;

import org.apache.kafka.common.KafkaException;

/** What the broker answered, without what is another in each run: ports, folders and ids that chance makes. */
final class Transcript {
    private static final Map<String, Integer> COUNTS = new HashMap<>();

    /** An answer or a refusal; each item of a collection is a line. */
    static void ask(String step, Callable<Object> call) throws Exception {
        try {
            Object answer = call.call();
            say(step, answer == null ? "done" : answer);
        } catch (ExecutionException | KafkaException refusal) {
            say(step, refusal(refusal));
        }
    }

    static String refusal(Exception refusal) {
        Throwable cause = refusal instanceof ExecutionException ? refusal.getCause() : refusal;
        return cause.getClass().getSimpleName() + ": " + cause.getMessage();
    }

    static void say(String step, Object answer) throws IOException {
        StringBuilder text = new StringBuilder();
        Object items = answer instanceof Map<?, ?> map ? map.entrySet() : answer;
        if (items instanceof Iterable<?> each) {
            each.forEach(item -> text.append(item).append('\n'));
        } else {
            text.append(items);
        }
        String lines = steady(text.toString()).lines().map(line -> line.strip().replaceAll("\\s+", " "))
            .filter(line -> !line.isEmpty()).map(line -> "  " + line + "\n").collect(Collectors.joining());
        int count = COUNTS.merge(step, 1, Integer::sum);
        Files.writeString(Path.of("said.txt"), "$ " + steady(step) + (count > 1 ? " #" + count : "") + "\n" + lines,
            StandardOpenOption.CREATE, StandardOpenOption.APPEND);
    }

    private static String steady(String text) {
        return text.replace(Main.told("log.dir"), "LOG_DIR")
            .replaceAll("127\\.0\\.0\\.1:\\d+", "HOST:PORT")
            .replaceAll("\\p{XDigit}{8}(-\\p{XDigit}{4}){3}-\\p{XDigit}{12}", "UUID")
            .replaceAll("Epoch: \\d+", "Epoch: N")
            .replaceAll("(TopicId: |ClusterId: +|Cluster ID: )(?!A{22})[\\w-]{22}", "$1ID");
    }
}
