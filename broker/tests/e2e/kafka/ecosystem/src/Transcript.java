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

/** Records the broker's responses, with ports, directories and random IDs replaced by placeholders. */
final class Transcript {
    private static final Map<String, Integer> COUNTS = new HashMap<>();

    /** Makes a call and records its result or its error. */
    static void recordCall(String step, Callable<Object> call) throws Exception {
        try {
            Object response = call.call();
            recordStep(step, response == null ? "done" : response);
        } catch (ExecutionException | KafkaException error) {
            recordStep(step, describeError(error));
        }
    }

    static String describeError(Exception error) {
        Throwable cause = error instanceof ExecutionException ? error.getCause() : error;
        return cause.getClass().getSimpleName() + ": " + cause.getMessage();
    }

    /** Records one step. Each element of a collection becomes one line. */
    static void recordStep(String step, Object response) throws IOException {
        StringBuilder text = new StringBuilder();
        Object items = response instanceof Map<?, ?> map ? map.entrySet() : response;
        if (items instanceof Iterable<?> iterable) {
            iterable.forEach(item -> text.append(item).append('\n'));
        } else {
            text.append(items);
        }
        String lines = normalize(text.toString()).lines().map(line -> line.strip().replaceAll("\\s+", " "))
            .filter(line -> !line.isEmpty()).map(line -> "  " + line + "\n").collect(Collectors.joining());
        int count = COUNTS.merge(step, 1, Integer::sum);
        Files.writeString(Path.of("transcript.txt"), "$ " + normalize(step) + (count > 1 ? " #" + count : "") + "\n" + lines,
            StandardOpenOption.CREATE, StandardOpenOption.APPEND);
    }

    private static String normalize(String text) {
        return text.replace(Main.property("log.dir"), "LOG_DIR")
            .replaceAll("127\\.0\\.0\\.1:\\d+", "HOST:PORT")
            .replaceAll("\\p{XDigit}{8}(-\\p{XDigit}{4}){3}-\\p{XDigit}{12}", "UUID")
            .replaceAll("Epoch: \\d+", "Epoch: N")
            .replaceAll("(TopicId: |ClusterId: +|Cluster ID: )(?!A{22})[\\w-]{22}", "$1ID");
    }
}
